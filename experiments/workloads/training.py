"""Trains a workload with one method, on emulated workers."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

import jax_dsgd as dsgd
from experiments import programs
from experiments.workloads.suite import Workload
from experiments.workloads.tasks import Task
from jax_dsgd.transforms._methods import recipe

# `(optimizer, *, axis_name) -> transform`
Method = Callable[..., optax.GradientTransformation]
Constants = dict[str, Any]  # fields of the methods' `Recipe`
_AXIS = 'workers'


class Result(NamedTuple):
  """The test metrics of the workers' mean model, and the most bytes on a worker's link."""

  loss: float
  link_bytes: int
  accuracy: float | None = None
  tail: dict[str, float] | None = None


def dense(
  optimizer: optax.GradientTransformation, *, axis_name: str
) -> optax.GradientTransformation:
  """Averages the gradients in float32, before the optimizer."""
  return optax.chain(dsgd.transforms.mean_over(axis_name), optimizer)


class _TracedRecipe(recipe.Recipe):
  """A recipe with traced constants, which a cache can only tell from others by its identity."""

  __hash__ = object.__hash__

  def __eq__(self, other: object) -> bool:
    return self is other


def with_constants(method: Method, constants: Constants) -> Method:
  """Returns a method with other constants. Traced ones let ablations share one compilation."""

  def build(*args, **options):
    token = recipe.current.set(_TracedRecipe(**constants))
    try:
      return method(*args, **options)
    finally:
      recipe.current.reset(token)

  return build if constants else method


def _transform(
  workload: Workload,
  method: Method,
  learning_rate: Any,
  steps: Any,
  constants: Constants | None = None,
) -> optax.GradientTransformation:
  def schedule(step):
    return learning_rate * workload.shape((step + 0.5) / steps)

  optimizer = workload.optimizer(schedule)
  if method is dsgd.sign_momentum and not workload.has_momentum:
    optimizer = optax.chain(optimizer, optax.ema(0.9))
  return with_constants(method, constants or {})(optimizer, axis_name=_AXIS)


def program(
  workload: Workload,
  method: Method,
  workers: int = 8,
  constants: Constants | None = None,
) -> str:
  """Returns the hash of a method around a workload's optimizer and schedule."""
  tx = _transform(workload, method, workload.start, workload.steps, constants)
  return programs.of_steps(tx, workers)


def loop(
  workload: Workload,
  task: Task,
  method: Method,
  workers: dsgd.runtime.Workers,
  by_source: bool = False,
) -> Any:
  """Returns a whole run as one jitted function of `(learning_rate, steps, seed, train, test)`.

  The seed draws the model and the global batches. With `by_source`, each worker draws from its
  own contiguous part of the examples. `result_of` reads what the function returns.
  """

  def draw(key, examples):
    if not by_source:
      return jax.random.randint(key, [workload.batch_size], 0, examples)
    part = examples // workers.count
    owners = np.arange(workload.batch_size) * workers.count
    starts = part * (owners // workload.batch_size)
    return starts + jax.random.randint(key, [workload.batch_size], 0, part)

  @jax.jit
  def run(learning_rate, steps, seed, train, test, constants=None):
    tx = _transform(workload, method, learning_rate, steps, constants)
    model_key, batch_key = jax.random.split(jax.random.key(seed))

    @workers.spmd
    def update(params, state, batch):
      grads = jax.grad(task.loss)(params, *batch)
      updates, state = tx.update(grads, state, params)
      return optax.apply_updates(params, updates), state

    def step(i, rows):
      chosen = draw(jax.random.fold_in(batch_key, i), len(train[0]))
      batch = [x[chosen] for x in train]
      return update(*rows, workers.split(batch))

    params = workers.replicate(task.init(model_key))
    rows = params, workers.init(tx, params)
    params, state = jax.lax.fori_loop(0, steps, step, rows)
    params = dsgd.runtime.average(params)
    accuracy = task.accuracy and task.accuracy(params, *test)
    tail = task.tail and task.tail(params, *test)
    return task.loss(params, *test), accuracy, tail, state

  return run


def result_of(outputs: tuple[Any, ...]) -> Result:
  """Returns the result of a run of `loop`. A run that diverges has an infinite loss."""
  loss, accuracy, tail, state = outputs
  return Result(
    loss=float(loss) if math.isfinite(loss) else math.inf,
    link_bytes=int(np.max(dsgd.ledger.bytes_on_link(state))),
    accuracy=None if accuracy is None else float(accuracy),
    tail=jax.tree.map(float, tail),
  )


def trainer(
  workload: Workload,
  task: Task,
  method: Method,
  workers: int = 8,
  by_source: bool = False,
) -> Callable[..., Result]:
  """Returns `run(learning_rate, steps, seed, constants)`. All runs share one compiled program."""
  emulated = dsgd.runtime.emulate(workers, axis_name=_AXIS)
  compiled = loop(workload, task, method, emulated, by_source)
  examples = jax.device_put((task.train, task.test))

  def run(learning_rate, steps, seed, constants=None):
    rate = float(learning_rate)
    return result_of(compiled(rate, steps, seed, *examples, constants))

  return run
