"""Measures models on the test set. Evaluation changes nothing.

A config names one of `__all__` and its keyword arguments.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import parallel, runtime
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import batches, blocks, datasets
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.tasks import iterates, placement
from jax_dsgd.trainer.tasks.task import MAX_LOGIT, Task, max_logit, total

__all__ = (
  'Evaluation',
  'block_models',
  'trained_model',
  'trained_model_by_block',
)

_CALL_BYTES = 16 << 20  # of test examples in one compiled call
_SAMPLED = 512  # training examples that `sampled_loss` measures


class Evaluation(NamedTuple):
  """Which models are evaluated, each on its part of the test set.

  Attributes:
    models: `(params, state) -> models` of one worker, each leaf [parts, ...].
    parts: the test examples of each model.
  """

  models: Callable[[PyTree, Any], PyTree]
  parts: tuple[np.ndarray | range, ...]


def trained_model(dataset: datasets.Dataset) -> Evaluation:
  """Evaluates the trained parameters on the whole test set.

  Args:
    dataset: the data set.

  >>> trained_model(datasets.digits()).parts[0].size
  359
  """

  def models(params, state):
    return jax.tree.map(lambda x: x[None], iterates.evaluated(params, state))

  # No index array grows with a corpus.
  every = range if isinstance(dataset, corpora.Corpus) else np.arange
  return Evaluation(models=models, parts=(every(len(dataset.test_inputs)),))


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
      lambda x: jnp.broadcast_to(x, (blocks, *x.shape)),
      iterates.evaluated(params, state),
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
    found = next(iter(leaves.fields(state, 'models')), None)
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
  batch_size: int = 256,
  most: int | None = None,
) -> Callable[..., dict[str, float]]:
  """Returns the function that measures rows `{'params', 'state', 'batch_stats'}`.

  Args:
    evaluation: which models are evaluated.
    workers: the runtime.
    task: the task, with the test set.
    batch_size: the examples that a worker evaluates at once.
    most: a cap on the examples of each part, which are then evenly spaced.

  Returns:
    `(rows, frozen=None) -> measures`. `consensus_distance` is that of the workers' models.
    `test_loss` and, for classes, `accuracy` are those of
    the model averaged over workers. `_worst` is appended for the worst worker's
    model, and `_part0`, `_part1`, ... for the averaged model on each part, if
    there are several.
  """
  parts = [_spaced(part, most) for part in evaluation.parts]
  largest = max(map(len, parts))
  size = min(batch_size, largest)
  example_bytes = (
    task.data.test_inputs[:1].nbytes + task.data.test_targets[:1].nbytes
  )
  count = min(
    -(-largest // size),
    max(_CALL_BYTES // (size * example_bytes), workers.count),
  )
  batch_sums = sums_function(evaluation, workers=workers, task=task)

  def measure(rows, frozen=None):
    totals = []
    distance = 0.0
    for k, part in enumerate(parts):
      calls = []
      for test in _chunks(task.data, part, (count, size)):
        sums, distance = jax.device_get(batch_sums(rows, frozen, test, k))
        calls.append(sums)
      totals.append([_over_batches(x) for x in zip(*calls, strict=True)])
    # [parts] for the averaged model, [parts, workers] for the workers' own.
    averaged, local = jax.tree.map(lambda *x: np.stack(x), *totals)
    whole = task.measures(total(averaged))
    by_worker = task.measures(total(local))
    by_part = task.measures(averaged)

    result = {'consensus_distance': float(distance)}
    for name, value in whole.items():
      worst = np.min if name == 'accuracy' else np.max
      result[name] = float(value)
      if (
        name not in averaged or name == MAX_LOGIT
      ):  # A user's metric has no known worst.
        result[f'{name}_worst'] = float(worst(by_worker[name]))
      if len(evaluation.parts) > 1:
        result |= {
          f'{name}_part{k}': float(x) for k, x in enumerate(by_part[name])
        }
    return result

  return measure


def sums_function(
  evaluation: Evaluation, *, workers: runtime.Workers, task: Task
) -> Any:
  """Returns the compiled function that evaluates batches [batches, examples, ...] of one part.

  It returns the sums of the averaged model [batches], those of the workers'
  models [batches, workers], and the consensus distance, on every process.
  """

  def evaluate(frozen, model, batch):
    params, batch_stats = model
    return task.with_frozen(frozen).evaluate(params, batch, batch_stats)

  @functools.partial(jax.jit, out_shardings=workers.replicated)
  def batch_sums(rows, frozen, test, part):
    local = workers.spmd(evaluation.models)(rows['params'], rows['state'])
    local = (jax.tree.map(lambda x: x[:, part], local), rows['batch_stats'])
    shared = (frozen, runtime.average(local))
    count = len(test[0])

    def deal(x):
      """Gives each worker its share of the batches: [turns, workers, examples, ...]."""
      padding = [(0, -count % workers.count)] + [(0, 0)] * (x.ndim - 1)
      return jnp.pad(x, padding).reshape(-1, workers.count, *x.shape[1:])

    def of_averaged(batch):
      run = placement.spmd(
        workers, lambda x, batch: evaluate(x[0], x[1], batch), shared
      )
      return run(placement.over_shards(batch, workers))

    def of_local(batch):
      batch = placement.over_shards(workers.replicate(batch), workers)
      return placement.spmd(workers, evaluate, frozen)(local, batch)

    averaged = jax.lax.map(of_averaged, jax.tree.map(deal, test))
    averaged = jax.tree.map(lambda x: x.reshape(-1)[:count], averaged)
    # Most methods end a step with equal models: those are evaluated once.
    by_worker = jax.lax.cond(
      _rows_are_equal(local),
      lambda: jax.tree.map(
        lambda x: x[:, None].repeat(workers.count, 1), averaged
      ),
      lambda: jax.lax.map(of_local, test),
    )
    return (averaged, by_worker), runtime.consensus_distance(rows['params'])

  return batch_sums


def sampled_loss(
  task: Task, seed: int, batch_size: int
) -> Callable[[PyTree], jax.Array]:
  """Returns the loss of parameters on random training examples, always the same."""
  inputs, targets = task.data.inputs, task.data.targets
  rng = np.random.default_rng(seed)
  chosen = np.sort(rng.permutation(len(inputs))[:_SAMPLED])
  size = min(batch_size, len(chosen))
  cut = batches.evaluation_batches(inputs[chosen], targets[chosen], size)
  examples = jax.tree.map(lambda *x: jnp.asarray(np.stack(x)), *cut)

  @jax.jit
  def loss(params):
    sums = jax.lax.map(lambda x: task.evaluate(params, x, {}), examples)
    return task.measures(total(sums))['test_loss']

  return loss


def on_test_set(
  task: Task, params: PyTree, batch_size: int = 32, most: int | None = None
) -> dict[str, float]:
  """Returns the metrics of one model on the test set, or on `most` of its examples."""
  data = task.data
  evaluate = jax.jit(task.evaluate)
  params = jax.device_put(params)
  part = _spaced(range(len(data.test_inputs)), most)
  sums = [
    jax.device_get(evaluate(params, batch, {}))
    for batch in _chunks(data, part, (batch_size,))
  ]
  return of_batches(task, sums)


def of_batches(task: Task, sums: Sequence[PyTree]) -> dict[str, float]:
  """Returns the metrics of one model, from what `Task.evaluate` returned for each batch."""
  totals = total(jax.tree.map(lambda *x: np.array(x, np.float64), *sums))
  return {name: float(x) for name, x in task.measures(totals).items()}


def with_worst(measured: Mapping[str, float]) -> dict[str, float]:
  """Adds the metrics of the worst worker's model to those of the only model."""
  return {name + x: y for name, y in measured.items() for x in ('', '_worst')}


