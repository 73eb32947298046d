"""Plans pipelines on machines of several kinds."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jax_dsgd import checks, clusters
from jax_dsgd.costs import ring_seconds
from jax_dsgd.planning._model.hierarchy import COPIES
from jax_dsgd.planning._pipelines import search
from jax_dsgd.planning._pipelines.rows import Units, Work
from jax_dsgd.planning._pipelines.search import Found


class Stage(NamedTuple):
  """Consecutive layers, and the machines that compute them together."""

  machines: tuple[int, ...]
  layers: range
  seconds: float  # for one micro-batch, forward and backward


class Pipeline(NamedTuple):
  """A copy of the model, cut into stages."""

  stages: tuple[Stage, ...]
  micro_batches: int  # of each step

  @property
  def seconds(self) -> float:
    """The seconds of a step, without the averages."""
    times = [stage.seconds for stage in self.stages]
    return (self.micro_batches - 1) * max(times) + sum(times)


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
  """

  pipelines: tuple[Pipeline, ...]
  seconds: float
  symmetric_seconds: float
  weights: np.ndarray
  kinds: tuple[tuple[int, ...], ...]


def plan_pipelines(
  cluster: clusters.Cluster,
  *,
  layers: int,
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
  Then the layers are averaged over the pipelines, each stage its own one after
  another. The paper has two objectives, whose formulas are not public: this one
  is a reconstruction.

  An integer program chooses the pipelines. It is exact for up to 3 kinds of
  machines and 24 layers if all layers fit into each machine, and for small
  clusters. Otherwise it considers only short pipelines, or only two orders of the
  stages. The plan is never slower than the best symmetric one.

  Args:
    cluster: the machines. Their laws give the mean seconds of one layer for one
      micro-batch, forward and backward.
    layers: equal layers of the model.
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
  members = _machines(cluster, machines)
  kinds = _kinds(cluster, members)
  units = {
    degree: _units(cluster, kinds, degree, efficiency)
    for degree, efficiency in (tensor_parallel or {1: 1.0}).items()
  }
  if pipelines is not None:
    most = max(int(kind.counts.sum()) for kind in units.values())
    pipelines = checks.integer(
      f'{where}: pipelines', pipelines, at_most=min(most, micro_batches)
    )

  # Compare degrees of tensor parallelism. The best equal pipelines of a degree
  # bound the search for unequal ones.
  best = None
  symmetric_seconds = np.inf
  for degree, of_degree in units.items():
    synchronize = _layer_average(cluster, members, parameter_bytes / degree)
    symmetric = search.search_symmetric(of_degree, work, synchronize, pipelines)
    symmetric_seconds = min(symmetric_seconds, symmetric.seconds)
    found = search.search(
      of_degree, work, synchronize, pipelines, start=symmetric
    )
    if found.rows and (best is None or found.seconds < best[0].seconds):
      best = found, degree
  # Nothing fits: say how much memory is missing.
  if best is None:
    factor = min(
      search.missing_memory(of_degree, work, pipelines or 1)
      for of_degree in units.values()
    )
    copies = '1 copy' if (pipelines or 1) == 1 else f'{pipelines} copies'
    raise ValueError(
      f'{where}: the machines must have {factor:.2f} times the memory to hold {copies} of the '
      f'model, got {cluster.memory[members].sum():.4g} bytes on {len(members)} machines'
    )
  found, degree = best
  planned = _place(found, degree, kinds, units[degree].seconds)
  return PipelinePlan(
    pipelines=planned,
    seconds=found.seconds,
    symmetric_seconds=symmetric_seconds,
    weights=weights_of(planned, cluster.size, layers),
    kinds=tuple(tuple(kind) for kind in kinds),
  )


def _work(
  layers: int,
  micro_batches: int,
  parameter_bytes: float,
  activation_bytes: float,
) -> Work:
  """Returns what a step computes, after checks."""
  where = 'plan_pipelines'
  parameter_bytes = checks.number(
    f'{where}: parameter_bytes', parameter_bytes, at_least=0
  )
  return Work(
    layers=checks.integer(f'{where}: layers', layers),
    micro_batches=checks.integer(f'{where}: micro_batches', micro_batches),
    parameter_bytes=COPIES * parameter_bytes,
    activation_bytes=checks.number(
      f'{where}: activation_bytes', activation_bytes, at_least=0
    ),
  )


def _machines(
  cluster: clusters.Cluster, machines: Sequence[int] | None
) -> list[int]:
  """Returns the machines to use, in order."""
  if machines is None:
    return list(range(cluster.size))
  members = [
    checks.integer(
      'plan_pipelines: machines', i, at_least=0, at_most=cluster.size - 1
    )
    for i in machines
  ]
  if not members or len(set(members)) < len(members):
    raise ValueError(
      f'plan_pipelines: machines must be different machines, got {members}'
    )
  return sorted(members)


def _kinds(cluster: clusters.Cluster, members: list[int]) -> list[list[int]]:
  """Returns the machines by kind, the fastest first; those of a kind can replace each other."""
  kinds: dict[tuple[float, float], list[int]] = {}
  for i in members:
    kind = cluster.laws[i].mean, -float(cluster.memory[i])
    kinds.setdefault(kind, []).append(i)
  return [kinds[kind] for kind in sorted(kinds)]


def _units(
  cluster: clusters.Cluster,
  kinds: list[list[int]],
  degree: int,
  efficiency: float,
) -> Units:
  """Returns the units of `degree` machines, by kind."""
  where = 'plan_pipelines: tensor_parallel'
  degree = checks.integer(where, degree, at_most=max(map(len, kinds)))
  efficiency = checks.number(
    f'{where}[{degree}]', efficiency, above=0, at_most=1
  )
  first = [kind[0] for kind in kinds]
  speed_up = degree * efficiency
  return Units(
    seconds=np.array([cluster.laws[i].mean for i in first]) / speed_up,
    memory=cluster.memory[first] * degree,
    counts=np.array([len(kind) // degree for kind in kinds]),
  )


def _layer_average(
  cluster: clusters.Cluster, members: list[int], nbytes: float
) -> Callable[[int], float]:
  """Returns the seconds in which a number of pipelines average a layer, over the slowest link."""
  between = np.ix_(members, members)
  apart = ~np.eye(len(members), dtype=bool)
  latency = cluster.latency[between][apart].max(initial=0)
  bandwidth = cluster.bandwidth[between][apart].min(initial=np.inf)

  def seconds(pipelines: int) -> float:
    if pipelines == 1 or not nbytes:
      return 0.0
    return ring_seconds(
      'all-reduce', nbytes, pipelines, latency=latency, bandwidth=bandwidth
    )

  return seconds


def _place(
  found: Found, degree: int, kinds: list[list[int]], seconds: np.ndarray
) -> tuple[Pipeline, ...]:
  """Gives each stage its machines and its layers."""
  free = [list(kind) for kind in kinds]
  planned = []
  for row, counts, share in zip(
    found.rows, found.layers, found.micro_batches, strict=True
  ):
    stages = []
    start = 0
    # Rows begin with the last stage.
    for kind, count in zip(
      row[::-1].tolist(), counts[::-1].tolist(), strict=True
    ):
      if count:
        machines = tuple(free[kind][:degree])
        del free[kind][:degree]
        stages.append(
          Stage(
            machines=machines,
            layers=range(start, start + count),
            seconds=count * float(seconds[kind]),
          )
        )
        start += count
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
