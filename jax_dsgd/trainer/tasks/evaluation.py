"""Measures models on the test set. Evaluation changes nothing.

A config names one of `__all__` and its keyword arguments.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import runtime
from jax_dsgd.leaves import PyTree
from jax_dsgd.trainer.data import batches, blocks, datasets
from jax_dsgd.trainer.tasks.task import Task

__all__ = (
  'Evaluation',
  'block_models',
  'trained_model',
  'trained_model_by_block',
)

_BATCH_SIZE = 256  # test examples that every worker's model evaluates at once
# Examples of the training set, and of the test set, measured after every event
_MEASURED = 512


class Evaluation(NamedTuple):
  """Which models are evaluated, each on its part of the test set.

  Attributes:
    models: `(params, state) -> models` of one worker, each leaf [parts, ...].
    parts: the test examples of each model.
  """

  models: Callable[[PyTree, Any], PyTree]
  parts: tuple[np.ndarray, ...]


def trained_model(dataset: datasets.Dataset) -> Evaluation:
  """Evaluates the trained parameters on the whole test set.

  Args:
    dataset: the data set.

  >>> trained_model(datasets.digits()).parts[0].size
  359
  """

  def models(params, state):
    return jax.tree.map(lambda x: x[None], params)

  return Evaluation(models=models, parts=(np.arange(len(dataset.test_inputs)),))


def trained_model_by_block(
  dataset: datasets.Dataset, *, blocks: int
) -> Evaluation:
  """Evaluates the trained parameters on each block of classes separately.

  Args:
    dataset: the data set, with classes.
    blocks: the number of blocks, as in the feed `class_blocks`.
  """

  def models(params, state):
    return jax.tree.map(
      lambda x: jnp.broadcast_to(x, (blocks, *x.shape)), params
    )

  return Evaluation(models=models, parts=_parts_by_block(dataset, blocks))


def block_models(dataset: datasets.Dataset, *, blocks: int) -> Evaluation:
  """Evaluates the model that the algorithm keeps for each block (`models` of its state) on it.

  Args:
    dataset: the data set, with classes.
    blocks: the number of blocks, as in the algorithm and the feed
      `class_blocks`.
  """

  def models(params, state):
    found = optax.tree.get(state, 'models')
    if found is None or any(len(x) != blocks for x in jax.tree.leaves(found)):
      raise ValueError(
        f'block_models needs an algorithm that keeps {blocks} models, as mm_psgd and mc_psgd do'
      )
    return found

  return Evaluation(models=models, parts=_parts_by_block(dataset, blocks))


def measure_function(
  evaluation: Evaluation,
  *,
  workers: runtime.Workers,
  task: Task,
) -> Callable[[PyTree], dict[str, float]]:
  """Returns the function that measures rows `{'params', 'state', 'batch_stats'}`.

  Args:
    evaluation: which models are evaluated.
    workers: the runtime.
    task: the task, with the test set.

  Returns:
    `rows -> measures`. `consensus_distance` is that of the workers' models.
    `test_loss` and, for classes, `accuracy` are those of
    the model averaged over workers. `_worst` is appended for the worst worker's
    model, and `_part0`, `_part1`, ... for the averaged model on each part, if
    there are several.
  """
  test_batches, part_of_batch = _batches(task.data, evaluation.parts)
  # Every device has the whole test set, and every process reads the results.
  whole = workers.replicated
  test = jax.jit(lambda x: x, out_shardings=whole)(
    (test_batches, part_of_batch)
  )

  @functools.partial(jax.jit, out_shardings=whole)
  def batch_sums(rows, test):
    # [workers, parts, ...]
    local = workers.spmd(evaluation.models)(rows['params'], rows['state'])
    averaged = runtime.average(local)
    local_stats = rows['batch_stats']
    averaged_stats = runtime.average(local_stats)
    all_equal = _rows_are_equal((local, local_stats))

    def evaluate(_, x):
      batch, part = x
      batch_per_worker = jax.tree.map(
        lambda x: jnp.broadcast_to(x, (workers.count, *x.shape)), batch
      )
      sums_of_averaged = task.evaluate(
        jax.tree.map(lambda x: x[part], averaged), batch, averaged_stats
      )
      # Most methods end a step with equal models: those are evaluated once.
      sums_of_local = jax.lax.cond(
        all_equal,
        lambda: jax.tree.map(
          lambda x: jnp.broadcast_to(x, (workers.count, *x.shape)),
          sums_of_averaged,
        ),
        lambda: workers.spmd(task.evaluate)(
          jax.tree.map(lambda x: x[:, part], local),
          batch_per_worker,
          local_stats,
        ),
      )
      return None, (sums_of_averaged, sums_of_local)

    sums = jax.lax.scan(evaluate, None, test)[1]
    return sums, runtime.consensus_distance(rows['params'])

  def measure(rows):
    # Add up the batches of each part: [parts] for the averaged model, [parts,
    # workers] for others.
    sums, distance = batch_sums(rows, test)
    in_part = part_of_batch == np.arange(len(evaluation.parts))[:, None]
    averaged, local = jax.tree.map(
      lambda x: in_part @ np.asarray(x, np.float64), sums
    )
    whole = task.measures(_sum_over_parts(averaged))
    by_worker = task.measures(_sum_over_parts(local))
    by_part = task.measures(averaged)

    result = {'consensus_distance': float(distance)}
    for name, value in whole.items():
      worst = np.min if name == 'accuracy' else np.max
      result[name] = float(value)
      result[f'{name}_worst'] = float(worst(by_worker[name]))
      if len(evaluation.parts) > 1:
        result |= {
          f'{name}_part{k}': float(x) for k, x in enumerate(by_part[name])
        }
    return result

  return measure


def on_samples(
  task: Task, seed: int
) -> Callable[[PyTree], dict[str, jax.Array]]:
  """Returns a function of parameters that measures them on random examples, always the same."""
  rng = np.random.default_rng(seed)

  def sample(inputs, targets):
    chosen = np.sort(rng.permutation(len(inputs))[:_MEASURED])
    inputs = jnp.asarray(inputs[chosen])
    return inputs, jnp.asarray(targets[chosen]), jnp.ones(len(inputs))

  train = sample(task.data.inputs, task.data.targets)
  test = sample(task.data.test_inputs, task.data.test_targets)

  def measure(params):
    in_training = task.measures(task.evaluate(params, train, {}))
    return {
      'loss': in_training['test_loss'],
      **task.measures(task.evaluate(params, test, {})),
    }

  return measure


def on_test_set(task: Task, params: PyTree) -> dict[str, float]:
  """Returns the metrics of one model on the whole test set."""
  data = task.data
  batch = (data.test_inputs, data.test_targets, jnp.ones(len(data.test_inputs)))
  sums = jax.jit(task.evaluate)(params, batch, {})
  return task.measures({name: float(value) for name, value in sums.items()})


def _rows_are_equal(rows: PyTree) -> jax.Array:
  """Returns whether all workers have the same values."""
  equal = [jnp.all(x == x[:1]) for x in jax.tree.leaves(rows)]
  return jnp.all(jnp.stack(equal))


def _parts_by_block(
  dataset: datasets.Dataset, count: int
) -> tuple[np.ndarray, ...]:
  block = blocks.of_classes(dataset, dataset.test_targets, blocks=count)
  return tuple(np.flatnonzero(block == m) for m in range(count))


def _sum_over_parts(sums: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
  return jax.tree.map(lambda x: x.sum(0), sums)


def _batches(
  dataset: datasets.Dataset, parts: tuple[np.ndarray, ...]
) -> tuple[tuple[np.ndarray, ...], np.ndarray]:
  """Cuts the parts of the test set into batches of one size.

  Returns:
    Inputs, targets and masks, each [batches, examples, ...], and the part of
    each batch [batches].
  """
  size = min(_BATCH_SIZE, max(part.size for part in parts))
  inputs = []
  targets = []
  masks = []
  part_of_batch = []
  for k, part in enumerate(parts):
    for x, y, mask in batches.evaluation_batches(
      dataset.test_inputs[part], dataset.test_targets[part], size
    ):
      inputs.append(x)
      targets.append(y)
      masks.append(mask)
      part_of_batch.append(k)
  return (np.stack(inputs), np.stack(targets), np.stack(masks)), np.array(
    part_of_batch
  )
