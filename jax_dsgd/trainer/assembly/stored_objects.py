"""The objects that `stored_fields.from_ray_fields` names. Workdirs store their paths."""

from __future__ import annotations

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import clusters, simulation
from jax_dsgd.trainer.data import feeds, streams


def delays(seconds: Sequence[float]) -> clusters.Cluster:
  """Returns workers whose steps take at least so long."""
  laws = [clusters.constant(max(x, 1e-6)) for x in seconds]
  return clusters.Cluster('delays', tuple(laws))


def asp(steps: Sequence[int]) -> simulation.Policy:
  """Returns ASP with each worker's own number of local steps."""
  return simulation.asp()._replace(
    amount=lambda view, worker: simulation.Task(steps[worker])
  )


def with_replacement(
  parts: Sequence[np.ndarray], batch_size: int, *, seed: int
) -> feeds.Feed:
  """Returns a feed in which each worker samples from its part with replacement."""
  sizes = jnp.array([part.size for part in parts])
  # [workers, examples]: shorter parts are padded, and padding is never drawn.
  longest = max(part.size for part in parts)
  padded = jnp.array([np.resize(part, longest) for part in parts])

  def batch_at(step, worker):
    key = streams.key_at(seed, step, worker)
    drawn = jax.random.randint(key, (batch_size,), 0, sizes[worker])
    return padded[worker, drawn]

  batches_at = jax.jit(jnp.vectorize(batch_at, signature='(),()->(batch)'))

  def indices(step, steps=1):
    return np.asarray(batches_at(*np.mgrid[step : step + steps, : len(parts)]))

  return feeds.Feed(indices)
