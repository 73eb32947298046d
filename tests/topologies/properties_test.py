"""Messages compute the mixing matrix, on generated graphs."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from jax_dsgd import topologies
from tests.topologies import references


@st.composite
def connected_graphs(draw):
  n = draw(st.integers(2, 12))
  tree = [(i, draw(st.integers(0, i - 1))) for i in range(1, n)]
  edge = st.lists(st.integers(0, n - 1), min_size=2, max_size=2, unique=True)
  return n, tree + draw(st.lists(edge, max_size=30))


@given(connected_graphs())
def test_any_graph_has_metropolis_weights_in_few_permutations(graph):
  topology = topologies.from_edges(*graph)
  expected = references.metropolis(*graph)
  np.testing.assert_allclose(references.product(topology), expected, atol=1e-12)
  degrees = (expected > 0).sum(1) - 1
  assert topology.message_counts[0].tolist() == degrees.tolist()
  assert len(topology.rounds[0].destinations) <= degrees.max() + 1


@given(st.integers(2, 12), st.integers(0, 5), st.integers(0, 2**32))
def test_any_matrix_is_sent_in_full_permutations(n, terms, seed):
  matrix = references.random_doubly_stochastic(n, terms, seed)
  topology = topologies.from_matrix(matrix)
  np.testing.assert_allclose(references.product(topology), matrix, atol=1e-8)
  assert (np.sort(topology.rounds[0].destinations) == np.arange(n)).all()
