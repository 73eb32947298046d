"""Gradient codes: the exact sum of all gradients, even if messages of some workers are missing.

Every worker computes more than its share of the data, and sends one weighted
sum of gradients. Any n - s of the n messages, again weighted, give the sum over
all data. Weights may be negative.

`gradient_code` is for `transforms.coded_sum`, which decodes with its
`decode_table`. `tree_code` and `tree_weights` are for
`transforms.weighted_sum`; `simulation.simulate_tree` is their clock.
"""

from __future__ import annotations

import dataclasses
import fractions
import itertools
import math
import reprlib
from typing import NamedTuple

import numpy as np
from numpy import typing as npt

from jax_dsgd._internal import checks

__all__ = (
  'DecodeTable',
  'GradientCode',
  'TreeCode',
  'TreeWeights',
  'decode_table',
  'gradient_code',
  'tree_code',
  'tree_weights',
)


_CANDIDATES = 32  # random codes, of which the best is taken
_PATTERNS = 64  # random patterns of stragglers by which they are compared
_MOST_ROWS = 200_000  # of a table


@dataclasses.dataclass(frozen=True, eq=False)
class GradientCode:
  """A code of n workers that tolerates any `stragglers` of them.

  Attributes:
    matrix: B, [n, n] float64. Worker i sends sum_k B[i, k] g_k, where g_k is
      the sum of gradients over part k of the data.
    stragglers: s, how many messages may be missing.
  """

  matrix: np.ndarray
  stragglers: int


class DecodeTable(NamedTuple):
  """The decoding weights for every pattern of stragglers that a code tolerates.

  Attributes:
    alive: [m, n] bool, the patterns.
    weights: [m, n] float64, the factors of the messages; 0 at stragglers.
  """

  alive: np.ndarray
  weights: np.ndarray


@dataclasses.dataclass(frozen=True, eq=False)
class TreeCode:
  """A gradient code at every parent of a regular tree of workers.

  The root is not a worker. Its children are workers 0 to n - 1, and those of
  worker w are workers n (w + 1) to n (w + 1) + n - 1. An atom is an interval of
  the data. Worker w computes its own sum, sum_a weights[w, a] g_a, where g_a is
  the sum of gradients over atom a. It adds the decoded messages of its
  children, and sends the result to its parent.

  Attributes:
    code: the code of every parent and its n children.
    depth: L, the number of levels of workers.
    bounds: [atoms + 1] float64, from 0 to 1: atom a lies between bounds[a] and
      bounds[a + 1].
    weights: [workers, atoms] float64, 0 if a worker does not compute an atom.
    load: the fraction of the data that each worker computes.
  """

  code: GradientCode
  depth: int
  bounds: np.ndarray
  weights: np.ndarray
  load: float


class TreeWeights(NamedTuple):
  """How the messages of a tree are decoded.

  Attributes:
    at_parent: [workers] float64, the factor of each message at its parent; 0 at
      stragglers.
    in_total: [workers] float64, the factor of each worker's own sum at the
      root: the sum of all own sums with these factors is the sum over the data.
      0 at and below stragglers.
  """

  at_parent: np.ndarray
  in_total: np.ndarray


def gradient_code(n: int, stragglers: int, *, seed: int) -> GradientCode:
  """Returns the cyclic code: worker i computes the parts i, ..., i + s (mod n) of n.

  The rows of B span the null space of a random matrix H [s, n]. The rows of H
  sum to 0, so that the null space contains the vector of ones: B_i = (1,
  -H_S^-1 H_i) on its support (i, S).

  Large decoding weights cost digits. So 32 matrices H are drawn, and the code
  is taken whose largest weight over 64 random patterns is smallest. Weights
  still grow with n and s, to about 10 for (8, 2) and 4,000 for (32, 8).

  Args:
    n: the number of workers, and of parts of the data.
    stragglers: s < n, how many messages may be missing; 0 is the plain sum.
    seed: the seed of H.

  Raises:
    ValueError: a number out of its range.

  >>> gradient_code(3, 0, seed=0).matrix.tolist()
  [[1.0, 0.0, 0.0], [0.0, 1.0, 0.0], [0.0, 0.0, 1.0]]
  >>> (gradient_code(4, 1, seed=0).matrix != 0).sum(axis=1).tolist()
  [2, 2, 2, 2]

  Reference: Tandon, Lei, Dimakis, Karampatziakis, "Gradient Coding", arXiv
    1612.03301.
  """
  n = checks.integer('gradient_code: n', n)
  stragglers = checks.integer(
    'gradient_code: stragglers', stragglers, at_least=0, at_most=n - 1
  )
  generator = np.random.default_rng(
    checks.integer('gradient_code: seed', seed, at_least=0)
  )
  if stragglers == 0:
    return GradientCode(matrix=np.eye(n), stragglers=0)

  lost = np.argsort(generator.random((_PATTERNS, n)), axis=1)[:, :stragglers]
  candidates = [
    _draw_cyclic(n, stragglers, generator) for _ in range(_CANDIDATES)
  ]
  best = min(candidates, key=lambda matrix: _largest_weight(matrix, lost))
  return GradientCode(matrix=best, stragglers=stragglers)


