"""The best 1 - momentum scales as the learning rate to the power 2/3 (arXiv 2210.16400).

On (u v - 1 - noise)^2 / 2, SGD drifts along u v = 1 to the flat minimum u = v. The
best momentum needs the fewest steps until |u^2 - v^2|, over 64 runs, is a fifth of
its first value.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.papers import study
from experiments.records import Column

LEARNING_RATES = np.array([0.002, 0.004, 0.008, 0.016])
DECAYS = np.geomspace(0.004, 0.3, 25)  # 1 - momentum
RUNS = 64
MOST_STEPS = 2000


def _steps(learning_rate: jax.Array, decay: jax.Array) -> jax.Array:
  tx = optax.sgd(learning_rate, momentum=1 - decay)

  def loss(x, key):
    return (
      jnp.sum((x[0] * x[1] - 1 - jax.random.rademacher(key, (RUNS,))) ** 2) / 2
    )

  def step(carry, key):
    x, state = carry
    updates, state = tx.update(jax.grad(loss)(x, key), state)
    return (x + updates, state), jnp.abs(x[0] ** 2 - x[1] ** 2).mean()

  x = jnp.stack([jnp.full(RUNS, 1.5), jnp.full(RUNS, 1 / 1.5)])
  keys = jax.random.split(jax.random.key(0), MOST_STEPS)
  _, distances = jax.lax.scan(step, (x, tx.init(x)), keys)
  is_near = distances < distances[0] / 5
  return jnp.where(is_near.any(), is_near.argmax(), MOST_STEPS)


def table() -> study.Table:
  """Returns the best momentum at each learning rate, and the fitted exponent."""
  grid = jax.jit(jax.vmap(jax.vmap(_steps, (None, 0)), (0, None)))
  steps = np.asarray(grid(jnp.array(LEARNING_RATES), jnp.array(DECAYS)))
  best = DECAYS[steps.argmin(1)]
  rows = [
    {
      Column('Learning rate'): LEARNING_RATES[i],
      Column('Best 1 - momentum', '', '.3f'): best[i],
      Column('Steps'): float(steps[i].min()),
    }
    for i in range(len(best))
  ]
  exponent, _ = np.polyfit(np.log(LEARNING_RATES), np.log(best), 1)
  return study.Table(rows, f'The fitted exponent is {exponent:.2f}.', [0])
