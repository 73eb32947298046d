"""The cheapest choice of one option per node, if neighbors have costs together."""

from __future__ import annotations

import heapq
import math

import numpy as np

# The cost of each pair of options, [options of i, options of j], by (i, j)
Edges = dict[tuple[int, int], np.ndarray]
# Costs by the sorted nodes that they depend on, with one axis per node
_Tables = dict[tuple[int, ...], np.ndarray]


def choose(
  costs: list[np.ndarray],
  edges: Edges,
  *,
  start: np.ndarray,
  most_entries: int = 2_000_000,
) -> np.ndarray:
  """Chooses one option per node, at the least total cost.

  Dynamic programming eliminates one node after another, and tabulates its best
  option for all options of its neighbors. That is exact. If a table would be too
  large, the node with the most neighbors keeps its option of the start instead. So
  the result never costs more than the start.

  Args:
    costs: of each node, the cost of its options.
    edges: the costs of pairs of options.
    start: a known choice.
    most_entries: the size of the largest table.

  Returns:
    The option of each node.
  """
  sizes = [len(cost) for cost in costs]
  order = _order(sizes, edges, most_entries)
  tables = [((i,), cost) for i, cost in enumerate(costs)] + [
    ((i, j), cost) if i < j else ((j, i), cost.T)
    for (i, j), cost in edges.items()
  ]
  return _eliminate(tables, sizes, order, start)


def total(costs: list[np.ndarray], edges: Edges, choice: np.ndarray) -> float:
  """Returns the cost of one option per node."""
  return float(
    sum(cost[i] for cost, i in zip(costs, choice, strict=True))
    + sum(cost[choice[i], choice[j]] for (i, j), cost in edges.items())
  )


def _order(sizes: list[int], edges: Edges, most_entries: int) -> list[int]:
  """Returns the nodes to eliminate, those with few neighbors first."""
  neighbors: dict[int, set[int]] = {i: set() for i in range(len(sizes))}
  for i, j in edges:
    if sizes[i] > 1 and sizes[j] > 1:
      neighbors[i].add(j)
      neighbors[j].add(i)

  order = []
  waiting = [(len(others), i) for i, others in neighbors.items()]
  heapq.heapify(waiting)
  while waiting:
    degree, node = heapq.heappop(waiting)
    if node not in neighbors or degree != len(neighbors[node]):
      continue
    members = {node} | neighbors[node]
    fits = not degree or math.prod(sizes[i] for i in members) <= most_entries
    if fits:
      order.append(node)
    else:
      node = max(members, key=lambda i: len(neighbors[i]))
    others = neighbors.pop(node)
    for other in others:
      neighbors[other].discard(node)
      if fits:
        neighbors[other] |= others - {other}
    for other in (others | members) - {node}:
      heapq.heappush(waiting, (len(neighbors[other]), other))
  return [i for i in order if sizes[i] > 1]


def _eliminate(
  tables: list[tuple[tuple[int, ...], np.ndarray]],
  sizes: list[int],
  order: list[int],
  start: np.ndarray,
) -> np.ndarray:
  """Returns the best options of the nodes in `order`; the others keep those of `start`."""
  rank = {node: i for i, node in enumerate(order)}
  buckets: dict[int, _Tables] = {node: {} for node in order}

  def add(nodes, table):
    """Gives a table to the first of its nodes that is eliminated."""
    if nodes:
      bucket = buckets[min(nodes, key=rank.__getitem__)]
      bucket[nodes] = bucket.get(nodes, 0) + table

  for nodes, table in tables:
    index = tuple(slice(None) if i in rank else start[i] for i in nodes)
    add(tuple(i for i in nodes if i in rank), table[index])

  best = []
  for node in order:
    bucket = buckets.pop(node)
    members = sorted({i for nodes in bucket for i in nodes})
    joint = np.zeros([sizes[i] for i in members])
    for nodes, table in bucket.items():
      joint += table.reshape([sizes[i] if i in nodes else 1 for i in members])
    axis = members.index(node)
    members.remove(node)
    best.append((node, members, joint.argmin(axis)))
    add(tuple(members), joint.min(axis))

  choice = start.copy()
  for node, others, options in reversed(best):
    choice[node] = options[tuple(choice[others])]
  return choice
