"""A policy for clients that train only a part of the model, while a server trains the rest."""

from __future__ import annotations

import dataclasses

import numpy as np
from numpy import typing as npt

from jax_dsgd import planning
from jax_dsgd._internal import checks
from jax_dsgd.simulation._policies.policy import Policy, Split, Task, View


@dataclasses.dataclass
class _Clients:
  """What `dynamic_tiers` remembers, arrays [W]."""

  pace: np.ndarray  # running mean of seconds per nominal batch
  tiers: np.ndarray


def dynamic_tiers(
  client: npt.ArrayLike,
  server: npt.ArrayLike,
  nbytes: npt.ArrayLike,
  *,
  tier: int | None = None,
  smoothing: float = 2 / 3,
) -> Policy:
  """DTFL: gives slow clients a smaller part of the model, and the rest of it to a server.

      y_k <- y_k + a (measured seconds per nominal batch - y_k)
      m_k <- `planning.plan_tiers`, with y_k as slowdown

  The tiers are planned before each round. The round ends when all clients and
  the server are done. A tier without bytes and without work for the server is
  the whole model, whose number in the trace is 0. If all clients train the whole
  model, the policy is `bulk`.

  Args:
    client: c, [M] what a client computes in each tier, as a fraction of the
      whole model. The laws of the cluster are for the whole model.
    server: s, [M] seconds per nominal batch of the server's part.
    nbytes: D, [M] bytes per nominal batch that a client sends to the server.
    tier: a tier for all clients, from 1 to M, as a baseline; None to plan.
    smoothing: a, the weight of the newest time, in (0, 1].

  Returns:
    A policy for `simulate_rounds`.

  Raises:
    ValueError: lists of unequal length, or a number out of its range.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(2, fraction=0.5, factor=4)
  >>> policy = dynamic_tiers([0.25, 1.0], [0.5, 0.0], [1e9, 0.0])
  >>> trace = simulation.simulate_rounds(cluster, policy, rounds=2)
  >>> trace.tier.tolist(), trace.seconds.tolist()
  ([[0, 1], [0, 1]], [2.0, 4.0])

  Reference: Sajjadi Mohammadabadi, Zawad, Yan, Yang, "Speed Up Federated
    Learning in Heterogeneous Environment: A Dynamic Tiering Approach", arXiv
    2312.05642.
  """
  # The planner checks the costs.
  planning.plan_tiers(client, server, nbytes, slowdown=1.0, bandwidth=1.0)
  splits = [
    Split(tier=m if s or d else 0, work=c, server_seconds=s, nbytes=d)
    for m, (c, s, d) in enumerate(
      np.stack([client, server, nbytes], axis=1).tolist(), start=1
    )
  ]
  if tier is not None:
    tier = checks.integer('dynamic_tiers: tier', tier, at_most=len(splits))
  smoothing = checks.number(
    'dynamic_tiers: smoothing', smoothing, above=0, at_most=1
  )

  def memory(view: View) -> _Clients:
    fixed = np.full(view.workers, tier or len(splits))
    return _Clients(pace=view.pace, tiers=fixed)

  def choose(view: View) -> np.ndarray:
    clients = view.memory
    # Update the mean pace of the clients that took part in the last round.
    newest = np.where(np.isnan(view.last_pace), clients.pace, view.last_pace)
    clients.pace = clients.pace + smoothing * (newest - clients.pace)
    if tier is None:
      plan = planning.plan_tiers(
        client,
        server,
        nbytes,
        slowdown=clients.pace,
        latency=view.cluster.server_latency,
        bandwidth=view.cluster.server_bandwidth,
      )
      clients.tiers = plan.tiers
    return np.ones(view.workers, bool)

  def amount(view: View, worker: int) -> Task:
    return Task(split=splits[view.memory.tiers[worker] - 1])

  name = 'dynamic_tiers' if tier is None else f'tier {tier}'
  return Policy(
    name, choose=choose, amount=amount, memory=memory, plays='rounds'
  )
