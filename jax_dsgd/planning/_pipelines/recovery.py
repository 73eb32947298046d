"""Plans who loads which layers when machines leave or join."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import scipy  # Loads `scipy.optimize` on first use.

from jax_dsgd._internal import checks
from jax_dsgd.planning._pipelines.plan import PipelinePlan, Stage, weights_of


class Transfer(NamedTuple):
  """A part of a layer that a machine loads."""

  source: int | None  # the machine that has it; None for the stored checkpoint
  target: int
  layer: int
  nbytes: float


@dataclasses.dataclass(frozen=True, eq=False)
class RecoveryPlan:
  """How to go from one plan of pipelines to the next.

  Attributes:
    plan: the next plan, with equal machines exchanged so that they keep what
      they have.
    transfers: what machines load, in this order.
    nbytes: the bytes of all transfers.
    stored_nbytes: those from the stored checkpoint.
  """

  plan: PipelinePlan
  transfers: tuple[Transfer, ...]
  nbytes: float
  stored_nbytes: float


def plan_recovery(
  before: PipelinePlan,
  after: PipelinePlan,
  *,
  layer_bytes: float | Sequence[float],
) -> RecoveryPlan:
  """Plans how machines load the layers of a new plan, with the fewest bytes, after AutoHet.

  Machines of one kind can replace each other, so each takes the place for which
  it has most. It loads the rest from machines that have it. Only layers that no
  machine has come from the stored checkpoint, once. Checkpoints must be stored
  layer by layer.

  Args:
    before: the plan of the machines so far.
    after: the plan of those that remain, from `plan_pipelines(machines=...)`
      with the same cluster and layers.
    layer_bytes: bytes of a layer in a checkpoint, or of each one. What comes
      before the first layer or after the last one moves with that layer.

  Raises:
    ValueError: plans of different clusters or models.

  >>> from jax_dsgd import clusters
  >>> from jax_dsgd.planning import plan_pipelines
  >>> cluster = clusters.gpu_rack({'h100': 4})
  >>> step = dict(layers=12, micro_batches=4, pipelines=1)
  >>> before = plan_pipelines(cluster, **step)
  >>> after = plan_pipelines(cluster, **step, machines=[0, 2, 3])
  >>> recovery = plan_recovery(before, after, layer_bytes=1e9)
  >>> recovery.nbytes, recovery.stored_nbytes
  (4000000000.0, 3000000000.0)

  Reference: Wang et al., "Diving into 3D Parallelism with Heterogeneous Spot
    Instance GPUs: Design and Implications", arXiv 2512.20953.
  """
  sizes = checks.array(
    'plan_recovery: layer_bytes',
    layer_bytes,
    before.weights.shape[1:],
    at_least=0,
  )
  if before.weights.shape != after.weights.shape:
    raise ValueError(
      'plan_recovery: before and after must have as many machines and layers, got '
      f'{before.weights.shape} and {after.weights.shape}'
    )
  # Each layer in pieces, of which every machine has a whole number.
  pieces = math.lcm(_degree(before), _degree(after))
  plan = _exchange(after, _held(before, pieces), pieces, sizes)
  transfers = _transfers(before, plan, pieces, sizes.tolist())
  return RecoveryPlan(
    plan=plan,
    transfers=tuple(transfers),
    nbytes=sum(transfer.nbytes for transfer in transfers),
    stored_nbytes=sum(
      transfer.nbytes for transfer in transfers if transfer.source is None
    ),
  )


def _stages(plan: PipelinePlan) -> list[Stage]:
  return [stage for pipeline in plan.pipelines for stage in pipeline.stages]


def _degree(plan: PipelinePlan) -> int:
  """Returns how many machines share a stage."""
  return len(_stages(plan)[0].machines)


def _held(plan: PipelinePlan, pieces: int) -> np.ndarray:
  """Returns which pieces of which layers each machine has, [machines, layers, pieces] bool."""
  held = np.zeros((*plan.weights.shape, pieces), bool)
  for stage in _stages(plan):
    layers = slice(stage.layers.start, stage.layers.stop)
    share = pieces // len(stage.machines)
    for i, machine in enumerate(stage.machines):
      held[machine, layers, i * share : (i + 1) * share] = True
  return held


def _exchange(
  plan: PipelinePlan, held: np.ndarray, pieces: int, sizes: np.ndarray
) -> PipelinePlan:
  """Exchanges machines of one kind, so that they lack the fewest bytes."""
  needed = _held(plan, pieces)
  new_place = {}  # of each machine of the plan, the one that takes its place
  for kind in plan.kinds:
    members = list(kind)
    missing = (needed[members][:, None] & ~held[members]).sum(axis=3) @ sizes
    places, takers = scipy.optimize.linear_sum_assignment(missing)
    for place, taker in zip(places, takers, strict=True):
      new_place[members[place]] = members[taker]
  pipelines = tuple(
    pipeline._replace(
      stages=tuple(
        stage._replace(machines=tuple(new_place[i] for i in stage.machines))
        for stage in pipeline.stages
      )
    )
    for pipeline in plan.pipelines
  )
  return dataclasses.replace(
    plan,
    pipelines=pipelines,
    weights=weights_of(pipelines, *plan.weights.shape),
  )


def _transfers(
  before: PipelinePlan, plan: PipelinePlan, pieces: int, sizes: list[float]
) -> list[Transfer]:
  """Chooses from where each machine loads what it lacks: from the one that has sent least."""
  held = _held(before, pieces)
  survivors = [machine for kind in plan.kinds for machine in kind]
  gone = np.setdiff1d(np.arange(len(held)), survivors)
  held[gone] = False
  sent = np.zeros(len(held))
  nbytes: dict[tuple[int | None, int, int], float] = {}
  for target, layer, piece in np.argwhere(_held(plan, pieces) & ~held).tolist():
    sources = np.flatnonzero(held[:, layer, piece])
    source = None
    if len(sources):
      source = int(sources[sent[sources].argmin()])
      sent[source] += 1
    key = source, target, layer
    nbytes[key] = nbytes.get(key, 0.0) + sizes[layer] / pieces
    held[target, layer, piece] = True
  return [Transfer(*key, size) for key, size in nbytes.items()]
