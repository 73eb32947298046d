"""The plans that `jax-dsgd plan` compares: equal shares, and pipelines."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from jax_dsgd import clusters, planning
from jax_dsgd.trainer.assembly import pipelines, sizes
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.results import metrics


class Step(NamedTuple):
  """What a step computes.

  Attributes:
    nbytes: of the trained parameters.
    blocks: equal parts of the model, one after another.
    batch_size: examples.
    parts: the sizes of the model's parts.
    obstacle: why pipelines cannot train the config; None if they can.
  """

  nbytes: int
  blocks: int
  batch_size: int
  parts: sizes.Sizes
  obstacle: str | None

  def memory(self, blocks: range | None = None) -> float:
    """Returns the bytes of a machine with some or all blocks, without activations."""
    return self.parts.memory(blocks or range(self.blocks))


def share_equally(
  cluster: clusters.Cluster, machines: np.ndarray, step: Step
) -> planning.PipelinePlan:
  """Returns the plan in which some machines hold the whole model, as pipelines of one stage."""
  machines = np.sort(machines)
  following = np.roll(machines, -1)
  average = planning.ring_seconds(
    'all-reduce',
    step.nbytes,
    machines.size,
    latency=cluster.latency[machines, following],
    bandwidth=cluster.bandwidth[machines, following],
  )
  pipelines = []
  for machine in machines.tolist():
    seconds = cluster.laws[machine].mean * cluster.size / machines.size
    stage = planning.Stage((machine,), range(step.blocks), seconds)
    pipelines.append(planning.Pipeline((stage,), micro_batches=1))
  weights = np.zeros((cluster.size, step.blocks))
  weights[machines] = 1
  seconds = max(pipeline.seconds for pipeline in pipelines) + average
  return planning.PipelinePlan(
    pipelines=tuple(pipelines),
    seconds=seconds,
    symmetric_seconds=seconds,
    weights=weights,
    kinds=tuple((machine,) for machine in machines.tolist()),
  )


def share_among_all(
  cluster: clusters.Cluster, step: Step
) -> planning.PipelinePlan | None:
  """Returns the plan in which all machines take equal shares, if they can."""
  if step.batch_size % cluster.size or cluster.memory.min() < step.memory():
    return None
  return share_equally(cluster, np.arange(cluster.size), step)


def choose_machines(
  cluster: clusters.Cluster, step: Step
) -> planning.PipelinePlan | None:
  """Returns the fastest plan with equal shares; None if no machine can hold the model."""
  by_speed = np.argsort([law.mean for law in cluster.laws], kind='stable')
  able = by_speed[cluster.memory[by_speed] >= step.memory()]
  plans = [
    share_equally(cluster, able[:count], step)
    for count in range(1, able.size + 1)
    if step.batch_size % count == 0
  ]
  return min(plans, key=lambda plan: plan.seconds, default=None)


def cut(
  cluster: clusters.Cluster,
  step: Step,
  *,
  lost: Sequence[int] = (),
  micro_batches: int | None = None,
) -> planning.PipelinePlan:
  """Returns the fastest pipelines on the machines that are not lost.

  Raises:
    errors.ConfigError: the machines together cannot hold the model.
  """
  # Some micro-batches per machine, so that pipelines are busy.
  micro_batches = micro_batches or max(
    count
    for count in range(1, 4 * cluster.size + 1)
    if step.batch_size % count == 0
  )
  machines = [i for i in range(cluster.size) if i not in lost]
  missing = step.memory() - cluster.memory[machines].max()
  if step.blocks == 1 and missing > 0:
    raise errors.ConfigError(
      f'--cluster: the largest machine lacks {metrics.quantity(missing)}B for config.model, '
      f'and only {", ".join(pipelines.CUT_MODELS)} with several blocks can be cut'
    )
  parts = step.parts
  share = cluster.size / micro_batches * parts.work
  laws = tuple(law.slowed(share) for law in cluster.laws)
  with errors.config_errors('--cluster'):
    return planning.plan_pipelines(
      dataclasses.replace(cluster, laws=laws),
      layers=parts.layers,
      micro_batches=micro_batches,
      parameter_bytes=parts.block_bytes,
      activation_bytes=parts.example_bytes * step.batch_size / micro_batches,
      machines=machines,
    )
