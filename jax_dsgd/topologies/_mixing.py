"""Whether repeated rounds lead to consensus: decided on graphs, without numerical tolerances."""

from __future__ import annotations

import functools
import operator
import reprlib
from collections.abc import Sequence

import numpy as np
from scipy import sparse
from scipy.sparse import csgraph


def require_paths(name: str, matrices: Sequence[sparse.csr_array]) -> None:
  """Refuses rounds whose messages do not lead from every worker to every other."""
  labels = _strong_components(functools.reduce(operator.add, matrices))
  if labels.max() > 0:
    raise ValueError(
      f'{name}: messages must lead from every worker to every other, not only inside the parts '
      f'{_show_parts(labels)}'
    )


def require_ergodic(
  name: str, matrices: Sequence[sparse.csr_array], *, by_sender: bool
) -> None:
  """Refuses rounds whose product over one period has powers that never reach consensus.

  Consensus needs exactly one set of workers that receives nothing from outside,
  and no period inside it: the lengths of its cycles have the greatest common
  divisor 1.

  Args:
    name: the topology's name.
    matrices: the mixing matrices of one period.
    by_sender: whether the matrices are column-stochastic, and so must be
      transposed.
  """
  # Find where the product of the period is not 0.
  patterns = [(matrix.toarray() > 0).astype(np.float32) for matrix in matrices]
  product = patterns[0]
  for pattern in patterns[1:]:
    product = (pattern @ product > 0).astype(np.float32)
  if by_sender:
    product = product.T
  receivers, senders = np.nonzero(product)

  # Find the sets of workers that receive nothing from outside.
  labels = _strong_components(product)
  from_outside = labels[receivers] != labels[senders]
  closed = np.setdiff1d(labels, labels[receivers[from_outside]])
  if closed.size > 1:
    parts = _show_parts(np.where(np.isin(labels, closed), labels, -1))
    raise ValueError(
      f'{name}: the rounds of one period together must mix, not only inside the parts {parts}'
    )

  # Find the period of that set, from the distances to one of its workers.
  root = np.argmax(labels == closed[0])
  distances = csgraph.dijkstra(product, indices=root, unweighted=True)
  distances = np.nan_to_num(distances, posinf=0).astype(int)
  inside = labels[receivers] == closed[0]
  period = np.gcd.reduce(
    distances[receivers[inside]] + 1 - distances[senders[inside]]
  )
  if period != 1:
    parts = _show_parts(np.where(labels == closed[0], distances % period, -1))
    raise ValueError(
      f'{name}: the rounds must mix, not move values around among the parts {parts}'
    )


def unreachable(linked: np.ndarray) -> np.ndarray:
  """Returns the workers that an undirected graph [n, n] does not connect to worker 0."""
  _, labels = csgraph.connected_components(linked, directed=False)
  return np.flatnonzero(labels != labels[0])


def _strong_components(graph: sparse.csr_array | np.ndarray) -> np.ndarray:
  """Returns the strongly connected component of each worker, [n] int."""
  _, labels = csgraph.connected_components(
    graph, directed=True, connection='strong'
  )
  return labels


def _show_parts(labels: np.ndarray) -> str:
  """Lists the workers of each label >= 0."""
  parts = [
    np.flatnonzero(labels == label).tolist()
    for label in np.unique(labels[labels >= 0])
  ]
  return reprlib.repr(sorted(parts))
