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

from jax_dsgd.planning._model.hierarchy import COPIES

# Beyond so many rows, the search leaves out long pipelines.
_MOST_ROWS = 3_000
# Up to so many rows, all orders of the stages are tried, and memory is counted
# exactly.
_MOST_ORDERS = 2_000


class Layers(NamedTuple):
  """The equal layers of a model, and what comes before, between and after them.

  Attributes:
    layers: their number.
    boundary_bytes: what a stage sends to the next one per micro-batch. As many
      bytes of gradients come back. None for `activation_bytes`.
    first_bytes: of the parameters before the layers, such as an embedding.
    last_bytes: of the parameters after them, such as an output layer.
    shared_bytes: of parameters that both the first and the last stage hold, such
      as a tied embedding.
    first_work: the compute time before the layers, in units of one layer's.
    last_work: the same after them. A large vocabulary costs several layers.
    gradient_fraction: the bytes of gradients that are sent, per byte of
      parameters. It is below 1 if some parameters are frozen.
  """

  layers: int
  boundary_bytes: float | None = None
  first_bytes: float = 0.0
  last_bytes: float = 0.0
  shared_bytes: float = 0.0
  first_work: float = 0.0
  last_work: float = 0.0
  gradient_fraction: float = 1.0


class Units(NamedTuple):
  """The kinds of units, the fastest first."""

  seconds: np.ndarray  # [kinds] for one layer and one micro-batch
  memory: np.ndarray  # [kinds] bytes
  counts: np.ndarray  # [kinds]
  messages: np.ndarray  # [kinds, kinds] seconds to send one activation
  shared: np.ndarray  # [kinds, kinds] seconds to sum the shared gradients


class Work(NamedTuple):
  """What a step computes."""

  model: Layers
  micro_batches: int
  parameter_bytes: float  # of a layer, with its gradient and moments
  activation_bytes: float  # of a layer, for one micro-batch in flight

  @property
  def layers(self) -> int:
    """The number of layers."""
    return self.model.layers

  @property
  def end_bytes(self) -> float:
    """The bytes of all parameters outside of the layers."""
    model = self.model
    return model.first_bytes + model.last_bytes + model.shared_bytes


class Overheads(NamedTuple):
  """What stages need besides their layers."""

  seconds: np.ndarray  # [rows, stages] per micro-batch
  nbytes: np.ndarray  # [stages]
  shared_seconds: np.ndarray  # [rows] per step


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
  ends_differ = work.model.first_work or work.model.last_work
  sends = units.messages.any() or units.shared.any()
  if _always_fits(units, work, longest) and not (ends_differ or sends):
    return rows

  # The order counts: the first stages have the most micro-batches in flight, and
  # the two ends have other work and fewer messages.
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
  whole = work.layers * nbytes + COPIES * work.end_bytes
  return bool((units.memory >= whole).all())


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


def overheads(rows: np.ndarray, units: Units, work: Work) -> Overheads:
  """Returns what the stages of rows [rows, stages] need besides their layers."""
  seconds = np.zeros(rows.shape)
  earlier = rows[:, 1:]
  later = rows[:, :-1]
  seconds[:, 1:] += units.messages[earlier, later]  # activations
  seconds[:, :-1] += units.messages[later, earlier]  # their gradients
  seconds[:, -1] += work.model.first_work * units.seconds[rows[:, -1]]
  seconds[:, 0] += work.model.last_work * units.seconds[rows[:, 0]]

  stages = rows.shape[1]
  nbytes = np.zeros(stages)
  nbytes[[0, -1]] = work.model.shared_bytes
  nbytes[-1] += work.model.first_bytes
  nbytes[0] += work.model.last_bytes
  return Overheads(
    seconds=seconds,
    nbytes=COPIES * nbytes,
    shared_seconds=(stages > 1) * units.shared[rows[:, 0], rows[:, -1]],
  )


