"""The search for pipelines on machines of several kinds.

All rows of machines are priced at once. Then an integer program picks those that
together use the available machines and finish a step earliest.
"""

from __future__ import annotations

import bisect
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import scipy  # Loads `scipy.optimize` on first use.

from jax_dsgd.planning._pipelines.rows import (
  Units,
  Work,
  count_units,
  list_rows,
  overheads,
  price,
)


class Found(NamedTuple):
  """Pipelines: the kinds of their units, and how many micro-batches each takes."""

  seconds: float
  rows: list[np.ndarray]  # [stages] of each pipeline, from the last stage
  layers: list[np.ndarray]  # [stages] of each pipeline
  micro_batches: list[int]


def search(
  units: Units,
  work: Work,
  synchronize: Callable[[int, int], float],
  pipelines: int | None,
  start: Found,
) -> Found:
  """Finds the pipelines with the fastest step.

  Args:
    units: the kinds of units.
    work: what a step computes.
    synchronize: the seconds in which a number of pipelines average stages of a
      number of layers.
    pipelines: their number; None for any.
    start: pipelines that the result must beat.
  """
  rows = list_rows(units, work)
  most = min(work.micro_batches, int(units.counts.sum()))
  numbers = range(1, most + 1) if pipelines is None else [pipelines]
  best = start
  # Short stages are averaged sooner, but make pipelines slower.
  for most_layers in range(work.layers, 0, -1):
    prices = [price(group, units, work, most_layers) for group in rows]
    find = functools.partial(assign, rows, prices, units, work.micro_batches)
    # The same without a given number bounds the seconds for each number.
    bound = find(pipelines=pipelines, limit=best.seconds)
    if bound is None:
      break
    for number in numbers:
      averages = synchronize(number, most_layers)
      if bound.seconds + averages >= best.seconds:
        continue
      is_bound = number == (pipelines or len(bound.rows))
      found = (
        bound
        if is_bound
        else find(pipelines=number, limit=best.seconds - averages)
      )
      if found is not None:
        found = found._replace(seconds=found.seconds + averages)
        best = found if _is_faster(found, best) else best
    if synchronize(max(numbers), 1) == synchronize(max(numbers), 0):
      break
  return best


def _is_faster(found: Found, other: Found) -> bool:
  """Whether it is faster by more than rounding errors."""
  return found.seconds < other.seconds * (1 - 1e-9)


def search_symmetric(
  units: Units,
  work: Work,
  synchronize: Callable[[int, int], float],
  pipelines: int | None,
) -> Found:
  """Finds the best pipelines with equal numbers of stages, layers and micro-batches."""
  best = Found(np.inf, [], [], [])
  for rows in list_rows(units, work):
    stages = rows.shape[1]
    extra = overheads(rows, units, work)
    most = int(units.counts.sum()) // stages
    for number in range(1, most + 1) if pipelines is None else [pipelines]:
      if work.layers % stages or work.micro_batches % number:
        continue
      layers = work.layers // stages
      share = work.micro_batches // number
      in_flight = np.minimum(share, np.arange(1, stages + 1))
      nbytes = work.parameter_bytes + in_flight * work.activation_bytes
      times = layers * units.seconds[rows] + extra.seconds
      # The slowest stage decides, and the first and last micro-batch pass all.
      seconds = (share - 1) * times.max(axis=1) + times.sum(axis=1)
      fits = (units.memory[rows] >= layers * nbytes + extra.nbytes).all(axis=1)
      seconds = np.where(fits, seconds + extra.shared_seconds, np.inf)
      synchronization = synchronize(number, layers)
      found = assign(
        [rows],
        [
          (
            np.repeat(seconds[:, None], share, axis=1),
            np.full((len(rows), share, stages), layers),
          )
        ],
        units,
        work.micro_batches,
        pipelines=number,
        limit=best.seconds - synchronization,
      )
      if found is not None:
        found = found._replace(seconds=found.seconds + synchronization)
        best = found if _is_faster(found, best) else best
  return best


