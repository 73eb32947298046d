"""How tensors lie on a mesh, and what it costs to change that.

A layout has one entry per axis of the mesh: the dimension of the tensor that is
split along the axis, `WHOLE` if every device has all of it, or `SUM` if the
tensor is the sum of what the devices have. In OneFlow's terms these are S(i), B
and P.
"""

from __future__ import annotations

import functools
import math
from typing import NamedTuple

import numpy as np

from jax_dsgd._internal.costs import ring_seconds

WHOLE = -1
SUM = -2

Layout = tuple[int, ...]


class Axis(NamedTuple):
  """An axis of the mesh, and the links along it."""

  name: str
  size: int
  latency: float  # seconds
  bandwidth: float  # bytes per second
  scatters: bool = True  # False if a reduce-scatter costs a whole all-reduce


class Step(NamedTuple):
  """One step of a conversion."""

  kind: str  # a collective as XLA names it, or 'slice', which sends nothing
  axes: tuple[int, ...]  # the axes of the mesh that it runs over
  fraction: float  # the operand of one device, as a fraction of the tensor
  layout: Layout  # of the result


def conversion(
  source: Layout, target: Layout, axes: tuple[Axis, ...]
) -> list[Step]:
  """Returns the steps that change a layout. Axes that change in the same way share one.

      WHOLE -> split    slice
      SUM -> split      reduce-scatter
      SUM -> WHOLE      all-reduce
      split i -> j      all-to-all
      split -> WHOLE    all-gather

  They run in this order, so that tensors are small when they are sent.
  """
  changes: dict[tuple[int, int], list[int]] = {}
  for a, change in enumerate(zip(source, target, strict=True)):
    if change[0] != change[1]:
      changes.setdefault(change, []).append(a)

  # Without a reduce-scatter of its own, XLA sums over all axes in one step.
  cut = next((x for x in changes if x[0] == SUM and x[1] >= 0), None)
  if cut and not all(axis.scatters for axis in axes):
    changes[cut] = sorted(changes[cut] + changes.pop((SUM, WHOLE), []))

  steps = []
  layout = source
  for change in sorted(
    changes, key=lambda change: _ORDER.index(_kind(*change))
  ):
    kind = _kind(*change)
    members = tuple(changes[change])
    operand = layout
    if kind == 'reduce-scatter':
      # XLA cuts a tensor only after its sums over all axes.
      operand = tuple(
        SUM if place == SUM else layout[a] for a, place in enumerate(source)
      )
    fraction = local_fraction(operand, axes)
    new_layout = tuple(
      target[a] if a in members else place for a, place in enumerate(layout)
    )
    others = _reordered(layout, new_layout)
    if others:
      finest = min(fraction, local_fraction(new_layout, axes))
      steps.append(Step('collective-permute', others, finest, layout))
    steps.append(Step(kind, members, fraction, new_layout))
    layout = new_layout
  return steps


_ORDER = ['slice', 'reduce-scatter', 'all-reduce', 'all-to-all', 'all-gather']


def _kind(source: int, target: int) -> str:
  """Returns the kind of a step."""
  if source == WHOLE:
    return 'slice'
  if source == SUM:
    return 'all-reduce' if target == WHOLE else 'reduce-scatter'
  return 'all-gather' if target == WHOLE else 'all-to-all'


def is_in_place(source: Layout, target: Layout) -> bool:
  """Returns whether a conversion is at most an all-reduce, which keeps the shape."""
  return all(
    a == b or a == SUM and b == WHOLE
    for a, b in zip(source, target, strict=True)
  )


def local_fraction(layout: Layout, axes: tuple[Axis, ...]) -> float:
  """Returns the fraction of a tensor that one device has."""
  return 1 / math.prod(
    axis.size for axis, place in zip(axes, layout, strict=True) if place >= 0
  )


def _reordered(before: Layout, after: Layout) -> tuple[int, ...]:
  """Returns the axes that stay on a dimension, but whose pieces move.

  A dimension that is split along several axes is split along the first one
  first. If that one comes or leaves, the pieces of the others change.
  """
  return tuple(
    b
    for b, place in enumerate(after)
    if place >= 0
    and before[b] == place
    and any((before[a] == place) != (after[a] == place) for a in range(b))
  )


def step_seconds(step: Step, nbytes: float, axes: tuple[Axis, ...]) -> float:
  """Returns the seconds of a step, for a tensor of `nbytes` bytes.

  An all-to-all sends the same messages as a reduce-scatter.
  """
  if step.kind == 'slice':
    return 0.0
  members = [axes[a] for a in step.axes]
  kind = 'reduce-scatter' if step.kind == 'all-to-all' else step.kind
  if step.kind == 'reduce-scatter' and not all(x.scatters for x in members):
    kind = 'all-reduce'
  return ring_seconds(
    kind,
    step.fraction * nbytes,
    math.prod(axis.size for axis in members),
    latency=max(axis.latency for axis in members),
    bandwidth=min(axis.bandwidth for axis in members),
  )


@functools.lru_cache(maxsize=100_000)
def _price(
  source: Layout, target: Layout, axes: tuple[Axis, ...]
) -> tuple[float, float]:
  """Returns the seconds of a conversion: those of latency, and those per byte of the tensor."""
  steps = conversion(source, target, axes)
  latency = sum(step_seconds(step, 0, axes) for step in steps)
  return latency, sum(step_seconds(step, 1, axes) for step in steps) - latency


@functools.lru_cache(maxsize=10_000)
def prices(
  sources: tuple[Layout, ...],
  targets: tuple[Layout, ...],
  axes: tuple[Axis, ...],
) -> tuple[np.ndarray, np.ndarray]:
  """Returns the seconds of all conversions, [sources, targets]: of latency, and per byte."""
  pairs = np.array(
    [[_price(source, target, axes) for target in targets] for source in sources]
  )
  return pairs[..., 0], pairs[..., 1]
