"""The cheapest choice of one option per node, if neighbors have costs together."""

from __future__ import annotations

import numpy as np

# The cost of each pair of options, [options of i, options of j], by (i, j)
Edges = dict[tuple[int, int], np.ndarray]


def choose(
  costs: list[np.ndarray],
  edges: Edges,
  *,
  starts: list[np.ndarray],
  restarts: int = 100,
) -> np.ndarray:
  """Chooses one option per node, at the least total cost.

  Dynamic programming removes nodes with at most two neighbors, one by one. It
  is exact. It removes all nodes of a chain, and of a network whose branches
  join again, such as one with residual connections. Coordinate descent chooses
  for the nodes that remain.

  Args:
    costs: of each node, the cost of its options.
    edges: the costs of pairs of options.
    starts: choices from which coordinate descent starts, besides random ones.
    restarts: how many random ones.

  Returns:
    The option of each node.
  """
  costs = [cost.copy() for cost in costs]
  neighbors = _neighbors(len(costs), edges)
  removed = []
  waiting = [i for i in range(len(costs)) if len(neighbors[i]) <= 2]
  while waiting:
    node = waiting.pop()
    if node not in neighbors or len(neighbors[node]) > 2:
      continue
    links = neighbors.pop(node)
    # The best option of this node, for each pair of options of its neighbors.
    total = costs[node]
    for axis, link in enumerate(links.values()):
      total = total[..., None] + link.reshape(
        link.shape[0], *[1] * axis, link.shape[1]
      )
    removed.append((node, list(links), total.argmin(axis=0)))
    _join(costs, neighbors, node, list(links), total.min(axis=0))
    waiting += [other for other in links if len(neighbors[other]) <= 2]

  choice = np.zeros(len(costs), int)
  if neighbors:
    choice = descend(costs, neighbors, starts=starts, restarts=restarts)
  for node, others, best in reversed(removed):
    choice[node] = best[tuple(choice[others])]
  return choice


def _neighbors(n: int, edges: Edges) -> dict[int, dict[int, np.ndarray]]:
  """Returns the edges of each node, by neighbor; its own options come first."""
  neighbors: dict[int, dict[int, np.ndarray]] = {i: {} for i in range(n)}
  for (i, j), cost in edges.items():
    neighbors[i][j] = neighbors[i].get(j, 0) + cost
    neighbors[j][i] = neighbors[j].get(i, 0) + cost.T
  return neighbors


def _join(
  costs: list[np.ndarray],
  neighbors: dict[int, dict[int, np.ndarray]],
  node: int,
  others: list[int],
  least: np.ndarray,
) -> None:
  """Adds the least cost of a removed node to its neighbors, or to their edge."""
  for other in others:
    del neighbors[other][node]
  if len(others) == 1:
    costs[others[0]] += least
  elif len(others) == 2:
    i, j = others
    neighbors[i][j] = neighbors[i].get(j, 0) + least
    neighbors[j][i] = neighbors[j].get(i, 0) + least.T


def descend(
  costs: list[np.ndarray],
  neighbors: dict[int, dict[int, np.ndarray]],
  *,
  starts: list[np.ndarray],
  restarts: int,
  seed: int = 0,
) -> np.ndarray:
  """Chooses by coordinate descent: in random order, each node takes its best option.

  It stops when a sweep over all nodes changes nothing, and starts again.
  """
  generator = np.random.default_rng(seed)
  nodes = np.array(list(neighbors))
  sizes = np.array([len(cost) for cost in costs])
  starts = [
    *starts,
    *(generator.integers(0, sizes) for _ in range(restarts)),
  ]
  best = starts[0]
  best_cost = np.inf
  for start in starts:
    choice = start.copy()
    changed = True
    while changed:
      changed = False
      for node in generator.permutation(nodes):
        total = costs[node] + sum(
          link[:, choice[other]] for other, link in neighbors[node].items()
        )
        option = total.argmin()
        if total[option] < total[choice[node]] * (1 - 1e-12):
          choice[node] = option
          changed = True
    cost = sum(costs[i][choice[i]] for i in nodes) + sum(
      link[choice[i], choice[j]] / 2
      for i in nodes
      for j, link in neighbors[i].items()
    )
    if cost < best_cost:
      best = choice
      best_cost = cost
  return best
