"""The clock of a coded tree: each parent waits only for its fastest children."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from jax_dsgd import clusters, codes
from jax_dsgd._internal import checks


class TreeTrace(NamedTuple):
  """The schedule of T rounds of a tree of W workers.

  Attributes:
    seconds: [T] float64, when the root has the sum of each round.
    alive: [T, W] bool, whose message its parent used, for `codes.tree_weights`.
  """

  seconds: np.ndarray
  alive: np.ndarray


def simulate_tree(
  cluster: clusters.Cluster,
  code: codes.TreeCode,
  *,
  rounds: int,
  message_bytes: float = 0.0,
  seed: int = 0,
) -> TreeTrace:
  """Simulates the rounds of CodedReduce, and with a tree of depth 1 those of gradient coding.

  In a round, parameters move down the tree. Each worker computes its load, a
  part `code.load` of one nominal batch per worker. Each parent adds the
  messages of its first n - s children, and sends the result up. Then the next
  round begins, and work that was not used is canceled. A node sends one message
  at a time, and receives one at a time.

  The paper reports up to 27 times the speed of gradient coding, and 7 times
  that of a ring all-reduce. Here this depends on the machines. For 20 workers
  (4 children, 2 levels, 1 straggler per parent) and messages of 0.1 s, the
  seconds per round are

      machines                                        tree   one code   ring
      one child of every parent is 20 times slower     4.1        8.0   20.2
      `shifted_exponential(0.2, 0.8)`                  5.6        9.0    3.2

  where one code for all workers tolerates the same share of them. So coding
  pays off only if some workers are much slower than the others.

  Args:
    cluster: the workers in the order of the code. Its server links are those of
      the root. Its availability is not used.
    code: the tree and its stragglers.
    rounds: the number of rounds.
    message_bytes: the size of the parameters, and of a sum of gradients.
    seed: the seed of the machines.

  Raises:
    ValueError: a cluster of another size than the tree, or a number out of its
      range.

  >>> cluster = clusters.with_stragglers(6, fraction=1 / 6, factor=10)
  >>> trees = [codes.tree_code(2, 2, stragglers, seed=0) for stragglers in (0, 1)]
  >>> [simulate_tree(cluster, tree, rounds=1).seconds.tolist() for tree in trees]
  [[10.0], [3.0]]

  Reference: Reisizadeh, Prakash, Pedarsani, Avestimehr, "CodedReduce: A Fast
    and Robust Framework for Gradient Aggregation in Distributed Learning",
    arXiv 1902.01981.
  """
  clusters.require_cluster('simulate_tree', cluster)
  example = 'a tree, such as codes.tree_code(2, 2, 1, seed=0)'
  checks.instance('simulate_tree: code', code, codes.TreeCode, example)
  workers = len(code.weights)
  if cluster.size != workers:
    raise ValueError(
      f'simulate_tree: cluster must have the {workers} workers of the tree, got {cluster.size}'
    )
  rounds = checks.integer('simulate_tree: rounds', rounds)
  message_bytes = checks.number(
    'simulate_tree: message_bytes', message_bytes, at_least=0
  )
  seed = checks.integer('simulate_tree: seed', seed, at_least=0)

  samplers = cluster.samplers(seed)
  work = code.load * workers
  seconds = np.zeros(rounds)
  alive = np.zeros((rounds, workers), bool)
  clock = 0.0
  for t in range(rounds):
    starts = _send_down(cluster, code, clock, message_bytes)
    computed = [
      start + sampler(start, work)
      for start, sampler in zip(starts, samplers, strict=True)
    ]
    clock, alive[t] = _send_up(cluster, code, computed, message_bytes)
    seconds[t] = clock
  return TreeTrace(seconds=seconds, alive=alive)


def _send_down(
  cluster: clusters.Cluster, code: codes.TreeCode, clock: float, nbytes: float
) -> list[float]:
  """Returns when each worker has the parameters; a parent sends to one child after another."""
  starts = [0.0] * cluster.size
  for parent, children in _families(code):
    now = clock if parent < 0 else starts[parent]
    for child in children:
      now += _message_seconds(cluster, parent, child, nbytes)
      starts[child] = now
  return starts


def _send_up(
  cluster: clusters.Cluster,
  code: codes.TreeCode,
  computed: list[float],
  nbytes: float,
) -> tuple[float, np.ndarray]:
  """Returns when the root has the sum, and whose messages were used."""
  ready = list(computed)  # when a worker can send to its parent
  alive = np.zeros(cluster.size, bool)
  root = 0.0
  for parent, children in reversed(_families(code)):
    in_time = sorted(children, key=ready.__getitem__)
    in_time = in_time[: len(children) - code.code.stragglers]
    now = 0.0
    for child in in_time:
      now = max(now, ready[child])
      now += _message_seconds(cluster, parent, child, nbytes)
    alive[in_time] = True
    if parent < 0:
      root = now
    else:
      ready[parent] = max(ready[parent], now)
  return root, alive


def _families(code: codes.TreeCode) -> list[tuple[int, range]]:
  """Returns each parent and its children, from the root (-1) down."""
  n = len(code.code.matrix)
  parents = range(-1, len(code.weights) // n - 1)
  return [(w, range(n * (w + 1), n * (w + 2))) for w in parents]


def _message_seconds(
  cluster: clusters.Cluster, parent: int, child: int, nbytes: float
) -> float:
  """Returns the seconds of a message between a child and its parent; 0 without bytes."""
  if not nbytes:
    return 0.0
  if parent < 0:
    return cluster.server_seconds(child, nbytes)
  return cluster.message_seconds(child, parent, nbytes)