def price(
  rows: np.ndarray, units: Units, work: Work, most_layers: int
) -> tuple[np.ndarray, np.ndarray]:
  """Finds the best split of the layers over the stages of each row.

      seconds = (K - 1) max_s t_s + sum_s t_s       t_s = l_s seconds_s + overhead_s

  Each stage has a layer. For a given longest stage, it is best to give the others
  to the fastest stages first. So every possible longest stage is tried.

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
  best_seconds = np.full((len(rows), work.micro_batches), np.inf)
  best_layers = np.zeros((len(rows), work.micro_batches, stages), int)
  most_layers = min(most_layers, work.layers - stages + 1)
  if stages * most_layers < work.layers:
    return best_seconds, best_layers
  seconds = units.seconds[rows]
  extra = overheads(rows, units, work)
  by_time = _layers_by_time(seconds, extra.seconds, most_layers)

  for first, last in _equal_memory(rows, units, work):
    in_flight = np.minimum(last, np.arange(1, stages + 1))
    bytes_per_layer = work.parameter_bytes + in_flight * work.activation_bytes
    free = np.maximum(units.memory[rows] - extra.nbytes, -1)
    by_memory = free / np.maximum(bytes_per_layer, 1e-9)
    allowed = np.minimum(by_time, by_memory[:, None]).astype(int)
    layers, fits = _fill(allowed, seconds, work.layers)

    # [rows, micro-batches, longest]
    times = layers * seconds[:, None] + extra.seconds[:, None]
    once = np.where(fits, times.sum(axis=2), np.inf)
    once += extra.shared_seconds[:, None]
    repeats = np.arange(first - 1, last)[:, None]
    total = once[:, None] + repeats * times.max(axis=2)[:, None]
    best_seconds[:, first - 1 : last] = total.min(axis=2)
    best_layers[:, first - 1 : last] = np.take_along_axis(
      layers, total.argmin(axis=2)[:, :, None], axis=1
    )
  return best_seconds, best_layers


def _layers_by_time(
  seconds: np.ndarray, overhead: np.ndarray, most_layers: int
) -> np.ndarray:
  """Returns the layers within each time that a stage can take, [rows, longest, stages]."""
  counts = np.arange(1, most_layers + 1)[:, None]
  longest = counts * seconds[:, None] + overhead[:, None]
  longest = np.sort(longest.reshape(len(seconds), -1), axis=1)
  # Drop repeated times.
  longest[:, 1:][np.diff(longest, axis=1) == 0] = np.inf
  longest = np.sort(longest, axis=1)
  longest = longest[:, np.isfinite(longest).any(axis=0), None]
  layers = (longest - overhead[:, None]) / seconds[:, None] + 1e-6
  return np.clip(layers, 0, most_layers)


def _equal_memory(
  rows: np.ndarray, units: Units, work: Work
) -> list[tuple[int, int]]:
  """Returns the ranges of micro-batches within which stages need the same memory.

  Stage q from the end has min(K, q) micro-batches in flight. That is the same
  for all K >= stages; for many rows, it is an upper bound for the others.
  """
  stages = rows.shape[1]
  if len(rows) > _MOST_ORDERS // 10 or _always_fits(units, work, stages):
    return [(1, work.micro_batches)]
  same_from = min(stages, work.micro_batches)
  singles = [(count, count) for count in range(1, same_from)]
  return [*singles, (same_from, work.micro_batches)]


def _fill(
  allowed: np.ndarray, seconds: np.ndarray, total: int
) -> tuple[np.ndarray, np.ndarray]:
  """Returns the layers [rows, longest, stages], the fastest stages first, and whether all fit."""
  by_speed = np.argsort(seconds, axis=1, kind='stable')[:, None]
  spare = total - seconds.shape[1]
  room = np.take_along_axis(allowed - 1, by_speed, axis=2)
  filled = np.minimum(np.cumsum(room, axis=2), spare)
  layers = 1 + np.diff(filled, axis=2, prepend=0)
  fits = (filled[..., -1] == spare) & (room >= 0).all(axis=2)
  return np.take_along_axis(layers, np.argsort(by_speed), axis=2), fits
