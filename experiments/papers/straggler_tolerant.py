"""Adapting the batch size too, against adaptive fastest-k, on linear regression.

Twenty workers need an exponential time in proportion to their batch size, and an
exponential response time (arXiv 2304.08589). Both policies know the true constants
of the problem. The model is trained on their traces.
"""

from __future__ import annotations

import math

import jax
import jax.numpy as jnp
import numpy as np

from experiments.papers import emulation, study
from experiments.records import Column
from jax_dsgd import algorithms, clusters, runtime, simulation

SEEDS = tuple(range(10))
WORKERS = 20
FEATURES = 20
BATCH = 20
LEARNING_RATE = 0.05
ROUNDS = 400
# With unit features and unit noise, the error settles at FLOOR / examples per round.
FLOOR = LEARNING_RATE * FEATURES / 4
TARGET = 2 * FLOOR / (WORKERS * BATCH)
LOADS = {
  'adaptive fastest-k': [BATCH],
  'adaptive k and batch size': [2, 5, 10, 15, BATCH],
}


@study.kept
def run(name: str, seed: int) -> study.Metrics:
  """Returns what is spent until the error is at the target."""
  law = clusters.shifted_exponential(0.0, 1.0, delay=0.1)
  policy = simulation.adaptive_fastest(
    LOADS[name], error=0.5, floor=FLOOR, contraction=2 * LEARNING_RATE
  )
  cluster = clusters.uniform(WORKERS, law=law)
  trace = simulation.simulate_rounds(
    cluster, policy, rounds=ROUNDS, batch=BATCH, seed=seed
  )

  def loss(x, work):  # The true weights are 0.
    key = jax.random.fold_in(
      jax.random.key(seed), work.count * WORKERS + work.shard
    )
    draws = jax.random.normal(key, (BATCH, FEATURES + 1))
    residuals = draws[:, 1:] @ x - draws[:, 0]
    used = jnp.arange(BATCH) < work.examples
    return jnp.sum(used * residuals**2) / (2 * work.examples)

  _, _, history = simulation.replay_rounds(
    trace,
    algorithms.allreduce_sgd(LEARNING_RATE, **emulation.AXIS),
    jax.grad(loss),
    jnp.full(FEATURES, FEATURES**-0.5),
    runtime.emulate(WORKERS, **emulation.AXIS),
    record=lambda x: jnp.sum(x**2) / 2,
  )
  reached = np.flatnonzero(history[0] <= TARGET)
  if not reached.size:
    return dict.fromkeys(('seconds', 'examples', 'messages'), math.inf)
  done = reached[0] + 1
  return {
    'seconds': trace.seconds[done - 1],
    'examples': WORKERS * trace.examples[:done].max(1).sum(),
    'messages': trace.active[:done].sum(),
  }


def table() -> study.Table:
  """Returns the costs of both policies."""
  rows = []
  for name in LOADS:
    runs = study.by_seed(run, name, seeds=SEEDS)
    rows.append(
      {
        'Policy': name,
        Column('Time', 's', '.1f'): runs['seconds'],
        Column('Examples begun', '', ',.0f'): runs['examples'],
        Column('Uploads', '', ',.0f'): runs['messages'],
      }
    )
  note = 'Until the error is twice the floor of all workers with full batches.'
  return study.Table(rows, note, SEEDS, 'measured+simulated')
