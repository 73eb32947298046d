"""Trains emulated workers, with one compilation for all hyperparameters and seeds."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
import optax

from experiments.papers import tasks
from jax_dsgd import runtime, transforms
from jax_dsgd._internal.leaves import PyTree

AXIS: Any = {'axis_name': 'workers'}
Rows = tuple[PyTree, PyTree]  # the parameters and the states of all workers


def step(
  tx: Any, loss: Callable[..., jax.Array], row: Rows, batch: Any, **extra: Any
) -> Rows:
  """Returns one worker's parameters and state after a step on `loss(params, batch)`."""
  params, state = row
  gradients, grad_fn = transforms.gradients_of(
    lambda x: jax.grad(loss)(x, batch), params
  )
  updates, state = tx.update(gradients, state, params, grad_fn=grad_fn, **extra)
  return optax.apply_updates(params, updates), state


def batches(
  parts: Sequence[np.ndarray], steps: int, size: int, seed: Any
) -> np.ndarray:
  """Returns examples [workers, steps, size]; each worker goes through its part in epochs."""
  rng = np.random.default_rng(seed)
  rows = []
  for part in parts:
    epochs = [
      rng.permutation(part) for _ in range(-(-steps * size // len(part)))
    ]
    rows.append(np.concatenate(epochs)[: steps * size].reshape(steps, size))
  return np.stack(rows)


class Emulation:
  """Workers that train a task with `method(**values)`, whose values are traced."""

  def __init__(self, task: tasks.Task, method: Callable[..., Any], count: int):
    self.task = task
    workers = runtime.emulate(count, **AXIS)

    @jax.jit
    def init(key, values):
      params = workers.replicate(task.init(key))
      return params, workers.init(method(**values), params)

    @functools.partial(jax.jit, donate_argnums=0)
    def advance(rows, indices, data, values):
      def one_step(row, examples):
        batch = [x[examples] for x in data]
        return step(method(**values), task.loss, row, batch), None

      scan = workers.spmd(lambda *x: jax.lax.scan(one_step, *x)[0])
      return scan(rows, indices)

    self._init = init
    self._advance = advance

  def init(self, seed: int, **values: float) -> Rows:
    """Returns the rows before the first step."""
    return self._init(jax.random.key(seed), values)

  def advance(self, rows: Rows, indices: np.ndarray, **values: float) -> Rows:
    """Takes the steps of `batches`. The rows are donated."""
    return self._advance(rows, indices, self.task.train, values)

  def train(self, indices: np.ndarray, seed: int, **values: float) -> PyTree:
    """Returns the mean model after the steps of `batches`."""
    return model(self.advance(self.init(seed, **values), indices, **values))


@jax.jit
def model(rows: Rows) -> PyTree:
  """Returns the mean of the workers' parameters."""
  return runtime.average(rows[0])


def cosine(learning_rate: Any, steps: int, end: float = 0.0) -> optax.Schedule:
  """Returns a warmup over a tenth of the steps, then a cosine down to `end` of the peak."""
  shape = optax.warmup_cosine_decay_schedule(0.0, 1.0, steps // 10, steps, end)
  return lambda count: learning_rate * shape(count)