def missing_memory(units: Units, work: Work, pipelines: int) -> float:
  """Returns by which factor the memory must grow for so many pipelines; inf if none suffices."""

  def fits(factor: float) -> bool:
    larger = units._replace(memory=units.memory * factor)
    rows = list_rows(larger, work)
    prices = [price(group, larger, work, work.layers) for group in rows]
    found = assign(
      rows,
      prices,
      larger,
      work.micro_batches,
      pipelines=pipelines,
      limit=np.inf,
    )
    return found is not None

  # Enclose the factor, then bisect it on a logarithmic scale.
  low = 1.0
  high = 2.0
  while not fits(high):
    if high > 1e9:
      return np.inf
    low = high
    high *= 8
  while high / low > 1.005:
    middle = math.sqrt(low * high)
    if fits(middle):
      high = middle
    else:
      low = middle
  return high


def _undominated(used: np.ndarray, most: np.ndarray) -> np.ndarray:
  """Returns the rows that take micro-batches, and that no other row can replace.

  One can if it needs no more units of any kind, and takes as many micro-batches.
  """
  able = np.flatnonzero(most)
  able = able[np.lexsort((used[able].sum(axis=1), -most[able]))]
  front = able[:0]
  # Only rows before a row can replace it.
  for start in range(0, len(able), 100):
    front = np.concatenate([front, able[start : start + 100]])
    replaces = np.tril(np.ones((len(front), len(front)), bool), -1)
    for counts in used[front].T:
      replaces &= counts[:, None] >= counts
    front = front[~replaces.any(axis=1)]
  return front


def assign(
  rows: list[np.ndarray],
  priced: list[tuple[np.ndarray, np.ndarray]],
  units: Units,
  micro_batches: int,
  *,
  pipelines: int | None,
  limit: float,
) -> Found | None:
  """Chooses pipelines and their micro-batches, so that the last one ends earliest.

  Args:
    rows: as from `list_rows`.
    priced: their seconds and layers, as from `price`.
    units: the kinds.
    micro_batches: the sum over all pipelines.
    pipelines: their number; None for any.
    limit: the step must take less.

  Returns:
    The pipelines; None if no choice is below the limit.
  """
  used = np.concatenate([count_units(group, units) for group in rows])
  prices = np.concatenate([seconds for seconds, _ in priced])
  times = np.unique(prices[prices < limit])

  @functools.cache
  def choose(time: float) -> np.ndarray | None:
    """Returns how often each row is used if all pipelines end by this time."""
    most = (prices <= time).sum(axis=1)
    able = _undominated(used, most)
    if not len(able):
      return None
    needs = [
      (used[able].T, -np.inf, units.counts),
      (most[able], micro_batches, np.inf),
      (np.ones(len(able)), pipelines or 1, pipelines or micro_batches),
    ]
    result = scipy.optimize.milp(
      np.zeros(len(able)),
      integrality=np.ones(len(able)),
      bounds=scipy.optimize.Bounds(0, units.counts.sum()),
      constraints=needs,
    )
    if result.x is None:
      return None
    chosen = np.zeros(len(prices), int)
    chosen[able] = np.round(result.x)
    return chosen

  if not len(times) or choose(times[-1]) is None:
    return None

  # The earliest time at which a choice exists.
  first = bisect.bisect_left(times, True, key=lambda t: choose(t) is not None)
  chosen: Any = choose(times[first])
  members = np.repeat(np.arange(len(prices)), chosen)
  counts = (prices[members] <= times[first]).sum(axis=1)
  # Who ends last gives surplus micro-batches away.
  while counts.sum() > micro_batches:
    ends = np.where(counts > 1, prices[members, counts - 1], -np.inf)
    counts[ends.argmax()] -= 1
  flat_rows = [row for group in rows for row in group]
  flat_layers = [layers for _, group in priced for layers in group]
  return Found(
    seconds=float(prices[members, counts - 1].max()),
    rows=[flat_rows[i] for i in members],
    layers=[
      flat_layers[i][count - 1]
      for i, count in zip(members, counts, strict=True)
    ],
    micro_batches=counts.tolist(),
  )
