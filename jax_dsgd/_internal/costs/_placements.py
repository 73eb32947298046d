"""Placements: which devices of a cluster each axis of a mesh connects."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from jax_dsgd._internal import checks


@dataclasses.dataclass(frozen=True)
class Placement:
  """How the axes of a mesh are distributed over the levels of a hierarchy.

  The factor of an axis at a level says how many units of that level it
  connects. The factors of an axis multiply to its size, and those of a level to
  its number of units. Each factor above 1 is an axis of the mesh of its own, so
  that collectives may run inside a level. `runtime.make_placed_mesh` makes the
  mesh.

  Attributes:
    axes: the names of the axes.
    factors: for each axis its factor at each level, from the outermost.

  >>> placement = Placement(('data', 'model'), ((2, 2), (1, 4)))
  >>> placement.mesh_axes
  {'data_0': 2, 'data_1': 2, 'model': 4}
  >>> placement.names('data')
  ('data_0', 'data_1')
  >>> placement.devices()[:, :, 0].tolist()
  [[0, 4], [8, 12]]
  """

  axes: tuple[str, ...]
  factors: tuple[tuple[int, ...], ...]

  @property
  def mesh_axes(self) -> dict[str, int]:
    """The names and sizes of the axes of the mesh."""
    return {name: size for name, _, size in self._parts()}

  def names(self, axis: str) -> tuple[str, ...]:
    """Returns the axes of the mesh that make up an axis, from the outermost level.

    Raises:
      ValueError: an unknown axis.
    """
    checks.choice('names: axis', axis, self.axes)
    row = self.axes.index(axis)
    return tuple(name for name, (place, _), _ in self._parts() if place == row)

  def group(self, axis: str) -> tuple[int, ...]:
    """Returns how many units of each level an axis connects, for `Hierarchy.seconds`."""
    return self.factors[self.axes.index(axis)]

  def devices(self) -> np.ndarray:
    """Returns the number of the device at each place of the mesh.

    Devices are numbered from the outermost level in, as in `Hierarchy`.
    """
    # The digits of a device: all axes at the outermost level, then at the next.
    by_level = np.array(self.factors).T
    numbers = np.arange(by_level.prod()).reshape(by_level.reshape(-1))
    order = np.arange(by_level.size).reshape(by_level.shape).T.reshape(-1)
    return numbers.transpose(order).reshape(tuple(self.mesh_axes.values()))

  def _parts(self) -> Iterator[tuple[str, tuple[int, int], int]]:
    """Yields the name, the place in the matrix and the size of each axis of the mesh."""
    for row, (axis, factors) in enumerate(
      zip(self.axes, self.factors, strict=True)
    ):
      levels = [level for level, size in enumerate(factors) if size > 1]
      if len(levels) < 2:
        yield axis, (row, levels[0] if levels else 0), math.prod(factors)
      else:
        for level in levels:
          yield f'{axis}_{level}', (row, level), factors[level]


def enumerate_placements(
  axes: Mapping[str, int], sizes: Sequence[int]
) -> list[Placement]:
  """Returns all ways to distribute axes over the levels of a hierarchy.

  There are far fewer than orders of the devices, since units of a level are
  alike. The first one fills the levels with the axes in their order, as a plain
  reshape of the devices does where it can.

  Args:
    axes: the size of each axis, by its name.
    sizes: the number of units at each level, from the outermost.

  Raises:
    ValueError: axes that do not have as many devices as the hierarchy.

  >>> [p.factors for p in enumerate_placements({'data': 4, 'model': 4}, (2, 8))]
  [((2, 2), (1, 4)), ((1, 4), (2, 2))]

  Reference: Xie, Norman, Grewe, Vytiniotis, "Synthesizing Optimal Parallelism
    Placement and Reduction Strategies on Hierarchical Systems for Deep
    Learning", arXiv 2110.10548.
  """
  wanted = {
    name: checks.integer(f'enumerate_placements: axes[{name!r}]', size)
    for name, size in axes.items()
  }
  levels = checks.integers('enumerate_placements: sizes', sizes)
  if math.prod(wanted.values()) != math.prod(levels):
    raise ValueError(
      f'enumerate_placements: axes must have {math.prod(levels)} devices in all, as the levels '
      f'{levels} have, got {wanted}'
    )
  return [
    Placement(tuple(wanted), tuple(zip(*columns, strict=True)))
    for columns in _columns(tuple(wanted.values()), levels)
  ]


def _columns(
  remaining: tuple[int, ...], levels: Sequence[int]
) -> Iterator[tuple[tuple[int, ...], ...]]:
  """Yields the factors of all axes at each level, whose sizes are what remains of the axes."""
  if not levels:
    yield ()
    return
  for column in _factors(levels[0], remaining):
    rest = tuple(a // b for a, b in zip(remaining, column, strict=True))
    # What remains must fit into the levels that are left.
    for others in _columns(rest, levels[1:]):
      yield (column, *others)


def _factors(size: int, axes: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
  """Yields all ways to write a size as a product of divisors of the axes, the largest first."""
  if not axes:
    if size == 1:
      yield ()
    return
  common = math.gcd(size, axes[0])
  for factor in range(common, 0, -1):
    if common % factor == 0:
      for others in _factors(size // factor, axes[1:]):
        yield (factor, *others)
