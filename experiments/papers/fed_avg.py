"""FedAvg and FedSGD on MNIST: rounds until the 2NN has a test accuracy of 97 %.

This is the row C = 0.1 of Table 1 in arXiv 1602.05629: 10 of 100 clients take one
epoch per round. The published counts are from a public summary of the paper. It
names no initialization, so we run two: PyTorch's, and that of TensorFlow's MNIST
tutorial, which is normal with a deviation of 0.1.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.papers import emulation, study, tasks
from experiments.records import Column
from jax_dsgd import algorithms, transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import splits

SEEDS = (0, 1)
CLIENTS = 100
DRAWN = 10
EXAMPLES = 600
# By split and batch size: the published rounds, and the first learning rate to try.
SETTINGS = {
  ('IID', 10): (87, 0.2),
  ('IID', EXAMPLES): (1474, 0.4),
  ('two classes', 10): (664, 0.1),
  ('two classes', EXAMPLES): (1796, 0.2),
}


def _tensorflow(layers: PyTree, key: jax.Array) -> PyTree:
  """Returns truncated normal kernels and biases of 0.1, in the shapes of `layers`."""
  return [
    {
      'kernel': 0.1 * jax.random.truncated_normal(k, -2, 2, x['kernel'].shape),
      'bias': jnp.full_like(x['bias'], 0.1),
    }
    for x, k in zip(layers, jax.random.split(key, len(layers)), strict=True)
  ]


def round_function(
  loss: Callable[..., jax.Array], steps: int
) -> Callable[..., PyTree]:
  """Returns `(params, data, indices, learning_rate) -> params`, one round of `fed_avg`.

  The clients train one after another, which keeps each in the CPU's cache.
  """

  @jax.jit
  def one_round(params, data, indices, learning_rate):
    # In one more step without a gradient, they average.
    tx: Any = algorithms.fed_avg(learning_rate, steps + 1, **emulation.AXIS)

    def step(row, examples):
      batch = [x[examples] for x in data]
      return emulation.step(tx, loss, row, batch, cut=transforms.Cut()), None

    def average(params, state):
      updates, _ = tx.update(optax.tree.zeros_like(params), state, params)
      return optax.apply_updates(params, updates)

    start = params, tx.init(params)
    rows = jax.lax.map(lambda x: jax.lax.scan(step, start, x)[0], indices)
    means = jax.vmap(average, **emulation.AXIS)(*rows)
    return jax.tree.map(lambda x: x[0], means)

  return one_round


@functools.cache
def _task(batch: int) -> tuple[tasks.Task, Callable[..., PyTree]]:
  task = tasks.mnist(200, 200, standardize=False)
  return task, round_function(task.loss, EXAMPLES // batch)


@study.kept
def run(
  split: str, batch: int, init: str, seed: int, learning_rate: float
) -> study.Metrics:
  """Returns the rounds to the target, to 2 %; inf after 1.5 times the published ones."""
  task, one_round = _task(batch)
  divide = splits.iid if split == 'IID' else splits.classes_per_worker
  parts = np.stack(divide(task.dataset, CLIENTS, seed=seed))
  params = task.init(jax.random.key(seed))
  if init == 'TensorFlow':
    params = _tensorflow(params, jax.random.key(seed))
  rng = np.random.default_rng(seed)
  for number in range(1, 3 * SETTINGS[split, batch][0] // 2):
    drawn = rng.permuted(rng.choice(parts, DRAWN, replace=False), axis=1)
    indices = drawn.reshape(DRAWN, -1, batch)
    params = one_round(params, task.train, indices, learning_rate)
    if number % max(1, number // 50) == 0:
      metrics = task.test_metrics(params)
      if metrics['accuracy'] >= 97:
        return {'rounds': number}
      if not metrics['test_loss'] < (2.25 if number > 50 else 100):
        break  # It has diverged, or its units are dead.
  return {'rounds': math.inf}


def table() -> study.Table:
  """Returns the rounds of each setting, with a tuned learning rate."""
  rows = []
  for (split, batch), (published, first) in SETTINGS.items():
    setting = (split, batch, 'TensorFlow')
    start = {'learning_rate': first}
    values = study.tuned(run, *setting, start=start, by='rounds')
    runs = study.by_seed(run, *setting, seeds=SEEDS, **values)
    half = values['learning_rate'] / 2
    slower = run(*setting, study.TUNING_SEED, learning_rate=half)
    rows.append(
      {
        'Split': split,
        'Method': 'FedSGD' if batch == EXAMPLES else f'FedAvg, batch {batch}',
        Column('Published rounds', '', ',.0f'): published,
        Column('Our rounds', '', ',.0f'): study.or_missed(runs['rounds']),
        Column('At half of our learning rate', '', ',.0f'): slower['rounds'],
        study.TUNED: study.text(values),
      }
    )
  start = {'learning_rate': 0.2}
  other = ('IID', 10, 'PyTorch')
  values = study.tuned(run, *other, start=start, by='rounds')
  rounds = np.mean(study.by_seed(run, *other, seeds=SEEDS, **values)['rounds'])
  note = (
    'Until the test accuracy is 97 %. The last column is of the tuning seed. With '
    f"PyTorch's initialization, the first row needs {rounds:.0f} rounds."
  )
  return study.Table(rows, note, SEEDS, needs_data=True)
