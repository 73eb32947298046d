"""Topologies: which workers exchange values in round t, and with which weights.

In each round worker i replaces its value by a weighted sum, `x_i <- sum_j W[i,
j] x_j`. W is the mixing matrix of the round. A topology stores W as
permutations, which is how devices send, and repeats its rounds.

* Fixed graphs: `ring`, `torus`, `hypercube`, `star`, `complete`,
  `random_regular`; with directed edges `directed_ring` and `exponential`.
* One neighbor per round: `one_peer_exponential`, `one_peer_hypercube`,
  `random_pairs`.
* Groups that average: `random_groups`, `butterfly_groups`, `inter_intra`.
* From other topologies: `concatenate`, `then_mean_every`.
* From your own edges or weights: `from_edges`, `from_arrows` (directed),
  `from_matrix`; or a `Topology` of `Round`s.

`Topology.spectral_gap` and `expected_consensus_rate` say how fast workers
agree.

W is doubly stochastic: its rows and columns sum to 1, so mixing preserves the
mean over workers. Only `from_arrows` and `from_matrix` may return other
topologies. Fixed undirected graphs have a symmetric W. All sizes are integers
>= 1, and constructors raise a ValueError for anything else.
"""

from jax_dsgd.topologies._edges_and_matrices import (
  from_arrows,
  from_edges,
  from_matrix,
)
from jax_dsgd.topologies._graphs import (
  complete,
  directed_ring,
  exponential,
  hypercube,
  random_regular,
  ring,
  star,
  torus,
)
from jax_dsgd.topologies._rates import expected_consensus_rate
from jax_dsgd.topologies._schedules import (
  butterfly_groups,
  concatenate,
  inter_intra,
  one_peer_exponential,
  one_peer_hypercube,
  random_groups,
  random_pairs,
  then_mean_every,
)
from jax_dsgd.topologies._topology import Round, Topology, require_topology

__all__ = (
  'Round',
  'Topology',
  'butterfly_groups',
  'complete',
  'concatenate',
  'directed_ring',
  'expected_consensus_rate',
  'exponential',
  'from_arrows',
  'from_edges',
  'from_matrix',
  'hypercube',
  'inter_intra',
  'one_peer_exponential',
  'one_peer_hypercube',
  'random_groups',
  'random_pairs',
  'random_regular',
  'require_topology',
  'ring',
  'star',
  'then_mean_every',
  'torus',
)
