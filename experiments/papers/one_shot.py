"""One-shot averaging: the speedup of 20 workers on a piecewise quadratic.

Settings and published figures are those of `speedup.ipynb` in
github.com/spiridonoff/Local-SGD-re (db34ef3), the code of arXiv 2106.04759. The
speedup is the final error of one worker over that of the workers' mean.
"""

from __future__ import annotations

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from experiments.benchmarks import reporting
from experiments.papers import emulation, study
from experiments.records import Column
from jax_dsgd import algorithms, runtime, transforms

STEPS = 1000
WORKERS = 20
NOISE = 8.0
# Repeats are the entries of one array: 40 times the authors' 50.
REPEATS = (40, 50)


def _error(x: jax.Array) -> jax.Array:
  return jnp.where(x > 0, x**2, x**2 / 2)


def errors(count: int, round_ends: Sequence[int]) -> np.ndarray:
  """Returns the mean final error of each group of 50 repeats."""
  workers = runtime.emulate(count, **emulation.AXIS)
  tx = algorithms.local_sgd(
    lambda t: jnp.minimum(2 / (t + 1), 0.5),
    transforms.listed_period(round_ends),
    **emulation.AXIS,
  )

  def noisy_loss(x, key):
    return jnp.sum(_error(x) + NOISE * x * jax.random.normal(key, x.shape))

  def train(x, keys):
    def step(row, key):
      return emulation.step(tx, noisy_loss, row, key), None

    return jax.lax.scan(step, (x, tx.init(x)), keys)[0][0]

  keys = jax.random.split(jax.random.key(count), (count, STEPS))
  start = workers.replicate(jnp.full(REPEATS, 2.0))
  return np.asarray(_error(workers.spmd(train)(start, keys).mean(0)).mean(1))


def table() -> study.Table:
  """Returns our speedups, and how far an estimate from 50 repeats scatters."""
  alone = errors(1, [STEPS])
  rounds = np.arange(1, WORKERS + 1)
  schedules = {
    '20 growing rounds': (STEPS * rounds * (rounds + 1) // (WORKERS * (WORKERS + 1)), 14.05),
    '20 equal rounds': (STEPS * rounds // WORKERS, None),
    'one shot': (np.array([STEPS]), 8.96),
  }  # fmt: skip
  rows = []
  for name, (round_ends, published) in schedules.items():
    together = errors(WORKERS, round_ends.tolist())
    rows.append(
      {
        'Averaging': name,
        Column('Published speedup', '', '.1f'): published,
        Column('Our speedup', '', '.1f'): alone.mean() / together.mean(),
        'Middle 90 % of estimates from 50 repeats': reporting.span(
          np.quantile(alone / together, (0.05, 0.95)), '.1f'
        ),
      }
    )
  note = f'2,000 repeats. One worker ends at an error of {alone.mean():.3f} (published: 0.041).'
  return study.Table(rows, note)
