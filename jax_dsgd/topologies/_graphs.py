"""Named graphs that are the same in every round."""

from __future__ import annotations

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.topologies._edges_and_matrices import from_edges
from jax_dsgd.topologies._mixing import unreachable
from jax_dsgd.topologies._topology import Topology, circulant, equal_weights


def ring(n: int) -> Topology:
  """Returns a ring: worker i averages with workers i - 1 and i + 1 (mod n).

  All weights are 1/3; two workers average with weights 1/2.

  * Messages per worker: 2 (1 if n = 2).
  * Spectral gap: 1 - |1 + 2 cos(2 pi / n)| / 3 for n >= 3, else 1.

  Args:
    n: the number of workers.

  >>> ring(4).matrix().round(2).tolist()[0]
  [0.33, 0.33, 0.0, 0.33]
  """
  n = checks.integer('ring: n', n)
  return Topology('ring', (circulant(n, {1 % n, -1 % n} - {0}),))


def directed_ring(n: int) -> Topology:
  """Returns a one-way ring: worker i sends to i + 1 (mod n), and averages with i - 1.

  Both weights are 1/2. The mixing matrix is not symmetric.

  * Messages per worker: 1.
  * Spectral gap: 1 - cos(pi / n) for n >= 2, else 1.

  Args:
    n: the number of workers.

  >>> directed_ring(3).matrix().tolist()
  [[0.5, 0.0, 0.5], [0.5, 0.5, 0.0], [0.0, 0.5, 0.5]]
  """
  n = checks.integer('directed_ring: n', n)
  return Topology('directed_ring', (circulant(n, {1 % n} - {0}),))


def torus(rows: int, columns: int) -> Topology:
  """Returns a torus: a grid whose rows and columns are rings.

  Worker `r * columns + c` averages with its d neighbors (r +- 1, c) and (r, c
  +- 1), with weights 1 / (d + 1). A side of length 2 has one neighbor for both
  directions, and a side of length 1 none.

  * Messages per worker: d, which is 4 if both sides are >= 3.
  * Spectral gap: 2 (1 - cos(2 pi / max(rows, columns))) / 5 if both sides are
    >= 3.

  Args:
    rows: the length of the first side.
    columns: the length of the second side.

  >>> torus(3, 4).matrix()[0].nonzero()[0].tolist()
  [0, 1, 3, 4, 8]
  """
  rows = checks.integer('torus: rows', rows)
  columns = checks.integer('torus: columns', columns)
  workers = np.arange(rows * columns).reshape(rows, columns)
  directions = ((1, 0), (-1, 0), (0, 1), (0, -1))
  shifts = {(down % rows, right % columns) for down, right in directions} - {
    (0, 0)
  }
  permutations = [
    np.roll(workers, shift, axis=(0, 1)).ravel() for shift in sorted(shifts)
  ]
  return Topology('torus', (equal_weights(rows * columns, permutations),))


def complete(n: int) -> Topology:
  """Returns the complete graph: every worker receives from all others, W = 11^T / n.

  One round is the exact mean.

  * Messages per worker: n - 1.
  * Spectral gap: 1.

  Args:
    n: the number of workers.

  >>> complete(4).matrix().tolist()[0]
  [0.25, 0.25, 0.25, 0.25]
  """
  n = checks.integer('complete: n', n)
  return Topology('complete', (circulant(n, range(1, n)),))


def star(n: int) -> Topology:
  """Returns a star: worker 0 is the hub, and the only neighbor of all others.

  The Metropolis weight of every edge is 1/n, so the hub holds the mean after
  one round.

  * Messages: n - 1 from the hub, 1 from every other worker.
  * Spectral gap: 1/n for n >= 3, else 1.

  Args:
    n: the number of workers, with the hub.

  >>> star(4).matrix().tolist()[:2]
  [[0.25, 0.25, 0.25, 0.25], [0.25, 0.75, 0.0, 0.0]]
  """
  n = checks.integer('star: n', n)
  return from_edges(n, [(0, leaf) for leaf in range(1, n)], name='star')


