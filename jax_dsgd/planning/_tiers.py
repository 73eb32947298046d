"""How much of a model each client trains, if a server trains the rest."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy import typing as npt

from jax_dsgd._internal import checks


class TiersPlan(NamedTuple):
  """How much of the model each client trains.

  Attributes:
    tiers: [K] int, the number of modules that each client trains, from 1.
    seconds: what the round takes.
    by_tier: [K, M] what each client would take in each tier.
  """

  tiers: np.ndarray
  seconds: float
  by_tier: np.ndarray


def plan_tiers(
  client: npt.ArrayLike,
  server: npt.ArrayLike,
  nbytes: npt.ArrayLike,
  *,
  slowdown: npt.ArrayLike,
  bandwidth: npt.ArrayLike,
  latency: npt.ArrayLike = 0.0,
  batches: npt.ArrayLike = 1,
) -> TiersPlan:
  """Assigns the modules of a model to clients of different speed and a server.

      T_k(m) = n_k (D[m] / nu_k + max(f_k c[m], s[m]))
      T_max  = max_k min_m T_k(m)
      m_k    = the largest m with T_k(m) <= T_max

  In tier m a client trains the first m modules with a loss of their own, and
  sends their outputs. At the same time the server trains the other modules on
  them. No assignment has a shorter round, and among the shortest ones this has
  the least work for the server.

  The tiers need not be ordered by their seconds: a larger part computes longer,
  but usually sends less. If clients may also train the whole model, its tier is
  the last one, with 0 bytes and 0 seconds at the server.

  Args:
    client: c, [M] seconds per batch of the client's part in each tier, on the
      machine that was profiled.
    server: s, [M] seconds per batch of the server's part.
    nbytes: D, [M] bytes of the outputs of the client's part, per batch.
    slowdown: f, [K] how many times slower each client is than the profiled
      machine: its seconds in the last round, divided by the profiled ones.
    bandwidth: nu, bytes per second between each client and the server; one
      number or [K].
    latency: seconds of each of these messages; one number or [K].
    batches: n, the batches per client and round; one number or [K].

  Raises:
    ValueError: lists of unequal length, or a number out of its range.

  >>> costs = {'client': [1, 3], 'server': [2, 0], 'nbytes': [100, 0]}
  >>> plan = plan_tiers(**costs, slowdown=[1, 2], bandwidth=100)
  >>> plan.tiers.tolist(), plan.seconds
  ([2, 1], 3.0)

  Reference: Sajjadi Mohammadabadi, Zawad, Yan, Yang, "Speed Up Federated Learning
    in Heterogeneous Environment: A Dynamic Tiering Approach", arXiv 2312.05642.
  """
  shape = np.shape(client)
  if len(shape) != 1 or not shape[0]:
    raise ValueError(
      f'plan_tiers: client must be one number per tier, got {client!r}'
    )
  costs = {'client': client, 'server': server, 'nbytes': nbytes}
  c, s, d = (
    checks.array(f'plan_tiers: {name}', value, shape, at_least=0)
    for name, value in costs.items()
  )
  clients = (np.size(slowdown), 1)

  def column(name: str, value: npt.ArrayLike, **bounds: float) -> np.ndarray:
    """Returns numbers of the clients, [K, 1]."""
    numbers = checks.array(f'plan_tiers: {name}', value, clients[:1], **bounds)
    return numbers[:, None]

  computing = np.maximum(column('slowdown', slowdown) * c, s)
  sending = column('latency', latency, at_least=0) * (d > 0)
  sending = sending + d / column('bandwidth', bandwidth)
  by_tier = column('batches', batches) * (sending + computing)

  # The slowest client decides; the others take the largest part that is as
  # fast.
  seconds = by_tier.min(axis=1).max()
  in_time = by_tier <= seconds
  tiers = len(c) - in_time[:, ::-1].argmax(axis=1)
  return TiersPlan(tiers=tiers, seconds=float(seconds), by_tier=by_tier)
