"""The graph that reaches consensus in the fewest seconds, for links of known speed."""

from __future__ import annotations

import itertools
import reprlib
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy import typing as npt
from scipy.sparse import csgraph

from jax_dsgd import topologies
from jax_dsgd._internal import checks
from jax_dsgd.planning._model.formulas import consensus_seconds, gossip_seconds

_BATCH = 64  # graphs whose cost is computed together in the search
# Restarts in a row without improvement after which the search ends
_PATIENCE = 30

Edge = tuple[int, int]


class TopologyPlan(NamedTuple):
  """A topology and its expected cost.

  Attributes:
    topology: an undirected graph with Metropolis weights.
    round_seconds: seconds of one round, for the worker whose messages take
      longest.
    seconds: seconds until the distance to the mean has shrunk by the factor e.
  """

  topology: topologies.Topology
  round_seconds: float
  seconds: float


def plan_topology(
  links: npt.ArrayLike, *, seed: int, tries: int = 30_000
) -> TopologyPlan:
  """Plans the graph that needs the fewest seconds until disagreement shrinks by the factor e.

      seconds = max_i sum_{j in neighbors(i)} links[i, j] * max(1, 1 / -log(1 - gap))

  The first factor is a round, in which each worker sends its messages one after
  another. The second is the number of rounds, from the spectral gap of the
  Metropolis weights.

  A local search adds, removes and swaps edges. It starts from the minimum
  spanning tree and from the best of these graphs: rings, tori, stars,
  hypercubes, exponential and complete graphs, both in the given order of
  workers and along a short tour of the links; and graphs of the shortest links
  whose rounds stay below a bound. It is a heuristic. For up to 5 workers it
  almost always finds the optimum.

  Args:
    links: [n, n] seconds that a message from i to j takes; inf where there is
      no link. An edge needs both directions. The diagonal is ignored.
    seed: the seed of the search.
    tries: how many graphs the search may evaluate.

  Raises:
    ValueError: links are not square, are negative or NaN, or do not connect all
      workers.

  >>> near, far = 1.0, 100.0
  >>> links = np.full((4, 4), near)
  >>> links[0, 1] = links[1, 0] = far
  >>> plan = plan_topology(links, seed=0)
  >>> plan.round_seconds, plan.topology.message_counts.tolist()
  (2.0, [[2, 2, 2, 2]])
  """
  links = _check_links(links)
  generator = np.random.default_rng(
    checks.integer('plan_topology: seed', seed, at_least=0)
  )
  tries = checks.integer('plan_topology: tries', tries)
  n = len(links)
  usable = np.isfinite(links + links.T) & ~np.eye(n, dtype=bool)
  _, components = csgraph.connected_components(usable, directed=False)
  if components.any():
    unreachable = reprlib.repr(np.flatnonzero(components).tolist())
    raise ValueError(
      f'plan_topology: links must connect all workers, got no path from worker 0 to {unreachable}'
    )
  costs = np.where(usable, links, 0.0)

  # Graphs are adjacency matrices, [n, n] bool.
  tree = _spanning_tree(links, usable)
  candidates = [tree]
  candidates += [
    graph & usable for graph in _named_graphs(n, _short_tour(links))
  ]
  candidates += _short_graphs(tree, usable, costs)
  start = min(
    candidates, key=lambda graph: consensus_seconds(graph[None], costs)[0]
  )
  best = _search_with_restarts([start, tree], usable, costs, generator, tries)

  edges = np.argwhere(np.triu(best)).tolist()
  return TopologyPlan(
    topology=topologies.from_edges(n, edges, name='planned'),
    round_seconds=float(gossip_seconds(best[None], costs)[0]),
    seconds=float(consensus_seconds(best[None], costs)[0]),
  )


def _check_links(links: npt.ArrayLike) -> np.ndarray:
  """Returns the links as an array with a diagonal of 0."""
  links = np.array(links, np.float64)
  if links.ndim != 2 or links.shape[0] != links.shape[1] or not links.size:
    raise ValueError(
      f'plan_topology: links must be square, got shape {links.shape}'
    )
  np.fill_diagonal(links, 0)
  checks.entries(
    'plan_topology: links', links, ~(links >= 0), 'be seconds >= 0, or inf'
  )
  return links


def _spanning_tree(links: np.ndarray, usable: np.ndarray) -> np.ndarray:
  """Returns the minimum spanning tree, by the slower direction of each link."""
  # SciPy reads 0 as a missing edge.
  weights = np.where(usable, np.maximum(links, links.T) + 1e-300, 0)
  tree = csgraph.minimum_spanning_tree(weights).toarray() > 0
  return tree | tree.T


def _short_tour(links: np.ndarray) -> np.ndarray:
  """Returns the workers in the order of a short tour, always to the nearest."""
  both_ways = np.maximum(links, links.T)

  def tour_from(start: int) -> tuple[float, list[int]]:
    order = [start]
    remaining = set(range(len(links))) - {start}
    length = 0.0
    while remaining:
      last = order[-1]
      nearest = min(
        remaining, key=lambda worker: (both_ways[last, worker], worker)
      )
      length += both_ways[last, nearest]
      order.append(nearest)
      remaining.remove(nearest)
    return length + both_ways[order[-1], start], order

  # From the best start.
  _, order = min(tour_from(start) for start in range(len(links)))
  return np.array(order)


