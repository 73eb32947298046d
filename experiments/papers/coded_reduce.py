"""CodedReduce against gradient coding and a ring all-reduce, on 20 simulated workers.

The tree has four children per parent, and tolerates one of them (arXiv 1902.01981).
The flat code tolerates the same share. A step takes 1 s, and a message 0.1 s.
"""

from __future__ import annotations

from experiments.papers import study
from experiments.records import Column
from jax_dsgd import clusters, codes, simulation

WORKERS = 20
CLUSTERS = {
  'one child per parent is 20 times slower': clusters.Cluster(
    'slow',
    tuple(clusters.constant(20 if i % 4 == 3 else 1) for i in range(WORKERS)),
  ),
  'steps of 0.2 s plus an exponential time': clusters.uniform(
    WORKERS, law=clusters.shifted_exponential(0.2, 0.8)
  ),
}


def table() -> study.Table:
  """Returns the time of a round of each method on each cluster."""
  sizes = {'rounds': 100, 'message_bytes': 10**8}
  ring = simulation.static_groups([[0] * WORKERS])
  tree, flat = (
    codes.tree_code(4, 2, 1, seed=0),
    codes.tree_code(WORKERS, 1, 5, seed=0),
  )
  rows = []
  for name, cluster in CLUSTERS.items():
    traces = {
      'CodedReduce': simulation.simulate_tree(cluster, tree, **sizes),
      'Gradient coding': simulation.simulate_tree(cluster, flat, **sizes),
      'Ring': simulation.simulate_rounds(cluster, ring, **sizes),
    }
    seconds = {
      Column(x, 's', '.1f'): y.seconds[-1] / sizes['rounds']
      for x, y in traces.items()
    }
    rows.append({'Machines': name, **seconds})
  return study.Table(rows, 'The time of a round.', [0], 'simulated')
