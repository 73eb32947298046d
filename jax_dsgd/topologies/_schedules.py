"""Schedules: graphs that change from round to round."""

from __future__ import annotations

import math

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.topologies._graphs import complete, exact_log2
from jax_dsgd.topologies._topology import (
  Round,
  Topology,
  circulant,
  equal_weights,
  group_means,
)


def one_peer_exponential(n: int) -> Topology:
  """Returns the exponential graph with one edge per round: i sends to i + 2^t (mod n) in round t.

  The period is k = ceil(log2 n), or one empty round if n = 1. Both weights are
  1/2. If n is a power of two, one period is the exact mean.

  * Messages per worker: 1.
  * Spectral gap: 1 - sigma^(1/k) with sigma = max_j |sin(pi j 2^k / n) / (2^k
    sin(pi j / n))| over 0 < j < n, which is 0 if n is a power of two.

  Args:
    n: the number of workers.

  >>> one_peer_exponential(8).period, one_peer_exponential(8).spectral_gap()
  (3, 1.0)

  Reference: Assran et al., "Stochastic gradient push for distributed deep
    learning", arXiv 1811.10792; Ying et al., arXiv 2110.13363, for the exact
    mean.
  """
  n = checks.integer('one_peer_exponential: n', n)
  period = (n - 1).bit_length()
  rounds = [circulant(n, [2**t]) for t in range(period)]
  return Topology('one_peer_exponential', tuple(rounds) or (circulant(n, []),))


def one_peer_hypercube(n: int) -> Topology:
  """Returns a hypercube with one dimension per round: i averages with i XOR 2^t in round t.

  The period is log2 n, or one empty round if n = 1. One period is the exact
  mean.

  * Messages per worker: 1.
  * Spectral gap: 1.

  Args:
    n: the number of workers, a power of two.

  >>> [round_.destinations.tolist() for round_ in one_peer_hypercube(4).rounds]
  [[[1, 0, 3, 2]], [[2, 3, 0, 1]]]
  """
  dimensions = exact_log2('one_peer_hypercube: n', n)
  rounds = [equal_weights(n, [np.arange(n) ^ 2**t]) for t in range(dimensions)]
  return Topology(
    'one_peer_hypercube', tuple(rounds) or (equal_weights(n, []),)
  )


def random_pairs(n: int, rounds: int, *, seed: int) -> Topology:
  """Returns random pairs: in each round every worker averages with one other.

  If n is odd, one worker per round has no partner and keeps its value.

  * Messages per worker: 1, or 0 without a partner.

  Args:
    n: the number of workers.
    rounds: how many rounds are drawn before they repeat.
    seed: the seed of the pairs.

  >>> random_pairs(5, 3, seed=0).message_counts.sum(axis=1).tolist()
  [4, 4, 4]

  Reference: Lian et al., "Asynchronous decentralized parallel stochastic
    gradient descent", arXiv 1710.06952.
  """
  n = checks.integer('random_pairs: n', n)
  paired = n // 2 * 2
  orders = _random_orders('random_pairs', n, rounds, seed)
  pairs = [order[:paired].reshape(-1, 2) for order in orders]
  return Topology(
    'random_pairs', tuple(group_means(n, groups) for groups in pairs)
  )


def random_groups(n: int, size: int, rounds: int, *, seed: int) -> Topology:
  """Returns random groups: each round cuts all workers into groups that compute their exact means.

  W is a projection. The expectation of W^T W = W has the second eigenvalue (n -
  size) / (size (n - 1)).

  * Messages per worker: size - 1.

  Args:
    n: the number of workers, a multiple of `size`.
    size: workers per group.
    rounds: how many rounds are drawn before they repeat.
    seed: the seed of the groups.

  >>> random_groups(6, 3, 2, seed=0).message_counts.tolist()
  [[2, 2, 2, 2, 2, 2], [2, 2, 2, 2, 2, 2]]

  Reference: Luo et al., "Heterogeneity-aware asynchronous decentralized
    training" (Prague), arXiv 1909.08029: the partial all-reduce with global
    division.
  """
  n = checks.integer('random_groups: n', n)
  size = checks.integer('random_groups: size', size)
  if n % size:
    raise ValueError(f'random_groups: size must divide n = {n}, got {size}')
  orders = _random_orders('random_groups', n, rounds, seed)
  partitions = [order.reshape(-1, size) for order in orders]
  return Topology(
    'random_groups', tuple(group_means(n, groups) for groups in partitions)
  )