def _named_graphs(n: int, tour: np.ndarray) -> Iterator[np.ndarray]:
  """Yields named graphs, with the workers in the given order and along the tour."""
  i, j = np.indices((n, n))
  distance = np.minimum((i - j) % n, (j - i) % n)
  powers = [2**t for t in range((n - 1).bit_length())]
  ring = distance == 1
  complete = distance > 0
  exponential = np.isin(distance, powers)
  graphs = [ring, complete, exponential]
  if n & (n - 1) == 0:
    hypercube = np.isin(i ^ j, powers)
    graphs.append(hypercube)
  for rows in range(2, n // 2 + 1):
    if n % rows == 0:
      graphs.append(topologies.torus(rows, n // rows).matrix() > 0)

  for graph, order in itertools.product(graphs, (np.arange(n), tour)):
    placed = np.zeros((n, n), bool)
    placed[np.ix_(order, order)] = graph & (i != j)
    yield placed
  for hub in range(n):
    star = (i == hub) | (j == hub)
    yield star & (i != j)


def _short_graphs(
  tree: np.ndarray, usable: np.ndarray, costs: np.ndarray
) -> Iterator[np.ndarray]:
  """Yields graphs of short links: the tree, and all links that keep a round below a bound."""
  pairs = np.argwhere(np.triu(usable & ~tree))
  lengths = np.maximum(costs, costs.T)[pairs[:, 0], pairs[:, 1]]
  pairs = pairs[np.argsort(lengths, kind='stable')]
  # Add links in the order of their length, for 32 bounds.
  shortest, longest = gossip_seconds(np.stack([tree, usable]), costs)
  for bound in np.linspace(shortest, longest, 32):
    graph = tree.copy()
    loads = (tree * costs).sum(axis=1)  # seconds in which each worker sends
    for i, j in pairs.tolist():
      if max(loads[i] + costs[i, j], loads[j] + costs[j, i]) <= bound:
        loads[i] += costs[i, j]
        loads[j] += costs[j, i]
        graph[[i, j], [j, i]] = True
    yield graph


def _search_with_restarts(
  starts: list[np.ndarray],
  usable: np.ndarray,
  costs: np.ndarray,
  generator: np.random.Generator,
  tries: int,
) -> np.ndarray:
  """Searches from each start, and then from random changes of the best graph so far."""
  pairs = np.argwhere(np.triu(usable))
  best = starts[0]
  best_seconds = np.inf
  failures = 0
  remaining = tries
  unused_starts = list(starts)
  while remaining > 0 and failures < _PATIENCE and len(pairs):
    if unused_starts:
      start = unused_starts.pop(0)
      budget = tries // 3
    else:
      # Toggle 2 to 4 random edges.
      shuffled = generator.permutation(pairs)
      start = _toggle(best, shuffled[: generator.integers(2, 5)].tolist())
      budget = remaining
    graph, used = _search(start, pairs, costs, generator, budget)
    remaining -= used

    seconds = consensus_seconds(graph[None], costs)[0]
    failures += 1
    if seconds < best_seconds * (1 - 1e-12):
      best = graph
      best_seconds = seconds
      failures = 0
  return best


def _search(
  graph: np.ndarray,
  pairs: np.ndarray,
  costs: np.ndarray,
  generator: np.random.Generator,
  tries: int,
) -> tuple[np.ndarray, int]:
  """Adds, removes and swaps edges while that saves seconds.

  Returns:
    The best graph, and how many graphs were evaluated.
  """
  seconds = consensus_seconds(graph[None], costs)[0]
  used = 0
  changes = _changes(graph, pairs, generator)
  while used < tries:
    batch = list(itertools.islice(changes, _BATCH))
    if not batch:
      break
    used += len(batch)
    graphs = np.stack([_toggle(graph, edges) for edges in batch])

    # If one round alone takes too long, the number of rounds does not matter.
    graphs = graphs[gossip_seconds(graphs, costs) < seconds]
    if not len(graphs):
      continue
    results = consensus_seconds(graphs, costs)
    if results.min() < seconds * (1 - 1e-12):
      graph = graphs[results.argmin()]
      seconds = results.min()
      changes = _changes(graph, pairs, generator)
  return graph, used


def _changes(
  graph: np.ndarray, pairs: np.ndarray, generator: np.random.Generator
) -> Iterator[list[Edge]]:
  """Yields edges to toggle: each alone in random order, then swaps of one edge for another."""
  edges = [(i, j) for i, j in generator.permutation(pairs).tolist()]
  for edge in edges:
    yield [edge]
  inside = [edge for edge in edges if graph[edge]]
  outside = [edge for edge in edges if not graph[edge]]
  # Successive swaps differ in both edges, so a search that ends early has tried
  # all edges.
  for turn in range(len(outside)):
    for place, edge in enumerate(inside):
      yield [edge, outside[(place + turn) % len(outside)]]


def _toggle(graph: np.ndarray, edges: list[Edge]) -> np.ndarray:
  """Returns the graph with these edges added or removed."""
  changed = graph.copy()
  for i, j in edges:
    changed[[i, j], [j, i]] ^= True
  return changed