def decode_table(code: GradientCode) -> DecodeTable:
  """Returns the decoding weights for all patterns of at most s stragglers.

  The weights of a pattern are the shortest vector a with a^T B = 1^T and a = 0
  at stragglers. Then sum_i a_i m_i over the messages m_i that arrived is the
  sum of gradients over all data. In a jitted function, the row of a pattern is
  `jnp.argmax((table.alive == alive).all(axis=1))`.

  Args:
    code: the code.

  Raises:
    ValueError: more than 200,000 patterns. `tree_weights` decodes one pattern
      at a time, also for a tree of depth 1.

  >>> table = decode_table(gradient_code(4, 1, seed=0))
  >>> table.alive[2].tolist(), table.weights[2].nonzero()[0].tolist()
  ([True, False, True, True], [0, 2, 3])
  """
  example = 'a code, such as codes.gradient_code(8, 1, seed=0)'
  checks.instance('decode_table: code', code, GradientCode, example)
  n = len(code.matrix)
  counts = range(code.stragglers + 1)
  rows = sum(math.comb(n, count) for count in counts)
  if rows > _MOST_ROWS:
    raise ValueError(
      f'decode_table: a code must have at most {_MOST_ROWS} patterns of stragglers, got {rows} for '
      f'n = {n} and {code.stragglers} stragglers'
    )
  alive = np.ones((rows, n), bool)
  patterns = itertools.chain.from_iterable(
    itertools.combinations(range(n), c) for c in counts
  )
  for row, lost in enumerate(patterns):
    alive[row, list(lost)] = False
  return DecodeTable(
    alive=alive, weights=np.stack([_decode_weights(code, row) for row in alive])
  )


def tree_code(
  branching: int, depth: int, stragglers: int, *, seed: int
) -> TreeCode:
  """Returns a gradient code at every parent of a tree (CodedReduce).

  Each worker computes less than with one code over as many workers. There are
  N = n + n^2 + ... + n^L workers. Each computes a fraction
  r = 1 / sum_{l=1..L} (n / (s + 1))^l of the data, and each parent tolerates s missing children.
  With depth 1 it is `gradient_code`; without stragglers it is a plain tree.

  Args:
    branching: n, the number of children of each parent.
    depth: L, the number of levels of workers.
    stragglers: s < n, how many children of each parent may be missing.
    seed: the seed of the code.

  Raises:
    ValueError: a number out of its range.

  >>> code = tree_code(4, 2, 1, seed=0)
  >>> code.weights.shape[0], round(code.load, 4)
  (20, 0.1667)

  Reference: Reisizadeh, Prakash, Pedarsani, Avestimehr, "CodedReduce: A Fast
    and Robust Framework for Gradient Aggregation in Distributed Learning",
    arXiv 1902.01981. The paper does not say which part of its data a worker
    computes itself. In this code it is the first.
  """
  n = checks.integer('tree_code: branching', branching)
  depth = checks.integer('tree_code: depth', depth)
  stragglers = checks.integer(
    'tree_code: stragglers', stragglers, at_least=0, at_most=n - 1
  )
  code = gradient_code(
    n, stragglers, seed=checks.integer('tree_code: seed', seed, at_least=0)
  )

  # Fractions are exact, so that intervals of different workers share their
  # bounds.
  ratio = fractions.Fraction(n, stragglers + 1)
  load = 1 / sum((ratio**level for level in range(1, depth + 1)), start=_ZERO)

  # From the root down, each node keeps the first `load` of its data, cuts the
  # rest into n equal parts, and passes them to its children with the weights of
  # B. Node 0 is the root, which keeps nothing, and node w + 1 is worker w.
  nodes = sum(n**level for level in range(depth + 1))
  parents = nodes - n**depth
  data = [[_Piece(start=_ZERO, stop=_ZERO + 1, weight=1.0)]]
  own_data = []
  for node in range(nodes):
    own, rest = _split(data[node], load if node > 0 else _ZERO)
    own_data.append(own)
    if node < parents:
      parts = _split_evenly(rest, n)
      data += [_encode(parts, row) for row in code.matrix.tolist()]

  bounds, weights = _atoms(own_data[1:])
  return TreeCode(
    code=code, depth=depth, bounds=bounds, weights=weights, load=float(load)
  )


