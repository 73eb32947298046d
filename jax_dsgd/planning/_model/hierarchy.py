"""Devices in levels, such as nodes and the devices in them, and what collectives take there."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from jax_dsgd import clusters
from jax_dsgd._internal import checks
from jax_dsgd.planning._model.algorithms import (
  algorithms_of,
  collective_seconds,
)

# What a device keeps of each parameter: itself, its gradient, and two moments, as
# Adam has them
COPIES = 4


@dataclasses.dataclass(frozen=True, eq=False)
class Hierarchy:
  """Levels of equal units, with the links of each level. Scalars are broadcast.

  Devices are numbered from the outermost level in: with sizes (2, 8), devices 0
  to 7 are the first node.

  Attributes:
    sizes: how many units each unit of the level above has, from the outermost.
    latency: [levels] seconds before a message between two units of this level
      starts to arrive, >= 0.
    bandwidth: [levels] bytes per second that a device sends to another unit of
      this level, > 0.
    uplinks: [levels] bytes per second that all devices of a unit together send
      to other units of this level, > 0; None if they share no link.
    memory: bytes of a device, > 0; None for no limit.

  Raises:
    ValueError: a size that is not an integer >= 1, or another number out of its
      range.

  >>> nodes = Hierarchy((2, 8), latency=1e-5, bandwidth=(8e9, 270e9))
  >>> nodes.devices
  16
  """

  sizes: tuple[int, ...]
  latency: Any = 0.0
  bandwidth: Any = 1e9
  uplinks: Any = None
  memory: float | None = None

  def __post_init__(self):
    sizes = checks.integers('Hierarchy: sizes', self.sizes)
    if not sizes:
      raise ValueError('Hierarchy: sizes must have at least one level, got ()')
    shape = (len(sizes),)
    latency = checks.array(
      'Hierarchy: latency', self.latency, shape, at_least=0
    )
    bandwidth = checks.array('Hierarchy: bandwidth', self.bandwidth, shape)
    if self.uplinks is not None:
      uplinks = checks.array('Hierarchy: uplinks', self.uplinks, shape)
      object.__setattr__(self, 'uplinks', uplinks)
    if self.memory is not None:
      checks.number('Hierarchy: memory', self.memory, above=0)
    object.__setattr__(self, 'sizes', sizes)
    object.__setattr__(self, 'latency', latency)
    object.__setattr__(self, 'bandwidth', bandwidth)

  @property
  def devices(self) -> int:
    """The number of devices."""
    return math.prod(self.sizes)

  def fewest_devices(self, parameter_bytes: float) -> int:
    """Returns over how many devices a model must be split to fit into their memory.

    A device keeps four times the bytes of its parameters: also gradients, and two
    moments. Activations are not counted.

    Args:
      parameter_bytes: of the whole model.

    Raises:
      ValueError: a model that does not fit into all devices together.

    >>> nodes = Hierarchy((2, 8), memory=24e9)
    >>> nodes.fewest_devices(5e9), nodes.fewest_devices(2e10)
    (1, 4)
    """
    where = 'fewest_devices: parameter_bytes'
    parameter_bytes = checks.number(where, parameter_bytes, at_least=0)
    if self.memory is None:
      return 1
    most = self.devices * self.memory / COPIES
    if parameter_bytes > most:
      raise ValueError(
        f'{where} must be at most {most:.4g} for {self.devices} devices of {self.memory:.4g} '
        f'bytes, got {parameter_bytes:.4g}'
      )
    return next(
      count
      for count in range(1, self.devices + 1)
      if self.devices % count == 0
      and COPIES * parameter_bytes <= count * self.memory
    )

  def seconds(
    self,
    kind: str,
    nbytes: float,
    group: Sequence[int] | None = None,
    *,
    algorithm: str | None = None,
  ) -> float:
    """Returns the seconds of a collective that runs in all groups at the same time.

    The slowest link of a group decides. Groups that leave a unit over the same
    uplink share it evenly.

    Args:
      kind: 'all-reduce', 'reduce-scatter' or 'all-gather'.
      nbytes: the size of the operand of one device.
      group: how many units of each level a group spans; None for one group of
        all devices. With sizes (2, 8), the group (2, 1) is a pair of devices in
        different nodes, and there are eight such groups.
      algorithm: as for `collective_seconds`; None for the fastest.

    >>> nodes = Hierarchy((2, 8), bandwidth=(8e9, 270e9))
    >>> nodes.seconds('all-reduce', 8e9, (2, 1))
    1.0
    >>> nodes = Hierarchy((2, 8), bandwidth=(8e9, 270e9), uplinks=(16e9, 1e15))
    >>> nodes.seconds('all-reduce', 8e9, (2, 1))
    4.0
    """
    group = self.sizes if group is None else tuple(group)
    is_valid = len(group) == len(self.sizes) and all(
      members > 0 and size % members == 0
      for members, size in zip(group, self.sizes, strict=True)
    )
    if not is_valid:
      raise ValueError(
        f'seconds: group must divide the levels {self.sizes}, got {group}'
      )
    workers = math.prod(group)
    if workers == 1:
      return 0.0

    costs = []
    for name in [algorithm] if algorithm else algorithms_of(kind):
      latency, bandwidth = self._slowest_link(group, name)
      costs.append(
        collective_seconds(
          kind,
          nbytes,
          workers,
          latency=latency,
          bandwidth=bandwidth,
          algorithm=name,
        )
      )
    return min(costs)

  def _slowest_link(
    self, group: Sequence[int], algorithm: str
  ) -> tuple[float, float]:
    """Returns the latency and the bandwidth that a group has on its slowest link."""
    latency = 0.0
    bandwidth = math.inf
    for level, members in enumerate(group):
      if members == 1:
        continue
      latency = max(latency, float(self.latency[level]))
      bandwidth = min(bandwidth, float(self.bandwidth[level]))
      if self.uplinks is not None:
        # A ring leaves a unit once. In other algorithms all devices of a unit
        # may send to other units at the same time.
        flows = math.prod(self.sizes[level + 1 :])
        if algorithm == 'ring':
          flows //= math.prod(group[level + 1 :])
        bandwidth = min(bandwidth, float(self.uplinks[level]) / flows)
    return latency, bandwidth


def hierarchy_of(
  cluster: clusters.Cluster, sizes: Sequence[int], *, uplinks: Any = None
) -> Hierarchy:
  """Describes the levels of a cluster, each by its slowest links, and the smallest memory.

  Args:
    cluster: the machines; workers of one unit follow each other.
    sizes: the number of units at each level, from the outermost, such as (2, 8)
      for two nodes of eight workers.
    uplinks: as for `Hierarchy`; None if devices share no link.

  Raises:
    ValueError: sizes of another number of workers.

  >>> nodes = hierarchy_of(clusters.tpu_pod(2, 4), (2, 4))
  >>> nodes.latency.tolist(), nodes.bandwidth.tolist()
  ([5e-05, 1e-06], [6000000000.0, 90000000000.0])
  """
  clusters.require_cluster('hierarchy_of', cluster)
  sizes = tuple(sizes)
  if math.prod(sizes) != cluster.size:
    raise ValueError(
      f'hierarchy_of: sizes must have the {cluster.size} workers of {cluster!r}, got {sizes}'
    )
  latency = np.zeros(len(sizes))
  bandwidth = np.ones(len(sizes))
  workers = np.arange(cluster.size)
  for level, size in enumerate(sizes):
    # Pairs of workers in different units of this level, but in one unit of the
    # level above.
    unit = math.prod(sizes[level + 1 :])
    units = workers // unit
    above = units // size
    is_between = (above[:, None] == above) & (units[:, None] != units)
    if is_between.any():
      latency[level] = cluster.latency[is_between].max()
      bandwidth[level] = cluster.bandwidth[is_between].min()
  memory = float(cluster.memory.min())
  return Hierarchy(sizes, latency, bandwidth, uplinks, memory)