def with_max_logit(
  parts: parallel.StagedModel, of_layer: Callable[..., jax.Array]
) -> parallel.StagedModel:
  """Adds `MAX_LOGIT` to the parts of `Task.evaluate`. It travels with the activation.

  Args:
    parts: their batch is `(inputs, targets, mask)`, and their result the sums.
    of_layer: `(params, x) -> [B, T]`, the largest attention logits of one layer.
  """

  def first(params, batch, **keywords):
    x = parts.first(params, batch, **keywords)
    return x, jnp.full(batch[0].shape[:2], -jnp.inf, jnp.float32)

  def layer(params, carry, **keywords):
    x, largest = carry
    largest = jnp.maximum(largest, of_layer(params, x))
    return parts.layer(params, x, **keywords), largest

  def last(params, carry, batch, **keywords):
    x, largest = carry
    sums = parts.last(params, x, batch, **keywords)
    return sums | max_logit(largest, *batch[1:])

  return parts._replace(first=first, layer=layer, last=last)


def _rows_are_equal(rows: PyTree) -> jax.Array:
  """Returns whether all workers have the same values."""
  equal = [jnp.all(x == x[:1]) for x in jax.tree.leaves(rows)]
  return jnp.all(jnp.stack(equal))


def _parts_by_block(
  dataset: datasets.Dataset, count: int
) -> tuple[np.ndarray, ...]:
  block = blocks.of_classes(dataset, dataset.test_targets, blocks=count)
  return tuple(np.flatnonzero(block == m) for m in range(count))


def _over_batches(calls: Sequence[PyTree]) -> dict[str, np.ndarray]:
  sums = jax.tree.map(lambda *x: np.concatenate(x, dtype=np.float64), *calls)
  # Added in order, so that equal models get equal sums.
  return {
    name: x.max(0) if name == MAX_LOGIT else x.cumsum(0)[-1]
    for name, x in sums.items()
  }


def _spaced(part: np.ndarray | range, most: int | None) -> np.ndarray | range:
  if most is None or len(part) <= most:
    return part
  return np.array([part[i * len(part) // most] for i in range(most)])


def _chunks(
  dataset: datasets.Dataset, part: np.ndarray | range, shape: tuple[int, ...]
) -> Iterator[tuple[np.ndarray, ...]]:
  """Reads test examples as inputs, targets and masks with these leading axes."""
  size = math.prod(shape)
  for start in range(0, max(len(part), 1), size):
    chosen = np.asarray(part[start : start + size], np.int64)
    mask = (np.arange(size) < len(chosen)).astype(np.float32).reshape(shape)
    chosen = np.resize(chosen, shape)
    yield dataset.test_inputs[chosen], dataset.test_targets[chosen], mask
