"""Orthogonalized SGD against weighted sums of the losses, on four exits for MNIST.

The network is nested in width, as in arXiv 2008.06635: an exit uses the first 8, 16,
32 or 64 units of both hidden layers, and a unit reads only units of its own stage and
of earlier ones. One worker trains it with momentum. As we recall, the paper also
normalizes the gradient of each loss. Learning rates are tuned for the mean accuracy
of the exits, on other seeds.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.papers import emulation, study, tasks
from experiments.records import Column
from jax_dsgd import transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.models import losses

REPEATS = 10
STEPS = 4000
BATCH = 32
SIDE = 14
WIDTHS = (8, 16, 32, 64)
EQUAL = (1.0, 1.0, 1.0, 1.0)
# The weights of the exits' gradients, whether those are normalized first, and whether
# they are orthogonalized
METHODS = {
  'sum': (EQUAL, False, False),
  'weights 8, 4, 2, 1': ((2.0, 1.0, 0.5, 0.25), False, False),
  'weights 1, 2, 4, 8': ((0.25, 0.5, 1.0, 2.0), False, False),
  'orthogonalized': (EQUAL, False, True),
  'normalized': (EQUAL, True, False),
  'normalized and orthogonalized': (EQUAL, True, True),
}


def _init(key: jax.Array) -> PyTree:
  hidden_key, *exit_keys = jax.random.split(key, 1 + len(WIDTHS))
  hidden = tasks.init_mlp((SIDE**2, WIDTHS[-1], WIDTHS[-1]), hidden_key)
  exits = [
    tasks.init_mlp((width, 10), exit_key)
    for width, exit_key in zip(WIDTHS, exit_keys, strict=True)
  ]
  return hidden, exits


def logits(params: PyTree, x: jax.Array) -> jax.Array:
  """Returns the outputs [exits, examples, classes]."""
  (first, second), exits = params
  stage = np.searchsorted(WIDTHS, np.arange(WIDTHS[-1]), side='right')
  nested = second | {'kernel': second['kernel'] * (stage[:, None] <= stage)}
  hidden = jax.nn.relu(tasks.apply_mlp([first, nested], x))
  return jnp.stack(
    [
      tasks.apply_mlp(head, hidden[:, :width])
      for head, width in zip(exits, WIDTHS, strict=True)
    ]
  )


def _unit(tree: PyTree) -> PyTree:
  return optax.tree.scale(1 / (optax.tree.norm(tree) + 1e-12), tree)


@functools.cache
def _trainer(name: str) -> Callable[..., jax.Array]:
  """Returns `(keys, learning rate) -> test accuracy [keys, exits]`."""
  weights, is_normalized, is_orthogonalized = METHODS[name]
  task = tasks.mnist(side=SIDE)

  def gradient(params, inputs, targets):
    def exit_losses(params):
      each = jax.vmap(losses.mean, (0, None))(logits(params, inputs), targets)
      return each * jnp.array(weights)

    if not is_normalized and not is_orthogonalized:
      return jax.grad(lambda x: exit_losses(x).sum())(params)
    rows = jax.jacrev(exit_losses)(params)  # [exits, ...]
    if is_normalized:
      rows = jax.vmap(_unit)(rows)
    if is_orthogonalized:
      return transforms.orthogonalize().update(rows, optax.EmptyState())[0]
    return jax.tree.map(lambda x: x.sum(0), rows)

  def train(data, test, learning_rate, key):
    tx = optax.sgd(emulation.cosine(learning_rate, STEPS), momentum=0.9)

    def step(carry, examples):
      params, state = carry
      batch = [x[examples] for x in data]
      updates, state = tx.update(gradient(params, *batch), state)
      return (optax.apply_updates(params, updates), state), None

    init_key, data_key = jax.random.split(key)
    params = _init(init_key)
    indices = jax.random.randint(data_key, (STEPS, BATCH), 0, len(data[0]))
    (params, _), _ = jax.lax.scan(step, (params, tx.init(params)), indices)
    classes = logits(params, test[0]).argmax(-1)
    return 100 * jnp.mean(classes == test[1][None], axis=1)

  @jax.jit
  def train_all(data, test, keys, learning_rate):
    one = functools.partial(train, data, test, learning_rate)
    return jax.lax.map(one, keys)

  return functools.partial(train_all, task.train, task.test)


@study.kept
def run(
  name: str, seed: int, learning_rate: float, repeats: int = REPEATS
) -> study.Metrics:
  """Returns the accuracies [exits, repeats], and the mean error."""
  keys = jax.random.split(jax.random.key(seed), REPEATS)[:repeats]
  accuracy = _trainer(name)(keys, learning_rate)
  return {'error': 100 - accuracy.mean(), 'accuracy': accuracy.T}


def table() -> study.Table:
  """Returns the accuracies of the sum, and the others' differences, paired by seed."""
  rows, of_sum = [], None
  for name in METHODS:
    values = study.tuned(run, name, start={'learning_rate': 0.02}, by='error')
    accuracy = np.array(run(name, 0, **values)['accuracy'])
    if of_sum is None:
      of_sum = accuracy
    else:
      name, accuracy = f'{name}, minus sum', accuracy - of_sum
    cells = {
      Column(f'{width} units', '%', '.2f'): x.tolist()
      for width, x in zip(WIDTHS, accuracy, strict=True)
    }
    rows.append({'Gradients': name, **cells, study.TUNED: study.text(values)})
  note = 'Test accuracy after 4,000 steps on images of 14 x 14 pixels.'
  return study.Table(rows, note, range(REPEATS), needs_data=True)
