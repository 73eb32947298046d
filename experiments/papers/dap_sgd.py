"""DAP-SGD converges as log(T) / T, like proximal steps on the server.

Sixteen workers take turns on a regression with noise and a nuclear norm (arXiv
1605.06619). The features are standard normal, so the minimum is known.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np

from experiments.papers import study
from experiments.records import Column
from jax_dsgd import clusters, servers, simulation

SEEDS = (0, 1, 2, 3, 4)
WORKERS = 16
PENALTY = 0.1
PUSHES = (500, 1000, 2000, 4000)
_TRUTH = jnp.diag(jnp.array([2.0, 1.0, 0.5, 0.0, 0.0]))


def _prox(x: jax.Array, learning_rate: jax.typing.ArrayLike) -> jax.Array:
  u, values, v = jnp.linalg.svd(x)
  return u @ jnp.diag(jnp.maximum(values - PENALTY * learning_rate, 0)) @ v


def _rate(pushes: jax.typing.ArrayLike) -> jax.Array:
  return 1 / jnp.add(100, pushes)


METHODS = {
  'on the server': servers.tap_sgd(_rate, _prox),
  'on the workers: DAP-SGD': servers.dap_sgd(
    lambda x: _rate(WORKERS * x), _prox
  ),
}


@study.kept
def run(name: str) -> study.Metrics:
  """Returns the squared distance to the minimum, [pushes, seeds]."""
  cluster = clusters.uniform(WORKERS)
  events = WORKERS + PUSHES[-1]
  trace = simulation.simulate_events(cluster, simulation.asp(), events=events)

  def distances(key):
    def loss(x, work):
      own = jax.random.fold_in(key, work.count * WORKERS + work.shard)
      features, noise = jax.random.normal(own, (2, len(x)))
      return jnp.sum((features @ (x - _TRUTH) - noise) ** 2) / 2

    return simulation.replay_events(
      trace,
      METHODS[name],
      jax.grad(loss),
      jnp.zeros_like(_TRUTH),
      record=lambda x: jnp.sum((x - _prox(_TRUTH, 1.0)) ** 2),
      record_at=np.array(PUSHES) + WORKERS - 1,
    ).history

  keys = jax.vmap(jax.random.key)(jnp.array(SEEDS))
  return {'distances': jax.lax.map(distances, keys).T}


def table() -> study.Table:
  """Returns T times the squared distance after T pushes, which may grow as log T."""
  rows = []
  for name in METHODS:
    distances = zip(PUSHES, run(name)['distances'], strict=True)
    cells = {Column(f'T = {t:,}', '', '.0f', t): x for t, x in distances}
    rows.append({'Proximal step': name, **cells})
  note = 'T times the squared distance to the minimum after T pushes.'
  return study.Table(rows, note, SEEDS, 'measured+simulated')
