"""Which compressed methods suffer from heterogeneous data (arXiv 2009.02388).

Eight workers have quadratics of equal curvature, whose minima lie apart by the
heterogeneity. Gradients have a little noise, and all methods have one constant
learning rate, so that the floors of their errors can be compared.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp

from experiments.papers import emulation, study
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import algorithms, compressors, runtime

WORKERS = 8
ENTRIES = 20
NOISE = 0.1
HETEROGENEITIES = (0.0, 1.0, 5.0)
_COARSE = compressors.qsgd(1, block=ENTRIES)
METHODS = {
  'quantized SGD': algorithms.d_qsgd(0.02, _COARSE, **AXIS),
  'error feedback': algorithms.d_ef_sgd(0.02, compressors.top_k(0.1), **AXIS),
  'linear error feedback': algorithms.linear_ef_sgd(0.02, 0.1, **AXIS),
  'DIANA': algorithms.diana(0.02, _COARSE, **AXIS),
}


@study.kept
def run(name: str) -> study.Metrics:
  """Returns the mean squared distance to the minimum, in steps 2,000 to 4,000."""
  tx = METHODS[name]

  def train(center, keys):
    def loss(x, key):
      noisy = center + NOISE * jax.random.normal(key, x.shape)
      return jnp.sum((x - noisy) ** 2) / 2

    def step(row, key):
      return emulation.step(tx, loss, row, key), jnp.sum(row[0] ** 2)

    x = jnp.ones(ENTRIES)
    return jax.lax.scan(step, (x, tx.init(x)), keys)[1][2000:].mean()

  train_all = jax.jit(runtime.emulate(WORKERS, **AXIS).spmd(train))
  centers = jax.random.normal(jax.random.key(0), (WORKERS, ENTRIES))
  centers -= centers.mean(0, keepdims=True)
  keys = jax.random.split(jax.random.key(1), (WORKERS, 4000))
  return {'errors': [train_all(x * centers, keys)[0] for x in HETEROGENEITIES]}


def table() -> study.Table:
  """Returns the error of each method at each heterogeneity."""
  rows = []
  for name in METHODS:
    errors = zip(HETEROGENEITIES, run(name)['errors'], strict=True)
    cells = {Column(f'Heterogeneity {x:g}', '', '.4f'): y for x, y in errors}
    rows.append({'Method': name, **cells})
  return study.Table(rows, 'The squared distance to the minimum.', [0])
