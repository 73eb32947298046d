"""Topologies of any graph, from its edges, and of any mixing matrix."""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Sequence

import numpy as np
from numpy import typing as npt

from jax_dsgd._internal import checks
from jax_dsgd.topologies import _coloring, _mixing
from jax_dsgd.topologies._topology import Round, Topology


def from_edges(
  n: int, edges: Iterable[Sequence[int]], *, name: str = 'from_edges'
) -> Topology:
  """Returns any connected undirected graph, with Metropolis weights.

      W[i, j] = 1 / (1 + max(degree_i, degree_j)) for every edge;   W[i, i] = 1 - sum_j W[i, j]

  Each worker sends as many messages as it has neighbors. They take at most one
  permutation more than the largest degree.

  Args:
    n: the number of workers.
    edges: pairs of different workers. An edge that is repeated or reversed
      counts once.
    name: shown in errors and reports.

  Raises:
    ValueError: an edge is not a pair of different workers, or the graph is not
      connected.

  >>> from_edges(4, [(0, 1), (1, 2), (2, 3)]).rounds[0].destinations.tolist()
  [[1, 0, 3, 2], [0, 2, 1, 3]]

  Reference: Xiao, Boyd and Lall, "A scheme for robust distributed sensor fusion
    based on average consensus", 2005; Misra and Gries, "A constructive proof of
    Vizing's theorem", 1992.
  """
  n = checks.integer(f'{name}: n', n)
  pairs = [sorted(_check_edge(name, n, edge)) for edge in edges]
  ends = np.unique(np.array(pairs, int).reshape(-1, 2), axis=0)

  linked = np.zeros((n, n), bool)
  linked[ends[:, 0], ends[:, 1]] = True
  unreachable = _mixing.unreachable(linked)
  if unreachable.size:
    raise ValueError(
      f'{name}: the graph must be connected, got no path from worker 0 to workers '
      f'{reprlib.repr(unreachable.tolist())}'
    )

  partners = _coloring.edge_colors(n, ends)  # [colors, n]
  degrees = np.bincount(ends.ravel(), minlength=n)
  weights = (partners != np.arange(n)) / (
    1 + np.maximum(degrees, degrees[partners])
  )
  round_ = Round(
    self_weights=1 - weights.sum(axis=0), destinations=partners, weights=weights
  )
  return Topology(name, (round_,))


def from_arrows(
  n: int, arrows: Iterable[Sequence[int]], *, name: str = 'from_arrows'
) -> Topology:
  """Returns any strongly connected directed graph, for push-sum.

      W[j, i] = 1 / (1 + out-degree_i) for j = i and every edge (i, j)

  Each worker sends its value out in equal shares and keeps one, so W is
  column-stochastic, but rarely row-stochastic. The sum over workers is
  preserved. So x / w converges to the mean, if w starts at 1 and is mixed like
  x.

  Each worker sends as many messages as its out-degree. They take max(in-degree,
  out-degree) permutations. Edges that only complete a permutation have weight
  0.

  Args:
    n: the number of workers.
    arrows: the directed edges, pairs (sender, receiver) of different workers. A
      repeated edge counts once.
    name: shown in errors and reports.

  Raises:
    ValueError: an edge is not a pair of different workers, or the graph is not
      strongly connected.

  >>> from_arrows(3, [(0, 1), (1, 2), (2, 0), (0, 2)]).matrix().round(2).tolist()
  [[0.33, 0.0, 0.5], [0.33, 0.5, 0.0], [0.33, 0.5, 0.5]]

  Reference: Kempe, Dobra and Gehrke, "Gossip-based computation of aggregate
    information", 2003; Assran et al., "Stochastic gradient push for distributed
    deep learning", arXiv 1811.10792.
  """
  n = checks.integer(f'{name}: n', n)
  shares = np.eye(n)
  for edge in arrows:
    sender, receiver = _check_edge(name, n, edge)
    shares[receiver, sender] = 1
  topology = Topology(name, (_round_of_matrix(shares / shares.sum(axis=0)),))
  topology.require_mixing()
  return topology