def butterfly_groups(n: int, size: int) -> Topology:
  """Returns the groups of a butterfly: workers average if their numbers differ in a few bits only.

  In round t these are the bits (t log2 size + r) mod log2 n for r < log2 size,
  so the groups change from round to round. If log2 size divides log2 n, one
  period is the exact mean.

  * Messages per worker: size - 1.
  * Spectral gap: 1 if log2 size divides log2 n.

  Args:
    n: the number of workers, a power of two.
    size: workers per group, a power of two from 2 to n (1 if n = 1).

  >>> butterfly_groups(16, 4).matrix(1)[1].nonzero()[0].tolist()
  [1, 5, 9, 13]

  Reference: Li et al., "Breaking (global) barriers in parallel stochastic
    optimization with wait-avoiding group averaging", arXiv 2005.00124.
  """
  bits = exact_log2('butterfly_groups: n', n)
  width = exact_log2('butterfly_groups: size', size)
  if not min(1, bits) <= width <= bits:
    raise ValueError(
      f'butterfly_groups: size must be from {min(2, n)} to n = {n}, got {size}'
    )
  rounds = []
  for start in range(0, math.lcm(bits, width) or 1, width or 1):
    # All numbers made of the bits of this round; XOR with them gives the
    # members of a group.
    masks = [0]
    for r in range(width):
      bit = 1 << (start + r) % bits
      masks += [mask | bit for mask in masks]
    rounds.append(equal_weights(n, [np.arange(n) ^ mask for mask in masks[1:]]))
  return Topology('butterfly_groups', tuple(rounds))


def inter_intra(nodes: int, per_node: int) -> Topology:
  """Returns two rounds for nodes with several workers: averaging across nodes, then inside them.

  Worker w of node v has the number v * per_node + w; worker 0 is the head of
  its node. In round 0 all heads average, and so do the other workers of each
  node. In round 1 each whole node averages.

  * Messages per worker: nodes - 1 (heads) or per_node - 2 in round 0, then
    per_node - 1.

  Args:
    nodes: the number of nodes.
    per_node: workers per node.

  >>> inter_intra(2, 3).message_counts.tolist()
  [[1, 1, 1, 1, 1, 1], [2, 2, 2, 2, 2, 2]]

  Reference: Luo et al., arXiv 1909.08029: the static schedule.
  """
  nodes = checks.integer('inter_intra: nodes', nodes)
  per_node = checks.integer('inter_intra: per_node', per_node)
  workers = np.arange(nodes * per_node).reshape(nodes, per_node)
  across = group_means(workers.size, [workers[:, 0], *workers[:, 1:]])
  inside = group_means(workers.size, workers)
  return Topology('inter_intra', (across, inside))


def concatenate(first: Topology, *others: Topology) -> Topology:
  """Returns all rounds of the first topology, then all rounds of the next, and so on.

  Args:
    first: a topology.
    others: topologies of the same number of workers.

  >>> from jax_dsgd.topologies import ring, star
  >>> concatenate(ring(4), star(4), ring(4))
  Topology('ring, star, ring', size=4, period=3)
  """
  topologies = (first, *others)
  sizes = [topology.size for topology in topologies]
  if len(set(sizes)) > 1:
    raise ValueError(
      f'concatenate: all topologies must have one size, got {sizes}'
    )
  rounds = [round_ for topology in topologies for round_ in topology.rounds]
  return Topology(
    ', '.join(topology.name for topology in topologies), tuple(rounds)
  )


def then_mean_every(topology: Topology, period: int) -> Topology:
  """Returns the rounds of a topology, but replaces every `period`-th by the exact mean.

  Round t is the mean over all workers if t + 1 is a multiple of `period`.

  Args:
    topology: the rounds between the means.
    period: rounds from one mean to the next.

  >>> then_mean_every(one_peer_hypercube(8), 2).message_counts[:, 0].tolist()
  [1, 7, 1, 7, 1, 7]

  Reference: Li et al., arXiv 2005.00124, with `butterfly_groups`.
  """
  period = checks.integer('then_mean_every: period', period)
  mean = complete(topology.size).rounds[0]
  rounds: list[Round] = []
  for t in range(math.lcm(topology.period, period)):
    is_mean = (t + 1) % period == 0
    rounds.append(mean if is_mean else topology.rounds[t % topology.period])
  return Topology(f'{topology.name}, mean every {period}', tuple(rounds))


def _random_orders(
  name: str, n: int, rounds: int, seed: int
) -> list[np.ndarray]:
  """Returns a random permutation of the workers for each round."""
  rounds = checks.integer(f'{name}: rounds', rounds)
  generator = np.random.default_rng(
    checks.integer(f'{name}: seed', seed, at_least=0)
  )
  return [generator.permutation(n) for _ in range(rounds)]
