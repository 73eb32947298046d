"""LOpt-A and LAgg-A on the main task of arXiv 2312.02204, beside tuned SlowMo.

As in github.com/lefameuxbeding/learned_aggregation, eight workers train an MLP of 784-128-128-10
on Fashion-MNIST, with four local steps on batches of 128. SlowMo's search starts from the settings
of its commit c0edffa. The factor of the `_wide` weights was chosen on this task, with another seed.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
import optax

from experiments.meta import tasks as fashion
from experiments.papers import emulation, study, tasks
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import learned, transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import models

SEEDS = (0, 1, 2)
WORKERS = 8
PERIOD = 4
WINDOW = (
  11  # A training loss is the mean of so many rounds, which are about an epoch.
)
TARGET = 0.2
ROUNDS = 400
_START = {'learning_rate': 0.1, 'slow_rate': 1.0, 'damping': 0.05}


def on_fashion(
  model: Callable[..., Any],
  data: Callable[[], Any] = fashion.large_fashion_mnist,
  **sizes: Any,
) -> tasks.Task:
  """Returns one of the trainer's models on Fashion-MNIST."""
  try:
    dataset = data()
  except (OSError, ValueError) as error:
    raise study.DataError(error) from error
  made = model(dataset, **sizes)
  return tasks.of(dataset, made.init, made.apply)


class Rounds:
  """Local SGD with a learned outer step or SlowMo's, whose momentum is 1 - `damping`.

  The workers take turns and share one outer step.
  """

  def __init__(self, task: tasks.Task, batch_size: int):
    self.task = task
    self._batch_size = batch_size
    self._local = jax.jit(self._pseudo_gradients)

  def _pseudo_gradients(
    self, params: PyTree, rate: float, data: Any, indices: Any
  ) -> Any:
    def step(x, examples):
      batch = [y[examples] for y in data]
      loss, gradient = jax.value_and_grad(self.task.loss)(x, batch)
      return optax.tree.add_scale(x, -rate, gradient), loss

    ends, losses = jax.lax.map(lambda x: jax.lax.scan(step, params, x), indices)
    return jax.tree.map(lambda x, y: x[None] - y, params, ends), losses.mean()

  def train(
    self,
    theta: PyTree,
    rounds: int,
    seed: int,
    learning_rate: float = 0.5,
    **slow: float,
  ) -> Iterator[tuple[float, PyTree]]:
    """Yields the training loss and the model after each round."""
    params = self.task.init(jax.random.key(seed))
    state = _outer(theta, **slow).init(params)
    examples = [np.arange(len(self.task.train[0]))]
    indices = emulation.batches(
      examples, rounds * WORKERS * PERIOD, self._batch_size, seed
    )
    losses = []
    for batches in indices.reshape(rounds, WORKERS, PERIOD, -1):
      sent, loss = self._local(params, learning_rate, self.task.train, batches)
      params, state = _outer_step(theta, slow, sent, state, params)
      losses.append(float(loss))
      yield float(np.mean(losses[-WINDOW:])), params

  def final(self, *args: Any, **values: float) -> study.Metrics:
    """Returns the losses after the last round."""
    ((loss, params),) = collections.deque(self.train(*args, **values), 1)
    return {'loss': loss, **self.task.test_metrics(params)}


def _outer(theta: PyTree, slow_rate: float = 1.0, damping: float = 1.0) -> Any:
  if theta is not None:
    return learned.learned_outer(theta, **AXIS)
  return optax.chain(
    transforms.mean_over(**AXIS), optax.sgd(slow_rate, 1 - damping)
  )


@jax.jit
def _outer_step(
  theta: PyTree, slow: Any, sent: PyTree, state: Any, params: PyTree
) -> Any:
  update = jax.vmap(_outer(theta, **slow).update, (0, None, None), None, **AXIS)
  updates, state = update(sent, state, params)
  return optax.apply_updates(params, updates), state


def theta_of(name: str) -> PyTree:
  """Returns the weights of a row, or None for a baseline."""
  return (
    None if name in ('SlowMo', 'local SGD') else learned.trained_theta(name)
  )


@functools.cache
def _main_task() -> Rounds:
  return Rounds(on_fashion(models.mlp, hidden=(128, 128)), 128)


@study.kept
def run(name: str, seed: int, **values: float) -> study.Metrics:
  """Returns the rounds to the target, and the losses then or after the last round."""
  main = _main_task()
  for count, (loss, params) in enumerate(
    main.train(theta_of(name), ROUNDS, seed, **values), 1
  ):
    has_failed = count >= 100 and not loss < 1
    if loss < TARGET or count == ROUNDS or has_failed:
      rounds = count if loss < TARGET else np.inf
      return {'rounds': rounds, 'loss': loss, **main.task.test_metrics(params)}
  raise AssertionError


def table() -> study.Table:
  """Returns the rounds of each outer step. The learned ones are not tuned."""
  tuned = {'SlowMo': study.tuned(run, 'SlowMo', start=_START, by='rounds')}
  rows = []
  for name in (
    'SlowMo',
    'lopt_a_wide',
    'lagg_a_wide',
    'lopt_a',
    'lopt_a_fashion',
  ):
    found = study.by_seed(run, name, seeds=SEEDS, **tuned.get(name, {}))
    rows.append(
      {
        'Outer step': name,
        Column('Rounds', '', '.0f'): study.or_missed(found['rounds']),
        Column('Training loss', '', '.2f'): found['loss'],
        Column('Test loss', '', '.2f'): found['test_loss'],
        Column('Test accuracy', '%', '.1f'): found['accuracy'],
        study.TUNED: study.text(tuned.get(name, {})),
      }
    )
  note = (
    f'Until the training loss is {TARGET}. A run also ends after {ROUNDS} rounds, '
    'or if its loss is above 1 from round 100 on.'
  )
  return study.Table(rows, note, SEEDS)
