"""Rows of machines for pipelines, and the best split of the layers over each.

A *unit* is a stage's worth of machines: one, or several that share each layer. A
row is the kinds of the units of a pipeline, from its last stage to its first.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

# Beyond so many rows, the search leaves out long pipelines.
_MOST_ROWS = 3_000
# Up to so many rows, all orders of the stages are tried, and memory is counted
# exactly.
_MOST_ORDERS = 2_000


class Units(NamedTuple):
  """The kinds of units, the fastest first."""

  seconds: np.ndarray  # [kinds] for one layer and one micro-batch
  memory: np.ndarray  # [kinds] bytes
  counts: np.ndarray  # [kinds]


class Work(NamedTuple):
  """What a step computes."""

  layers: int
  micro_batches: int
  parameter_bytes: float  # of a layer, with its gradient and moments
  activation_bytes: float  # of a layer, for one micro-batch in flight


def list_rows(units: Units, work: Work) -> list[np.ndarray]:
  """Returns the rows of kinds to consider, one array [rows, stages] for each number of stages."""
  longest = min(work.layers, int(units.counts.sum()))
  rows = []
  total = 0
  for stages in range(1, longest + 1):
    kinds = range(len(units.counts))
    if math.comb(len(kinds) + stages - 1, stages) > _MOST_ROWS - total:
      break
    found = np.array(
      list(itertools.combinations_with_replacement(kinds, stages))
    )
    found = found[(count_units(found, units) <= units.counts).all(axis=1)]
    total += len(found)
    rows.append(found)
  if _always_fits(units, work, longest):
    return rows

  # The first stages have the most micro-batches in flight, so the order counts.
  complete = []
  total = 0
  for found in rows:
    total += sum(_count_orders(row) for row in found)
    if total > _MOST_ORDERS:
      complete.append(np.concatenate([found, found[:, ::-1]]))
    else:
      complete.append(
        np.array([order for row in found for order in _orders(row.tolist())])
      )
  return complete


def _always_fits(units: Units, work: Work, stages: int) -> bool:
  """Whether every unit could hold all layers, at any place in a pipeline."""
  in_flight = min(stages, work.micro_batches)
  nbytes = work.parameter_bytes + in_flight * work.activation_bytes
  return bool((units.memory >= work.layers * nbytes).all())


def count_units(rows: np.ndarray, units: Units) -> np.ndarray:
  """Returns how many units of each kind rows have, [rows, kinds]."""
  return (rows[..., None] == np.arange(len(units.counts))).sum(axis=1)


def _count_orders(row: np.ndarray) -> int:
  """Returns the number of different orders of a row."""
  _, repeats = np.unique(row, return_counts=True)
  return math.factorial(len(row)) // math.prod(
    math.factorial(n) for n in repeats.tolist()
  )


def _orders(row: list[int]) -> Iterator[list[int]]:
  """Yields the different orders of a row."""
  if not row:
    yield []
  for kind in sorted(set(row)):
    rest = row.copy()
    rest.remove(kind)
    for order in _orders(rest):
      yield [kind, *order]


def price(
  rows: np.ndarray, units: Units, work: Work, most_layers: int
) -> tuple[np.ndarray, np.ndarray]:
  """Finds the best split of the layers over the stages of each row.

      seconds = (K - 1) max_s l_s t_s + sum_s l_s t_s       for K micro-batches

  For a given longest stage, it is best to fill the fastest stages first. So
  every possible longest stage is tried.

  Args:
    rows: [rows, stages] kinds of units, from the last stage to the first.
    units: the kinds.
    work: what a step computes.
    most_layers: the most layers that a stage may have.

  Returns:
    The seconds [rows, K] for 1 to K micro-batches, infinite where the memory
    does not suffice; and the layers of each stage [rows, K, stages].
  """
  stages = rows.shape[1]
  seconds = units.seconds[rows]
  longest = np.unique(
    np.outer(np.arange(1, most_layers + 1), units.seconds[np.unique(rows)])
  )
  by_speed = np.argsort(seconds, axis=1, kind='stable')
  back = np.argsort(by_speed, axis=1)
  best_seconds = np.full((len(rows), work.micro_batches), np.inf)
  best_layers = np.zeros((len(rows), work.micro_batches, stages), int)

  # Stage q from the end has min(K, q) micro-batches in flight. That is the same
  # for all K >= stages; for many rows, it is an upper bound for the others.
  same_from = min(stages, work.micro_batches)
  groups = [(count, count) for count in range(1, same_from)]
  groups.append((same_from, work.micro_batches))
  if len(rows) > _MOST_ORDERS // 10 or _always_fits(units, work, stages):
    groups = [(1, work.micro_batches)]
  for first, last in groups:
    in_flight = np.minimum(last, np.arange(1, stages + 1))
    bytes_per_layer = work.parameter_bytes + in_flight * work.activation_bytes
    with np.errstate(divide='ignore'):
      most = np.minimum(most_layers, units.memory[rows] / bytes_per_layer)
    allowed = np.minimum(
      most[:, None], longest[:, None] / seconds[:, None] + 1e-9
    ).astype(int)

    # [rows, longest, stages]
    allowed = np.take_along_axis(allowed, by_speed[:, None], axis=2)
    filled = np.minimum(np.cumsum(allowed, axis=2), work.layers)
    layers = np.diff(filled, axis=2, prepend=0)
    layers = np.take_along_axis(layers, back[:, None], axis=2)
    times = layers * seconds[:, None]
    counts = np.arange(first, last + 1)
    total = (
      times.sum(axis=2)[:, None]
      + (counts[:, None] - 1) * times.max(axis=2)[:, None]
    )
    total[
      np.broadcast_to(filled[:, None, :, -1] < work.layers, total.shape)
    ] = np.inf
    choice = total.argmin(axis=2)
    best_seconds[:, first - 1 : last] = total.min(axis=2)
    best_layers[:, first - 1 : last] = np.take_along_axis(
      layers, choice[:, :, None], axis=1
    )
  return best_seconds, best_layers
