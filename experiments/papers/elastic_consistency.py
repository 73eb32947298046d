"""Elastic scheduling against synchronous SGD: simulated time to a loss on a9a.

Sixteen workers have log-normal step times. A round of the norm-bounded scheduler
(arXiv 2001.05918) ends when 80 % of them have arrived, and late gradients count in a
later round.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.papers import study, tasks
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import clusters, runtime, simulation, transforms

SEEDS = (0, 1, 2, 3, 4)
WORKERS = 16
ROUNDS = 200
TARGET = 0.335  # The minimum is 0.323.
METHODS = {
  'synchronous': (simulation.bulk(), transforms.mean_over),
  'elastic': (simulation.elastic_norm(0.8), transforms.fold_late),
}


@functools.cache
def _replay(name: str) -> tuple[np.ndarray, Callable[..., jax.Array]]:
  """Returns the ends of the rounds, and the function that returns their losses."""
  policy, mean = METHODS[name]
  cluster = clusters.uniform(WORKERS, law=clusters.log_normal(1.0, 0.3))
  trace = simulation.simulate_rounds(cluster, policy, rounds=ROUNDS)

  @jax.jit
  def losses(signed, key, learning_rate):
    def loss(x, work):
      own = jax.random.fold_in(key, work.count * WORKERS + work.shard)
      return tasks.logistic_loss(x, jax.random.choice(own, signed, (32,)))

    _, _, models = simulation.replay_rounds(
      trace,
      optax.chain(optax.sgd(learning_rate), mean(**AXIS)),
      jax.grad(loss),
      jnp.zeros(signed.shape[1]),
      runtime.emulate(WORKERS, **AXIS),
      record=lambda x: x,
    )
    return jax.vmap(tasks.logistic_loss, (0, None))(models[0], signed)

  return trace.seconds, functools.partial(losses, tasks.signed_examples('a9a'))


@study.kept
def run(name: str, seed: int, learning_rate: float) -> study.Metrics:
  """Returns the rounds and the time to the target."""
  seconds, losses = _replay(name)
  reached = np.flatnonzero(
    losses(jax.random.key(seed), learning_rate) <= TARGET
  )
  if not reached.size:
    return {'rounds': math.inf, 'seconds': math.inf}
  return {'rounds': reached[0] + 1, 'seconds': seconds[reached[0]]}


def table() -> study.Table:
  """Returns the time of both methods, with tuned learning rates."""
  rows = []
  for name in METHODS:
    values = study.tuned(run, name, start={'learning_rate': 0.5}, by='seconds')
    runs = study.by_seed(run, name, seeds=SEEDS, **values)
    rows.append(
      {
        'Scheduler': name,
        Column('Time', 's', '.0f'): runs['seconds'],
        Column('Rounds', '', '.0f'): runs['rounds'],
        study.TUNED: study.text(values),
      }
    )
  note = f'Logistic regression, to a training loss of {TARGET}.'
  return study.Table(rows, note, SEEDS, 'measured+simulated', needs_data=True)
