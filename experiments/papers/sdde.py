"""The delay equation of arXiv 2406.11159 predicts how many workers ASGD can use.

Workers take turns at a server that trains logistic regression on a9a, so with M of
them a gradient is M - 1 updates old. The prediction needs only the learning rate
and the largest curvature at the minimum.
"""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from experiments.papers import study, tasks
from experiments.records import Column
from jax_dsgd import clusters, planning, servers, simulation

SEEDS = (0, 1, 2)
COUNTS = (1, 2, 4, 6, 8, 9, 10, 12, 16)
LEARNING_RATE = 0.25
STEPS = 200  # per worker
BATCH = 1024


def _loss(x: jax.Array, signed: Any) -> jax.Array:
  return tasks.logistic_loss(x, signed) + 1e-3 / 2 * x @ x


@study.kept
def minimum() -> study.Metrics:
  """Returns the least loss and the largest curvature there, by Newton's method."""
  signed = tasks.signed_examples('a9a')
  x = jnp.zeros(signed.shape[1])
  hessian = jax.jit(jax.hessian(_loss))
  for _ in range(10):
    x -= np.linalg.solve(hessian(x, signed), jax.grad(_loss)(x, signed))
  curvature = np.linalg.eigvalsh(hessian(x, signed))[-1]
  return {'loss': _loss(x, signed), 'curvature': curvature}


@study.kept
def run(count: int) -> study.Metrics:
  """Returns for each seed the mean loss in the last tenth of the time."""
  signed = jnp.asarray(tasks.signed_examples('a9a'))
  events = count * (STEPS + 1)
  cluster = clusters.uniform(count)
  trace = simulation.simulate_events(cluster, simulation.asp(), events=events)

  def losses(key):
    def gradient(x, work):
      own = jax.random.fold_in(key, work.count * count + work.shard)
      examples = jax.random.randint(own, (BATCH,), 0, len(signed))
      return jax.grad(_loss)(x, signed[examples])

    return simulation.replay_events(
      trace,
      servers.async_sgd(LEARNING_RATE),
      gradient,
      jnp.zeros(signed.shape[1]),
      record=lambda x: _loss(x, signed),
      record_at=np.arange(events - events // 10, events),
    ).history

  keys = jax.vmap(jax.random.key)(jnp.array(SEEDS))
  return {'loss': jax.lax.map(losses, keys).mean(1)}


def table() -> study.Table:
  """Returns the predicted stability and the loss for each number of workers."""
  best = minimum()
  step = LEARNING_RATE * best['curvature']
  rows = []
  for count in COUNTS:
    is_stable = step < planning.stability_threshold(count - 1)
    excess = [x - best['loss'] for x in run(count)['loss']]
    rows.append(
      {
        Column('Workers'): count,
        'Predicted': 'stable' if is_stable else 'unstable',
        Column('Loss above the minimum', '', '.4f'): excess,
      }
    )
  fastest = planning.best_worker_count(step, max(COUNTS)).count
  note = (
    f'After {STEPS} steps per worker. For the direction of the largest curvature '
    f'alone, `best_worker_count` is {fastest}.'
  )
  return study.Table(rows, note, SEEDS, 'measured+simulated', needs_data=True)
