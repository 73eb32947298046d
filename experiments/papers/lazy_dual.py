"""Lazy dual gradients against SSDA and MSDA: logistic regression on a 5 x 5 torus.

Each of 25 workers has 10 examples of heart_scale. The baselines of arXiv 2008.01748
solve the inner problem exactly. Here every method gets the inner steps and the
threshold with the least product of messages and gradients.
"""

from __future__ import annotations

import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import scipy.optimize

from experiments.papers import emulation, study, tasks
from experiments.records import Column
from jax_dsgd import algorithms, ledger, runtime, topologies

WORKERS = 25
PENALTY = 0.01
STEPS = 600
DISTANCE = 1e-3  # to the minimum, relative, of the farthest worker
# The rounds of gossip per dual step, and the thresholds to try
METHODS = {
  'SSDA': (1, (0.0,)),
  'DLAG': (1, (0.3, 3.0, 30.0, 300.0)),
  'MSDA': (2, (0.0,)),
  'MDLAG': (2, (0.3, 3.0, 30.0, 300.0)),
}
INNER_STEPS = (10, 20, 40)


def _loss(x: jax.Array, signed: jax.Array) -> jax.Array:
  return tasks.logistic_loss(x, signed) + PENALTY / 2 * x @ x


def _minimum(signed: np.ndarray) -> np.ndarray:
  """Returns the root of the gradient, in float64."""

  def gradient(x):
    return PENALTY * x - signed.T @ (1 / (1 + np.exp(signed @ x))) / len(signed)

  return scipy.optimize.root(gradient, np.zeros(signed.shape[1])).x


@study.kept
def run(rounds: int, inner_steps: int, lazy: float) -> study.Metrics:
  """Returns what a worker needs on average until all are near the minimum."""
  signed = tasks.signed_examples('heart_scale')[: 10 * WORKERS]
  data = signed.reshape(WORKERS, 10, -1)
  curvature = np.linalg.norm(data, 2, axis=(1, 2)).max() ** 2 / 10 / 4
  tx = algorithms.lazy_dual_ascent(
    topologies.torus(5, 5),
    convexity=PENALTY,
    smoothness=float(curvature) + PENALTY,
    inner_steps=inner_steps,
    rounds=rounds,
    lazy=lazy,
    **emulation.AXIS,
  )
  workers = runtime.emulate(WORKERS, **emulation.AXIS)
  step = jax.jit(workers.spmd(lambda *x: emulation.step(tx, _loss, *x)))
  params = jnp.zeros((WORKERS, signed.shape[1]))
  rows = params, workers.init(tx, params)
  best = _minimum(signed.astype(np.float64))
  for number in range(1, STEPS + 1):
    rows = step(rows, data)
    distance = np.linalg.norm(np.asarray(rows[0]) - best, axis=1).max()
    if distance < DISTANCE * np.linalg.norm(best):
      messages = np.mean(ledger.bytes_sent(rows[1])) / params[0].nbytes
      return {'messages': messages, 'gradients': number * inner_steps}
  return {'messages': math.inf, 'gradients': math.inf}


def table() -> study.Table:
  """Returns the messages and the gradients of each method at its best."""
  rows = []
  for name, (rounds, thresholds) in METHODS.items():
    runs = {
      x: run(rounds, *x) for x in itertools.product(INNER_STEPS, thresholds)
    }
    (inner_steps, lazy), best = min(
      runs.items(), key=lambda x: x[1]['messages'] * x[1]['gradients']
    )
    rows.append(
      {
        'Method': name,
        Column('Messages per worker', '', ',.0f'): best['messages'],
        Column('Gradients per worker', '', ',.0f'): best['gradients'],
        study.TUNED: study.text({'inner_steps': inner_steps, 'lazy': lazy}),
      }
    )
  note = 'Until every worker is within 0.1 % of the minimum.'
  return study.Table(rows, note, needs_data=True)