def from_matrix(
  matrix: npt.ArrayLike, *, name: str = 'from_matrix'
) -> Topology:
  """Returns the topology of any row- or column-stochastic matrix that mixes.

  A stack of matrices gives a time-varying topology, whose step t uses
  `matrix[t % rounds]`. Single rounds need not mix, but their cycle must.

  Each worker sends one message for each nonzero entry in its column, except the
  diagonal. The number of permutations is the largest number of such entries in
  a row or column.

  Args:
    matrix: [n, n] or [rounds, n, n]; `matrix[..., i, j]` is the weight of j's
      value at worker i. Entries and sums may be wrong by 1e-6, and entries below
      1e-9 count as 0. The rows, the columns or both of the result sum to 1 up to
      rounding, as in the matrix.
    name: shown in errors and reports.

  Raises:
    ValueError: a matrix is not square, an entry is negative, neither all rows
      nor all columns of all rounds sum to 1, or the repeated rounds never mix.

  >>> from_matrix([[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]]).rounds[0].destinations.tolist()
  [[2, 0, 1]]
  >>> left = [[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0, 1]]
  >>> right = [[1, 0, 0], [0, 0.5, 0.5], [0, 0.5, 0.5]]
  >>> from_matrix([left, right])
  Topology('from_matrix', size=3, period=2)

  Reference: Koenig, "Graphok es matrixok", 1931, for the number of
    permutations.
  """
  weights = np.asarray(matrix, np.float64)
  if (
    weights.ndim not in (2, 3)
    or weights.shape[-2] != weights.shape[-1]
    or not weights.size
  ):
    raise ValueError(
      f'{name}: the matrix, or each one of a stack, must be square, got shape {weights.shape}'
    )
  if weights.ndim == 2:
    matrices = [_stochastic(name, weights)]
  else:
    matrices = [
      _stochastic(f'{name}: round {t}', W) for t, W in enumerate(weights)
    ]
  topology = Topology(name, tuple(map(_round_of_matrix, matrices)))
  topology.require_mixing()
  return topology


def _stochastic(where: str, weights: np.ndarray) -> np.ndarray:
  """Checks a mixing matrix, and returns it without rounding errors."""
  checks.entries(f'{where}: entry', weights, ~(weights >= -1e-6), 'be >= 0')
  row_sums = weights.sum(axis=1)
  wrong_rows = ~(np.abs(row_sums - 1) <= 1e-6)
  wrong_columns = ~(np.abs(weights.sum(axis=0) - 1) <= 1e-6)
  if wrong_rows.any() and wrong_columns.any():
    checks.entries(
      f'{where}: row', row_sums, wrong_rows, 'sum to 1, or else every column'
    )

  # Remove rounding errors, so that mixing preserves values or their sum.
  weights = np.where(weights > 1e-9, weights, 0.0)
  if wrong_columns.any():
    weights /= weights.sum(axis=1, keepdims=True)
  elif wrong_rows.any():
    weights /= weights.sum(axis=0)
  else:
    weights = _make_doubly_stochastic(weights)
  return weights


def _check_edge(name: str, n: int, edge: Sequence[int]) -> list[int]:
  """Returns the two ends of an edge."""
  where = f'{name}: each end of edge {edge!r}'
  ends = [checks.integer(where, end, at_least=0, at_most=n - 1) for end in edge]
  if len(ends) != 2 or ends[0] == ends[1]:
    raise ValueError(
      f'{name}: an edge must be a pair of different workers, got {edge!r}'
    )
  return ends


def _round_of_matrix(matrix: np.ndarray) -> Round:
  """Returns the round with this mixing matrix, in as few permutations as possible."""
  n = len(matrix)
  workers = np.arange(n)
  receivers, senders = np.nonzero(matrix * (1 - np.eye(n)))
  edges = np.stack([senders, receivers], axis=1)
  destinations = _coloring.cover_by_permutations(n, edges)
  sources = np.argsort(destinations, axis=1)  # the inverse permutations
  weights = np.where(sources == workers, 0.0, matrix[workers, sources])

  # An edge that completes a permutation may repeat another one: only the first
  # has the weight.
  seen = np.zeros((n, n), bool)
  for permutation, senders in enumerate(sources):
    weights[permutation, seen[workers, senders]] = 0
    seen[workers, senders] = True
  return Round(
    self_weights=matrix.diagonal(), destinations=destinations, weights=weights
  )


def _make_doubly_stochastic(matrix: np.ndarray) -> np.ndarray:
  """Scales rows and columns whose sums are almost 1 until they are 1 up to rounding.

  These are Newton's steps for the factors 1 + u_i + v_j. Two are enough where
  sums are wrong by 1e-6.
  """
  for _ in range(3):
    rows = matrix.sum(axis=1)
    columns = matrix.sum(axis=0)
    if max(np.abs(rows - 1).max(), np.abs(columns - 1).max()) < 1e-13:
      break
    # Eliminate u, solve for v, and insert it.
    system = np.diag(columns) - matrix.T @ (matrix / rows[:, None])
    v = np.linalg.lstsq(system, 1 - columns - matrix.T @ ((1 - rows) / rows))[0]
    u = (1 - rows - matrix @ v) / rows
    matrix = matrix * np.maximum(1 + u[:, None] + v, 0)
  return matrix
