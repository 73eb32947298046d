"""Collectives on the host, as messages between workers that are separate programs.

Each is a generator: it yields what it sends by receiver, with the workers that it
hears from, and is sent their arrays by sender. Sums are in the order of ranks, so
all workers get the same bits.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

Parcel = dict[int, np.ndarray]  # the arrays between two workers, by collective
# `(parcels by receiver, senders) -> parcels by sender`, without the own rank
Swap = Callable[[Mapping[int, Parcel], Collection[int]], Mapping[int, Parcel]]
_Arrays = dict[int, np.ndarray]  # by rank
_Running = Generator[tuple[_Arrays, Collection[int]], _Arrays, Any]

_REDUCTIONS = {'psum': np.add, 'pmax': np.maximum, 'pmin': np.minimum}
# From so many bytes on, a second message costs less than sending all to all.
_IN_CHUNKS = 1 << 14


def run(
  eqns: Sequence[Any],
  operands: Sequence[np.ndarray],
  *,
  rank: int,
  count: int,
  swap: Swap,
) -> list[np.ndarray]:
  """Runs collectives that do not depend on each other, in at most two swaps."""
  # Reductions of one kind and dtype share a buffer.
  groups = collections.defaultdict(list)
  for i, (eqn, x) in enumerate(zip(eqns, operands, strict=True)):
    name = eqn.primitive.name
    groups[(name, x.dtype) if name in _REDUCTIONS else i].append(i)
  running = []
  for members in groups.values():
    first = eqns[members[0]]
    if reduction := _REDUCTIONS.get(first.primitive.name):
      arrays = [_over_own_axes(eqns[i], operands[i]) for i in members]
      running.append(_all_reduce(reduction, arrays, count))
    else:
      move = _MOVES[first.primitive.name]
      running.append(move(first.params, operands[members[0]], rank, count))
  results = {}
  for members, arrays in zip(
    groups.values(), _complete(running, rank, swap), strict=True
  ):
    results.update(zip(members, arrays, strict=True))
  return [results[i] for i in range(len(eqns))]


def _complete(running: Sequence[_Running], rank: int, swap: Swap) -> list[Any]:
  """Advances all collectives together, with one parcel per peer and swap."""
  results = {}
  answers: dict[int, Any] = dict.fromkeys(range(len(running)))
  while answers:
    parcels = collections.defaultdict(dict)
    senders = set()
    for i, answer in answers.items():
      try:
        outgoing, incoming = running[i].send(answer)
      except StopIteration as end:
        results[i] = end.value
        continue
      senders.update(incoming)
      for receiver, x in outgoing.items():
        parcels[receiver][i] = x
    received = {rank: parcels.pop(rank, {})}
    if parcels or senders - {rank}:
      received |= swap(parcels, senders - {rank})
    answers = {
      i: {sender: x[i] for sender, x in received.items() if i in x}
      for i in answers
      if i not in results
    }
  return [results[i] for i in range(len(running))]


def _to_each(rows: Sequence[np.ndarray]) -> _Running:
  """Sends row j to worker j, and returns the rows of all workers for this one."""
  everyone = range(len(rows))
  received = yield dict(enumerate(rows)), everyone
  return [received[sender] for sender in everyone]


def _reduce(reduction: np.ufunc, rows: Sequence[np.ndarray]) -> np.ndarray:
  dtype = rows[0].dtype
  is_narrow = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
  wide = [x.astype(np.float32) for x in rows] if is_narrow else rows
  with np.errstate(all='ignore'):
    return np.asarray(functools.reduce(reduction, wide), dtype)


def _over_own_axes(eqn: Any, x: np.ndarray) -> np.ndarray:
  """Reduces over the axes of a `vmap` inside the worker."""
  axes = tuple(axis for axis in eqn.params['axes'] if isinstance(axis, int))
  reduction = _REDUCTIONS[eqn.primitive.name]
  return np.asarray(reduction.reduce(x, axes, x.dtype)) if axes else x


def _all_reduce(
  reduction: np.ufunc, arrays: Sequence[np.ndarray], count: int
) -> _Running:
  ends = np.cumsum([x.size for x in arrays])
  padding = np.zeros(-ends[-1] % count, arrays[0].dtype)
  buffer = np.concatenate([*(x.ravel() for x in arrays), padding])
  if buffer.nbytes < _IN_CHUNKS or count < 3:
    total = _reduce(reduction, (yield from _to_each([buffer] * count)))
  else:  # A reduce-scatter and an all-gather, with the bytes of a ring
    chunk = _reduce(reduction, (yield from _to_each(np.split(buffer, count))))
    total = np.concatenate((yield from _to_each([chunk] * count)))
  parts = np.split(total, ends)
  return [parts[i].reshape(x.shape) for i, x in enumerate(arrays)]


def _all_gather(params: Any, x: np.ndarray, rank: int, count: int) -> _Running:
  join = np.concatenate if params['tiled'] else np.stack
  rows = yield from _to_each([x] * count)
  return [join(rows, params['all_gather_dimension'])]


def _all_to_all(params: Any, x: np.ndarray, rank: int, count: int) -> _Running:
  rows = yield from _to_each(np.split(x, count, params['split_axis']))
  return [np.concatenate(rows, params['concat_axis'])]


def _reduce_scatter(
  params: Any, x: np.ndarray, rank: int, count: int
) -> _Running:
  axis = params['scatter_dimension']
  chunk = _reduce(np.add, (yield from _to_each(np.split(x, count, axis))))
  return [chunk if params['tiled'] else chunk.squeeze(axis)]


def _permute(params: Any, x: np.ndarray, rank: int, count: int) -> _Running:
  outgoing = {to: x for sender, to in params['perm'] if sender == rank}
  senders = [sender for sender, to in params['perm'] if to == rank]
  received = yield outgoing, senders
  return [np.array(received[senders[0]]) if senders else np.zeros_like(x)]


_MOVES = {
  'all_gather': _all_gather,
  'all_to_all': _all_to_all,
  'ppermute': _permute,
  'reduce_scatter': _reduce_scatter,
}
PRIMITIVES = (*_REDUCTIONS, *_MOVES)
