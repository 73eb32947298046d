"""Plans pipelines on machines of several kinds."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jax_dsgd import clusters
from jax_dsgd._internal import checks
from jax_dsgd._internal.costs import ring_seconds
from jax_dsgd.planning._model.hierarchy import COPIES
from jax_dsgd.planning._pipelines import kinds as kinds_lib
from jax_dsgd.planning._pipelines import search
from jax_dsgd.planning._pipelines.passes import Pipeline, Stage, pipeline_passes
from jax_dsgd.planning._pipelines.rows import Layers, Units, Work, overheads
from jax_dsgd.planning._pipelines.search import Found


@dataclasses.dataclass(frozen=True, eq=False)
class PipelinePlan:
  """Pipelines that train one model together.

  Attributes:
    pipelines: their stages and their shares of the batch.
    seconds: of a step.
    symmetric_seconds: of a step of the best plan whose pipelines, stages and
      shares are all equal; infinite if there is none.
    weights: [machines, layers] the micro-batches that a machine contributes to
      the gradient of each layer. The gradient of a layer is the mean over
      machines with these weights.
    kinds: the machines that may be used, also idle ones, by kind. Those of one
      kind can replace each other.
    message_seconds: [machines, machines] the seconds charged for sending one
      activation, or its gradient; None if messages are free.
  """

  pipelines: tuple[Pipeline, ...]
  seconds: float
  symmetric_seconds: float
  weights: np.ndarray
  kinds: tuple[tuple[int, ...], ...]
  message_seconds: np.ndarray | None = None


class _Option(NamedTuple):
  """A way to form units: so many machines of one kind each."""

  degree: int
  kinds: kinds_lib.Kinds
  units: Units


def plan_pipelines(
  cluster: clusters.Cluster,
  *,
  layers: int | Layers,
  micro_batches: int,
  pipelines: int | None = None,
  tensor_parallel: Mapping[int, float] | None = None,
  parameter_bytes: float = 0.0,
  activation_bytes: float = 0.0,
  machines: Sequence[int] | None = None,
) -> PipelinePlan:
  """Plans uneven pipelines on machines of several kinds, after AutoHet.

      seconds = max_d ((K_d - 1) max_s t_ds + sum_s t_ds) + seconds of the averages

  Pipeline d takes K_d micro-batches, and its stage s needs t_ds for one of them.
  It computes, sends the activation to the next stage and the gradient to the
  previous one. A message blocks its sender for latency + bytes / bandwidth.
  Then the layers are averaged over the pipelines, each stage its own one after
  another. The paper has two objectives, whose formulas are not public: this one
  is a reconstruction. If unequal links make the 1F1B schedule longer than the
  formula, the plan's seconds include that.

  An integer program chooses the pipelines. It is exact for small clusters.
  Otherwise it considers only short pipelines, or only two orders of the stages,
  and beyond 6 kinds of machines and links it charges the slowest link between two
  kinds of machines. The plan is never slower than the best symmetric one.

  Args:
    cluster: the machines. Their laws give the mean seconds of one layer for one
      micro-batch, forward and backward.
    layers: the number of equal layers of the model; or `Layers`, which also
      describes its embedding, its output layer and the messages between stages.
    micro_batches: of a step, over all pipelines.
    pipelines: their number; None for the best one.
    tensor_parallel: how many equal machines may share a stage, with the
      efficiency: `{1: 1.0, 2: 0.9}` tries one machine, and two that are 1.8
      times as fast as one. All stages have the same number, and machines that
      follow each other in the cluster. None for one.
    parameter_bytes: of the parameters of a layer. A machine keeps four times as
      many: also gradients, and two moments.
    activation_bytes: what the backward pass of a layer needs of one
      micro-batch. Stage s of S has up to S - s micro-batches in flight, from 0.
      Stages send as many bytes, unless `layers` has `boundary_bytes`.
    machines: those to use; None for all.

  Raises:
    ValueError: a number out of range, or a cluster that cannot hold the model.

  >>> cluster = clusters.gpu_rack({'h100': 2, 'a100': 2}, seconds=0.01)
  >>> plan = plan_pipelines(cluster, layers=12, micro_batches=16, pipelines=2)
  >>> for pipeline in plan.pipelines:
  ...   print(pipeline.micro_batches, [len(stage.layers) for stage in pipeline.stages])
  13 [6, 6]
  3 [6, 6]

  Reference: Wang et al., "Diving into 3D Parallelism with Heterogeneous Spot
    Instance GPUs: Design and Implications", arXiv 2512.20953.
  """
  where = 'plan_pipelines'
  clusters.require_cluster(where, cluster)
  work = _work(layers, micro_batches, parameter_bytes, activation_bytes)
  members = kinds_lib.members_of(cluster, machines)
  options = _options(cluster, members, work, tensor_parallel or {1: 1.0})
  if pipelines is not None:
    most = max(int(option.units.counts.sum()) for option in options)
    pipelines = checks.integer(
      f'{where}: pipelines', pipelines, at_most=min(most, micro_batches)
    )

  # The best equal pipelines of an option bound its search for unequal ones.
  symmetric_plans = []
  plans = []
  for option in options:
    synchronize = _averages(cluster, members, work, option.degree)
    problem = option.units, work, synchronize, pipelines
    symmetric = search.search_symmetric(*problem)
    found = search.search(*problem, start=symmetric)
    if symmetric.rows:
      symmetric_plans.append(_plan(symmetric, option, work, cluster.size))
    if found.rows:
      plans.append(_plan(found, option, work, cluster.size))
  if not plans:
    raise _too_large(options, work, pipelines or 1, cluster.memory[members])
  return dataclasses.replace(
    min(plans + symmetric_plans, key=lambda plan: plan.seconds),
    symmetric_seconds=min((x.seconds for x in symmetric_plans), default=np.inf),
  )


def _plan(
  found: Found, option: _Option, work: Work, machines: int
) -> PipelinePlan:
  """Returns the plan of pipelines that a search has found."""
  planned = _place(found, option, work)
  message_seconds = np.zeros((machines, machines))
  for (a, b), seconds in np.ndenumerate(option.units.messages):
    message_seconds[np.ix_(option.kinds[a], option.kinds[b])] = seconds
  np.fill_diagonal(message_seconds, 0)

  # On unequal links, stages may wait longer than the formula says.
  formula = max(pipeline.seconds for pipeline in planned)
  timeline = max(
    each.end for x in planned for each in pipeline_passes(x, message_seconds)
  )
  waits = timeline - formula if timeline > formula * (1 + 1e-9) else 0.0
  return PipelinePlan(
    pipelines=planned,
    seconds=found.seconds + waits,
    symmetric_seconds=np.inf,
    weights=weights_of(planned, machines, work.layers),
    kinds=tuple(tuple(kind) for kind in option.kinds),
    message_seconds=message_seconds,
  )


def _work(
  layers: int | Layers,
  micro_batches: int,
  parameter_bytes: float,
  activation_bytes: float,
) -> Work:
  """Returns what a step computes, after checks."""
  where = 'plan_pipelines'

  def amount(name, value):
    return checks.number(f'{where}: {name}', value, at_least=0)

  activation_bytes = amount('activation_bytes', activation_bytes)
  model = layers if isinstance(layers, Layers) else Layers(layers)
  if model.boundary_bytes is None:
    model = model._replace(boundary_bytes=activation_bytes)
  count = checks.integer(f'{where}: layers', model.layers)
  return Work(
    model=Layers(count, *map(amount, model._fields[1:], model[1:])),
    micro_batches=checks.integer(f'{where}: micro_batches', micro_batches),
    parameter_bytes=COPIES * amount('parameter_bytes', parameter_bytes),
    activation_bytes=activation_bytes,
  )


def _options(
  cluster: clusters.Cluster,
  members: list[int],
  work: Work,
  tensor_parallel: Mapping[int, float],
) -> list[_Option]:
  """Returns each degree of tensor parallelism with each grouping into kinds."""
  where = 'plan_pipelines: tensor_parallel'
  groupings = kinds_lib.groupings(cluster, members, work)
  options = []
  for degree, efficiency in tensor_parallel.items():
    checks.integer(where, degree, at_most=max(map(len, groupings[0])))
    checks.number(f'{where}[{degree}]', efficiency, above=0, at_most=1)
    for kinds in groupings:
      units = kinds_lib.units_of(cluster, kinds, work, degree, efficiency)
      if units.counts.any():
        options.append(_Option(degree=degree, kinds=kinds, units=units))
  return options


def _too_large(
  options: list[_Option], work: Work, pipelines: int, memory: np.ndarray
) -> ValueError:
  """Returns the error that says how much memory is missing."""
  factor = min(
    search.missing_memory(option.units, work, pipelines) for option in options
  )
  copies = '1 copy' if pipelines == 1 else f'{pipelines} copies'
  return ValueError(
    f'plan_pipelines: the machines must have {factor:.2f} times the memory to hold {copies} of '
    f'the model, got {memory.sum():.4g} bytes on {memory.size} machines: '
    f'{(factor - 1) * memory.sum():.3g} bytes are missing'
  )


def _averages(
  cluster: clusters.Cluster, members: list[int], work: Work, degree: int
) -> Callable[[int, int], float]:
  """Returns `(pipelines, layers of a stage) -> seconds` of all-reduces, over the slowest link."""
  between = np.ix_(members, members)
  apart = ~np.eye(len(members), dtype=bool)
  latency = cluster.latency[between][apart].max(initial=0)
  bandwidth = cluster.bandwidth[between][apart].min(initial=np.inf)

  @functools.cache
  def all_reduce(nbytes: float, pipelines: int) -> float:
    nbytes *= work.model.gradient_fraction / degree
    if pipelines == 1 or not nbytes:
      return 0.0
    return ring_seconds(
      'all-reduce', nbytes, pipelines, latency=latency, bandwidth=bandwidth
    )

  def seconds(pipelines: int, layers: int) -> float:
    layer = all_reduce(work.parameter_bytes / COPIES, pipelines)
    return layers * layer + all_reduce(work.end_bytes, pipelines)

  return seconds


def _place(found: Found, option: _Option, work: Work) -> tuple[Pipeline, ...]:
  """Gives each stage its machines and its layers."""
  free = [list(kind) for kind in option.kinds]
  planned = []
  for row, counts, share in zip(
    found.rows, found.layers, found.micro_batches, strict=True
  ):
    seconds = counts * option.units.seconds[row]
    seconds += overheads(row[None], option.units, work).seconds[0]
    stages = []
    start = 0
    # Rows begin with the last stage.
    for i in reversed(range(len(row))):
      machines = tuple(free[row[i]][: option.degree])
      del free[row[i]][: option.degree]
      stop = start + int(counts[i])
      stages.append(Stage(machines, range(start, stop), float(seconds[i])))
      start = stop
    planned.append(Pipeline(tuple(stages), share))
  return tuple(planned)


def weights_of(
  pipelines: tuple[Pipeline, ...], machines: int, layers: int
) -> np.ndarray:
  """Returns the micro-batches that each machine has of each layer."""
  weights = np.zeros((machines, layers))
  for pipeline in pipelines:
    for stage in pipeline.stages:
      weights[np.ix_(stage.machines, stage.layers)] = pipeline.micro_batches
  return weights
