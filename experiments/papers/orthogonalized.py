"""Orthogonalized SGD against weighted sums of the losses, on three exits for MNIST.

A nested MLP has a classifier after each of its layers (arXiv 2008.06635). The first
layer has only 8 units, so that the exits compete for them. One worker trains it with
momentum. Learning rates are tuned for the mean accuracy of the exits, on other seeds.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from experiments.papers import emulation, study, tasks
from experiments.records import Column
from jax_dsgd import transforms
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import arrays

REPEATS = 10
STEPS = 2000
BATCH = 32
# The weights of the exits' losses; None orthogonalizes their gradients.
METHODS = {
  'sum': (1.0, 1.0, 1.0),
  'weights 4, 2, 1': (12 / 7, 6 / 7, 3 / 7),
  'weights 1, 2, 4': (3 / 7, 6 / 7, 12 / 7),
  'orthogonalized': None,
}


@functools.cache
def _trainer(is_orthogonalized: bool) -> Callable[..., jax.Array]:
  """Returns `(keys, weights, learning rate) -> test accuracy [keys, exits]`."""
  task = tasks.mnist(side=14)
  dataset = arrays.from_arrays(*task.test)  # Only its sizes matter.
  exits = models.anytime(dataset, hidden=(8, 32, 32))

  def train(data, test, weights, learning_rate, key):
    tx = optax.sgd(emulation.cosine(learning_rate, STEPS), momentum=0.9)
    if is_orthogonalized:
      tx = optax.chain(transforms.orthogonalize(), tx)

    def step(carry, examples):
      def losses(params):
        each = models.exit_losses(exits, params, *(x[examples] for x in data))
        return each if is_orthogonalized else each @ weights

      params, state = carry
      updates, state = tx.update(jax.jacrev(losses)(params), state)
      return (optax.apply_updates(params, updates), state), None

    init_key, data_key = jax.random.split(key)
    params = exits[0].init(init_key)
    indices = jax.random.randint(data_key, (STEPS, BATCH), 0, len(data[0]))
    (params, _), _ = jax.lax.scan(step, (params, tx.init(params)), indices)
    classes = jnp.stack([x.apply(params, test[0]).argmax(-1) for x in exits])
    return 100 * jnp.mean(classes == test[1][None], axis=1)

  @jax.jit
  def train_all(data, test, keys, *values):
    return jax.lax.map(functools.partial(train, data, test, *values), keys)

  return functools.partial(train_all, task.train, task.test)


@study.kept
def run(name: str, seed: int, learning_rate: float) -> study.Metrics:
  """Returns the accuracies [exits, repeats], and the mean error."""
  weights = METHODS[name]
  keys = jax.random.split(jax.random.key(seed), REPEATS)
  train = _trainer(weights is None)
  accuracy = train(keys, jnp.array(weights or ()), learning_rate)
  return {'error': 100 - accuracy.mean(), 'accuracy': accuracy.T}


def table() -> study.Table:
  """Returns the accuracy of each exit and method."""
  rows = []
  for name in METHODS:
    values = study.tuned(run, name, start={'learning_rate': 0.02}, by='error')
    accuracy = run(name, 0, **values)['accuracy']
    cells = {
      Column(f'Exit {i}', '%', '.2f'): x for i, x in enumerate(accuracy, 1)
    }
    rows.append({'Losses': name, **cells, study.TUNED: study.text(values)})
  note = 'Test accuracy after 2,000 steps on images of 14 x 14 pixels.'
  return study.Table(rows, note, range(REPEATS), needs_data=True)
