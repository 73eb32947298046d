"""Translates a config with `method`, as `base.get_ray_base` makes it, into today's fields."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jax_dsgd import clusters, simulation
from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.config import schema
from jax_dsgd.trainer.data import feeds, streams


def translated(settings: Mapping[str, Any]) -> dict[str, Any]:
  """Returns the config with `runtime='ray'` that does the same; others as they are."""
  if schema.table_of(settings) is not schema.RAY_FIELDS:
    return dict(settings)
  schema.check(settings, schema.RAY_FIELDS)
  old = dict(settings)
  workers = old['workers']
  # Errors name the field that the user wrote.
  names.construct(
    'server', old['method'], field='config.method', context={'workers': workers}
  )
  new = {
    'runtime': 'ray',
    'clients': workers,
    'algorithm': old.pop('method'),
    'batch_size': workers * old.pop('batch_size'),
    'timeout': old.pop('patience'),
    'log_every': old['checkpoint_every'],
    'eval_every': old['checkpoint_every'],
    'feed': {'name': f'{__name__}:with_replacement'},
    'cluster': {'name': f'{__name__}:delays', 'seconds': old.pop('delays')},
    'policy': {'name': f'{__name__}:asp', 'steps': old.pop('local_steps')},
  }
  return schema.defaults(schema.FIELDS) | old | new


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
  """Returns the feed of such configs."""
  return streams.sampled(parts, batch_size, seed=seed)[0]
