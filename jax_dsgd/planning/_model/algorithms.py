"""Algorithms of collectives, and which one is the fastest for a message."""

from __future__ import annotations

from typing import NamedTuple

from jax_dsgd._internal import checks
from jax_dsgd._internal.costs import ring_steps

_KINDS = ('all-reduce', 'reduce-scatter', 'all-gather')
_ALGORITHMS = ('ring', 'halving_doubling', 'tree')


class AlgorithmPlan(NamedTuple):
  """The algorithm of a collective, and its predicted time.

  Attributes:
    algorithm: 'ring', 'halving_doubling' or 'tree'.
    seconds: what the collective takes.
  """

  algorithm: str
  seconds: float


def plan_algorithm(
  kind: str, nbytes: float, workers: int, *, latency: float, bandwidth: float
) -> AlgorithmPlan:
  """Plans the fastest algorithm of a collective.

  Small messages need few steps, and large ones little traffic. Libraries such
  as NCCL choose in the same way.

  Args:
    kind: 'all-reduce', 'reduce-scatter' or 'all-gather'.
    nbytes: the size of the operand of one worker.
    workers: g, the size of the group.
    latency: seconds before a message starts to arrive, on the slowest link.
    bandwidth: bytes per second, on the slowest link.

  >>> plan_algorithm('all-reduce', 1e4, 64, latency=1e-5, bandwidth=1e9).algorithm
  'halving_doubling'
  """
  plans = [
    AlgorithmPlan(
      algorithm,
      collective_seconds(
        kind,
        nbytes,
        workers,
        latency=latency,
        bandwidth=bandwidth,
        algorithm=algorithm,
      ),
    )
    for algorithm in algorithms_of(kind)
  ]
  return min(plans, key=lambda plan: plan.seconds)


def algorithms_of(kind: str) -> tuple[str, ...]:
  """Returns the algorithms that run a collective."""
  return _ALGORITHMS if kind == 'all-reduce' else _ALGORITHMS[:2]


def collective_seconds(
  kind: str,
  nbytes: float,
  workers: int,
  *,
  latency: float,
  bandwidth: float,
  algorithm: str = 'ring',
) -> float:
  """Returns the seconds of a collective by an algorithm, if all links are alike.

      steps * latency + sent / bandwidth

  where all workers send `sent` bytes one after another. With b bytes per worker
  and l = ceil(log2 g), an all-reduce has

      algorithm            steps       sent
      ring                 2 (g - 1)   2 (g - 1) / g b
      halving_doubling     2 l         2 (g - 1) / g b
      tree                 2 l         2 l b

  and the first two also run a reduce-scatter or an all-gather. Algorithms that
  follow the levels of a cluster are a `Program`.

  Args:
    kind: 'all-reduce', 'reduce-scatter' or 'all-gather'.
    nbytes: b, the size of the operand of one worker.
    workers: g, the size of the group.
    latency: seconds before a message starts to arrive.
    bandwidth: bytes per second.
    algorithm: 'ring', 'halving_doubling' or 'tree'.

  Raises:
    ValueError: an unknown kind or algorithm, a tree for another kind than an
      all-reduce, or a number out of range.

  >>> collective_seconds('all-reduce', 4e9, 4, latency=0.5, bandwidth=1e9)
  9.0
  >>> collective_seconds(
  ...   'all-reduce', 4e9, 4, latency=0.5, bandwidth=1e9, algorithm='halving_doubling'
  ... )
  8.0

  Reference: Wei, Hu, Liang and Cui, "Communication Optimization for Distributed
    Training: Architecture, Advances, and Opportunities", arXiv 2403.07585, for
    the layers of the model: strategy, scheduler, algorithm, shared links,
    network.
  """
  checks.choice('collective_seconds: kind', kind, _KINDS)
  checks.choice(
    f'collective_seconds: algorithm for {kind}', algorithm, algorithms_of(kind)
  )
  nbytes = checks.number('collective_seconds: nbytes', nbytes, at_least=0)
  workers = checks.integer('collective_seconds: workers', workers)
  latency = checks.number('collective_seconds: latency', latency, at_least=0)
  bandwidth = checks.number('collective_seconds: bandwidth', bandwidth, above=0)

  steps, pieces = ring_steps(kind, workers)
  sent = steps / pieces * nbytes
  if algorithm != 'ring':
    phases = 2 if kind == 'all-reduce' else 1
    steps = phases * (workers - 1).bit_length()
  if algorithm == 'tree':
    sent = steps * nbytes
  return steps * latency + sent / bandwidth
