"""The bytes and seconds of ring collectives.

Planners and the simulator take their prices from here. A message of b bytes
takes `latency + b / bandwidth` seconds on a link. In each step of a ring
collective, all g workers send one message to their next neighbor. If b is the
size of the operand of one worker,

    kind                  steps        bytes per message
    all-reduce            2 (g - 1)    b / g
    reduce-scatter        g - 1        b / g
    all-gather            g - 1        b
    collective-permute    1            b
"""

from __future__ import annotations

import numpy as np
from numpy import typing as npt

from jax_dsgd._internal import checks

_RING_KINDS = (
  'all-reduce',
  'reduce-scatter',
  'all-gather',
  'collective-permute',
)


def link_bytes(kind: str, nbytes: float, workers: int) -> float:
  """Returns the bytes that each worker puts on its link in a collective.

  An all-to-all sends (g - 1) / g of the operand, and a broadcast all of it. All
  other collectives run as a ring.

  Args:
    kind: the collective as XLA names it: 'all-reduce', 'reduce-scatter',
      'all-gather', 'collective-permute', 'all-to-all' or
      'collective-broadcast'.
    nbytes: the size of the operand of one worker.
    workers: g, the size of the group.

  Raises:
    ValueError: an unknown kind, a negative size, or no workers.

  >>> [link_bytes(kind, 1000, 4) for kind in ('all-reduce', 'all-gather', 'collective-permute')]
  [1500.0, 3000.0, 1000.0]
  """
  checks.choice(
    'link_bytes: kind',
    kind,
    [*_RING_KINDS, 'all-to-all', 'collective-broadcast'],
  )
  nbytes = checks.number('link_bytes: nbytes', nbytes, at_least=0)
  workers = checks.integer('link_bytes: workers', workers)
  steps, pieces = ring_steps(kind, workers)
  return steps / pieces * nbytes


def ring_seconds(
  kind: str,
  nbytes: float,
  workers: int,
  *,
  latency: npt.ArrayLike,
  bandwidth: npt.ArrayLike,
) -> float:
  """Returns the seconds of a ring collective.

      steps * max over links of (latency + message bytes / bandwidth)

  In each step all workers send at the same time, so the slowest link decides.

  Args:
    kind: the collective as XLA names it: 'all-reduce', 'reduce-scatter',
      'all-gather' or 'collective-permute'.
    nbytes: the size of the operand of one worker.
    workers: g, the size of the group.
    latency: seconds before a message starts to arrive; one number, or one per
      link [g].
    bandwidth: bytes per second; one number, or one per link [g].

  Raises:
    ValueError: an unknown kind, a number out of range, or another number of
      links than workers.

  >>> ring_seconds('all-reduce', 4e9, 4, latency=0.5, bandwidth=1e9)
  9.0
  >>> ring_seconds('all-reduce', 4e9, 4, latency=0.5, bandwidth=[1e9, 1e9, 1e9, 5e8])
  15.0
  """
  checks.choice('ring_seconds: kind', kind, _RING_KINDS)
  nbytes = checks.number('ring_seconds: nbytes', nbytes, at_least=0)
  workers = checks.integer('ring_seconds: workers', workers)
  latency = np.asarray(latency, np.float64)
  bandwidth = np.asarray(bandwidth, np.float64)
  # Simulations call this for every group, and `checks.array` is slow: call it
  # only for its errors.
  is_valid = latency.min() >= 0 and bandwidth.min() > 0
  if not is_valid or not {latency.size, bandwidth.size} <= {1, workers}:
    checks.array('ring_seconds: latency', latency, (workers,), at_least=0)
    checks.array('ring_seconds: bandwidth', bandwidth, (workers,))
  steps, pieces = ring_steps(kind, workers)
  return steps * float((latency + nbytes / pieces / bandwidth).max())


def ring_steps(kind: str, workers: int) -> tuple[int, int]:
  """Returns the number of steps, and the number of pieces into which the operand is cut."""
  if kind == 'all-reduce':
    return 2 * (workers - 1), workers
  if kind in ('reduce-scatter', 'all-to-all'):
    return workers - 1, workers
  if kind == 'all-gather':
    return workers - 1, 1
  return 1, 1