def tree_weights(code: TreeCode, alive: npt.ArrayLike) -> TreeWeights:
  """Returns the factors that decode the messages which arrived.

  Args:
    code: the code of the tree.
    alive: [workers] bool, whether a worker's message arrived at its parent.
      Entries below a straggler do not matter.

  Raises:
    ValueError: more stragglers among the children of one parent than the code
      tolerates.

  >>> code = tree_code(2, 2, 0, seed=0)
  >>> tree_weights(code, [True] * 6).in_total.tolist()
  [1.0, 1.0, 1.0, 1.0, 1.0, 1.0]
  """
  n = len(code.code.matrix)
  workers = len(code.weights)
  alive = np.asarray(alive)
  if alive.shape != (workers,) or alive.dtype != bool:
    raise ValueError(
      f'tree_weights: alive must be bool of shape ({workers},), got {alive.dtype} of shape '
      f'{alive.shape}'
    )

  at_parent = np.zeros(workers)
  in_total = np.zeros(workers)
  for parent in range(-1, workers // n - 1):  # -1 is the root
    parent_weight = 1.0 if parent < 0 else in_total[parent]
    # If a message is lost, or not used by its parent, its children do not
    # matter.
    if parent >= 0 and (not alive[parent] or parent_weight == 0):
      continue
    first = n * (parent + 1)
    children = slice(first, first + n)
    lost = first + np.flatnonzero(~alive[children])
    if lost.size > code.code.stragglers:
      raise ValueError(
        f'tree_weights: the stragglers among the children of '
        f'{"the root" if parent < 0 else f"worker {parent}"} must be at most '
        f'{code.code.stragglers}, got {lost.size}: {reprlib.repr(lost.tolist())}'
      )
    at_parent[children] = _decode_weights(code.code, alive[children])
    in_total[children] = parent_weight * at_parent[children]
  return TreeWeights(at_parent=at_parent, in_total=in_total)


def _draw_cyclic(
  n: int, stragglers: int, generator: np.random.Generator
) -> np.ndarray:
  """Returns B for one random H."""
  H = generator.normal(size=(stragglers, n))
  H -= H.mean(axis=1, keepdims=True)
  matrix = np.zeros((n, n))
  for i in range(n):
    support = (i + np.arange(1, stragglers + 1)) % n
    matrix[i, i] = 1
    matrix[i, support] = -np.linalg.solve(H[:, support], H[:, i])
  return matrix


def _largest_weight(matrix: np.ndarray, lost: np.ndarray) -> float:
  """Returns the largest decoding weight over patterns of lost messages [patterns, s]."""
  ones = np.ones(len(matrix))
  weights = [
    np.linalg.lstsq(np.delete(matrix, row, axis=0).T, ones)[0] for row in lost
  ]
  return float(np.abs(weights).max())


def _decode_weights(code: GradientCode, alive: np.ndarray) -> np.ndarray:
  """Returns the shortest a with a^T B = 1^T and a = 0 at stragglers, [n] float64."""
  n = len(alive)
  weights = np.zeros(n)
  weights[alive] = np.linalg.lstsq(code.matrix[alive].T, np.ones(n))[0]
  error = np.abs(weights @ code.matrix - 1).max()
  if error > 1e-6:
    raise ValueError(
      f'the decoding weights of each part must sum to 1, got an error of {error:.1g}: a code of '
      f'{n} workers and {code.stragglers} stragglers is too ill-conditioned'
    )
  return weights


_ZERO = fractions.Fraction(0)


class _Piece(NamedTuple):
  """An interval of the data, and the weight of its gradients."""

  start: fractions.Fraction
  stop: fractions.Fraction
  weight: float


def _split(
  pieces: list[_Piece], size: fractions.Fraction
) -> tuple[list[_Piece], list[_Piece]]:
  """Cuts pieces of data in two: the first `size` of the data, and the rest."""
  before = []
  after = []
  for piece in pieces:
    cut = min(piece.stop, piece.start + size)
    size -= cut - piece.start
    if cut > piece.start:
      before.append(piece._replace(stop=cut))
    if cut < piece.stop:
      after.append(piece._replace(start=cut))
  return before, after


def _split_evenly(pieces: list[_Piece], count: int) -> list[list[_Piece]]:
  """Cuts pieces of data into `count` parts of equal size."""
  size = (
    sum((piece.stop - piece.start for piece in pieces), start=_ZERO) / count
  )
  parts = []
  for _ in range(count):
    part, pieces = _split(pieces, size)
    parts.append(part)
  return parts


def _encode(parts: list[list[_Piece]], row: list[float]) -> list[_Piece]:
  """Returns the data of a child: the parts in which its row of B is not zero, with its weights."""
  return [
    piece._replace(weight=piece.weight * factor)
    for part, factor in zip(parts, row, strict=True)
    if factor
    for piece in part
  ]


def _atoms(own_data: list[list[_Piece]]) -> tuple[np.ndarray, np.ndarray]:
  """Returns the bounds of all intervals, and the weights [workers, atoms] between them."""
  bounds = sorted(
    {bound for pieces in own_data for piece in pieces for bound in piece[:2]}
  )
  index = {bound: i for i, bound in enumerate(bounds)}
  weights = np.zeros((len(own_data), len(bounds) - 1))
  for row, pieces in zip(weights, own_data, strict=True):
    for piece in pieces:
      row[index[piece.start] : index[piece.stop]] = piece.weight
  return np.array(bounds, float), weights
