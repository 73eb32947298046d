"""Planned graphs against all connected graphs, known optima, and what is refused."""

import itertools

import networkx as nx
import numpy as np
import pytest

from jax_dsgd import planning, topologies


def seconds(n, edges, links):
  """The cost of a graph by its definition; inf if it is not connected."""
  graph = nx.Graph(edges)
  if len(graph) < n or not nx.is_connected(graph):
    return np.inf
  matrix = np.eye(n)
  for i, j in edges:
    weight = 1 / (1 + max(graph.degree[i], graph.degree[j]))
    matrix[[i, j, i, j], [j, i, i, j]] += np.array([1, 1, -1, -1]) * weight
  sigma = np.linalg.norm(matrix - 1 / n, 2)
  rounds = 1 if sigma < 1e-12 else max(1, 1 / -np.log(sigma))
  return rounds * max(sum(links[i, j] for j in graph[i]) for i in range(n))


def optimum(links):
  n = len(links)
  pairs = [
    e
    for e in itertools.combinations(range(n), 2)
    if np.isfinite(links[e] + links[e[::-1]])
  ]
  graphs = itertools.chain(
    *(itertools.combinations(pairs, m) for m in range(n - 1, 11))
  )
  return min(seconds(n, edges, links) for edges in graphs)


def random_links(n, seed):
  generator = np.random.default_rng(seed)
  links = generator.lognormal(0, 1.5, (n, n))
  if seed % 3 == 0:  # two racks
    racks = np.arange(n) % 2
    links = np.where(racks[:, None] == racks, 0.1, 1.0) * links
  if seed % 4 == 0:
    links = (links + links.T) / 2
  if seed % 5 == 0 and n > 2:
    links[0, 1] = np.inf
  return links


def edges_of(topology):
  return [
    (i, j) for i, j in np.argwhere(topology.matrix() > 0).tolist() if i < j
  ]


@pytest.mark.slow
def test_plans_are_as_good_as_the_best_of_all_graphs():
  missed = []
  cases = [
    (n, seed)
    for n, count in ((2, 2), (3, 8), (4, 24), (5, 8))
    for seed in range(count)
  ]
  for n, seed in cases:
    links = random_links(n, seed)
    plan = planning.plan_topology(links, seed=0)
    best = optimum(links)
    assert plan.seconds == pytest.approx(
      seconds(n, edges_of(plan.topology), links)
    )
    assert best * (1 - 1e-9) <= plan.seconds <= 1.2 * best
    missed += [(n, seed)] if plan.seconds > best * (1 + 1e-9) else []
  assert len(missed) <= 2, missed


def test_known_optima():
  """Where links are alike, one exact round of all with all; where one is slow, all but that one."""
  plan = planning.plan_topology(np.ones((6, 6)), seed=0)
  assert plan.seconds <= 5 and plan.topology.name == 'planned'
  alone = planning.plan_topology([[7.0]], seed=0)
  assert (alone.round_seconds, alone.seconds, alone.topology.size) == (0, 0, 1)
  pair = planning.plan_topology([[0, 2], [3, 0]], seed=0)
  assert (pair.round_seconds, pair.seconds) == (3, 3)


def test_a_plan_is_better_than_the_families():
  """16 workers in a random place of a plane, a second for each unit of distance."""
  places = np.random.default_rng(0).random((16, 2))
  links = np.linalg.norm(places[:, None] - places, axis=2) ** 2
  plan = planning.plan_topology(links, seed=0, tries=2000)
  families = [
    topologies.ring(16),
    topologies.torus(4, 4),
    topologies.hypercube(16),
  ]
  families += [topologies.complete(16), topologies.star(16)]
  best = min(seconds(16, edges_of(topology), links) for topology in families)
  assert plan.seconds < 0.9 * best
  again = planning.plan_topology(links, seed=0, tries=2000)
  np.testing.assert_array_equal(again.topology.matrix(), plan.topology.matrix())


def test_links_that_are_not_there_are_not_used():
  links = np.full((5, 5), np.inf)
  for i in range(4):
    links[i, i + 1] = links[i + 1, i] = 1 + i
  links[0, 4] = 0.001  # one way only
  plan = planning.plan_topology(links, seed=0)
  assert edges_of(plan.topology) == [(0, 1), (1, 2), (2, 3), (3, 4)]
  assert plan.round_seconds == 7


@pytest.mark.parametrize(
  ('links', 'message'),
  [
    (np.ones((2, 3)), r'links must be square, got shape \(2, 3\)'),
    (np.ones((0, 0)), r'links must be square, got shape \(0, 0\)'),
    (
      [[0, -1], [1, 0]],
      r'links\[0, 1\] must be seconds >= 0, or inf, got -1.0',
    ),
    (
      [[0, 1], [np.nan, 0]],
      r'links\[1, 0\] must be seconds >= 0, or inf, got nan',
    ),
    (
      [[0, 1], [np.inf, 0]],
      r'links must connect all workers, got no path from worker 0 to \[1\]',
    ),
  ],
)
def test_bad_links_are_refused(links, message):
  with pytest.raises(ValueError, match=f'^plan_topology: {message}'):
    planning.plan_topology(links, seed=0)


@pytest.mark.parametrize(('field', 'value'), [('seed', -1), ('tries', 0)])
def test_bad_numbers_are_refused(field, value):
  with pytest.raises(
    ValueError, match=f'^plan_topology: {field} must be an integer >= .*{value}'
  ):
    planning.plan_topology(np.ones((2, 2)), **{'seed': 0, field: value})