def hypercube(n: int) -> Topology:
  """Returns a hypercube: worker i averages with all workers whose number differs in one bit.

  Each worker has d = log2 n neighbors. All weights are 1 / (d + 1).

  * Messages per worker: d.
  * Spectral gap: 2 / (d + 1), or 1 if n = 1.

  Args:
    n: the number of workers, a power of two.

  >>> hypercube(8).matrix().tolist()[0]
  [0.25, 0.25, 0.25, 0.0, 0.25, 0.0, 0.0, 0.0]
  """
  dimensions = exact_log2('hypercube: n', n)
  neighbors = [np.arange(n) ^ 2**bit for bit in range(dimensions)]
  return Topology('hypercube', (equal_weights(n, neighbors),))


def exponential(n: int) -> Topology:
  """Returns the static exponential graph: i sends to i + 1, i + 2, i + 4, ... (mod n).

  Each worker sends k = ceil(log2 n) messages, to i + 2^t for t < k. All weights
  are 1 / (k + 1). The edges are directed.

  * Messages per worker: k.
  * Spectral gap: 2 / (k + 1) for even n, more for odd n.

  Args:
    n: the number of workers.

  >>> exponential(8).rounds[0].destinations[:, 0].tolist()
  [1, 2, 4]

  Reference: Ying et al., "Exponential graph is provably efficient for
    decentralized deep training", arXiv 2110.13363.
  """
  n = checks.integer('exponential: n', n)
  messages = (n - 1).bit_length()
  return Topology(
    'exponential', (circulant(n, [2**t for t in range(messages)]),)
  )


def random_regular(n: int, degree: int, *, seed: int) -> Topology:
  """Returns a random connected graph in which every worker has the same number of neighbors.

  All weights are 1 / (d + 1), d = `degree`. Random switches of two edges, (a,
  b) and (c, d) to (a, d) and (c, b), shuffle a circulant graph until it is
  connected.

  * Messages per worker: d.
  * Spectral gap: near (d - 2 sqrt(d - 1)) / (d + 1) for d >= 3 and large n.

  Args:
    n: the number of workers.
    degree: neighbors of each worker, less than n; at least 2 if n > 2. n *
      degree must be even.
    seed: the seed of the switches.

  >>> random_regular(8, 3, seed=0).message_counts.tolist()
  [[3, 3, 3, 3, 3, 3, 3, 3]]

  Reference: Friedman, "A proof of Alon's second eigenvalue conjecture", arXiv
    cs/0405020, for the spectral gap.
  """
  n = checks.integer('random_regular: n', n)
  degree = checks.integer('random_regular: degree', degree)
  generator = np.random.default_rng(
    checks.integer('random_regular: seed', seed, at_least=0)
  )
  if degree >= n or n * degree % 2 or degree == 1 < n - 1:
    rule = f'degree must be less than n = {n}, n * degree even, and degree >= 2 if n > 2'
    raise ValueError(f'random_regular: {rule}, got degree = {degree}')

  # Begin with a circulant graph.
  offsets = [*range(1, degree // 2 + 1), *range(n - degree // 2, n)]
  if degree % 2:
    offsets.append(n // 2)
  i, j = np.indices((n, n))
  linked = np.isin((i - j) % n, offsets)

  while True:
    # Ten attempts per edge. An attempt that would make a loop or a double edge
    # changes nothing.
    attempts = generator.integers(
      [n, n, degree, degree], size=(5 * n * degree, 4)
    )
    for a, c, i, j in attempts.tolist():
      b = int(np.flatnonzero(linked[a])[i])
      d = int(np.flatnonzero(linked[c])[j])
      if len({a, b, c, d}) == 4 and not linked[a, d] and not linked[c, b]:
        linked[[a, b, c, d], [b, a, d, c]] = False
        linked[[a, d, c, b], [d, a, b, c]] = True
    if not unreachable(linked).size:
      return from_edges(n, np.argwhere(linked), name='random_regular')


def exact_log2(where: str, value: int) -> int:
  """Returns the binary logarithm of a power of two."""
  bits = checks.integer(where, value).bit_length() - 1
  if value != 2**bits:
    raise ValueError(
      f'{where} must be a power of two, such as {2**bits} or {2 ** (bits + 1)}, got {value}'
    )
  return bits
