"""Batches as a pure function of the step, so that a resumed run continues where it stopped."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from jax_dsgd._internal import checks

__all__ = ('Batches', 'evaluation_batches', 'worker_batch')


class Batches:
  """The examples that each worker sees at each step.

  Each worker goes through its own part in epochs, each epoch in a new random
  order. That order depends only on the seed, the worker and the epoch. If all
  epochs of a worker are written one after the other, step t takes the entries t
  * B to t * B + B - 1. So an epoch may end inside a batch, and a part smaller
  than B appears several times in one batch. The result does not depend on the
  number of processes, nor on the steps asked for before.

  Args:
    parts: one index array per worker, as returned by the functions of `splits`.
    batch_size: B, the number of examples per worker and step.
    seed: the seed of the random orders.

  Raises:
    ValueError: if the batch size or the seed is out of range, or if a part is
      empty.

  >>> batches = Batches([np.array([0, 1, 2]), np.array([3, 4])], 2)
  >>> batches.indices(0).shape, batches.epoch_steps
  ((1, 2, 2), 2)
  >>> sorted(batches.indices(0, 3)[:, 1].ravel().tolist())
  [3, 3, 3, 4, 4, 4]
  """

  def __init__(
    self, parts: Sequence[np.ndarray], batch_size: int, *, seed: int = 0
  ):
    self._batch_size = checks.integer('batch_size', batch_size)
    self._seed = checks.integer('seed', seed, at_least=0)
    self._parts = [np.asarray(part, np.int32) for part in parts]
    if not self._parts:
      raise ValueError('parts must hold one index array per worker, got none')
    for worker, part in enumerate(self._parts):
      if part.ndim != 1 or not part.size:
        raise ValueError(
          f'parts[{worker}] must be a non-empty vector, got shape {part.shape}'
        )
    # worker -> its latest epoch and order
    self._orders: dict[int, tuple[int, np.ndarray]] = {}

  @property
  def epoch_steps(self) -> int:
    """The number of steps in which the worker with the largest part sees all of it."""
    largest = max(part.size for part in self._parts)
    return -(-largest // self._batch_size)

  def indices(self, step: int, steps: int = 1) -> np.ndarray:
    """Returns the examples of several consecutive steps.

    Args:
      step: the first step, counted from 0.
      steps: the number of steps.

    Returns:
      int32 indices into the training set, [steps, workers, batch_size].

    Raises:
      ValueError: if step is negative, or steps is less than 1.
    """
    start = checks.integer('step', step, at_least=0) * self._batch_size
    count = checks.integer('steps', steps) * self._batch_size
    per_worker = [
      self.examples(worker, start, count) for worker in range(len(self._parts))
    ]
    examples = np.stack(per_worker, axis=1)  # [steps * batch_size, workers]
    return examples.reshape(steps, self._batch_size, -1).swapaxes(1, 2)

  def examples(self, worker: int, start: int, count: int) -> np.ndarray:
    """Returns `count` examples of a worker, from entry `start` of its epochs on."""
    size = self._parts[worker].size
    first_epoch, offset = divmod(start, size)
    last_epoch = (start + count - 1) // size
    orders = [
      self._order(worker, epoch) for epoch in range(first_epoch, last_epoch + 1)
    ]
    return np.concatenate(orders)[offset : offset + count]

  def _order(self, worker: int, epoch: int) -> np.ndarray:
    """Returns a worker's part in the order of an epoch. The latest order is cached."""
    cached_epoch, order = self._orders.get(worker, (-1, self._parts[worker]))
    if epoch != cached_epoch:
      rng = np.random.default_rng((self._seed, worker, epoch))
      order = rng.permutation(self._parts[worker])
      self._orders[worker] = (epoch, order)
    return order


def evaluation_batches(
  inputs: np.ndarray, targets: np.ndarray, batch_size: int
) -> Iterator[tuple[np.ndarray, np.ndarray, np.ndarray]]:
  """Cuts a test set into batches of equal shape; pads the last one with zeros.

  Args:
    inputs: [N, ...].
    targets: [N, ...].
    batch_size: B, the number of examples per batch.

  Returns:
    An iterator over (inputs [B, ...], targets [B, ...], mask [B]). The mask is
    float32: 1 for an example, 0 for padding.

  Raises:
    ValueError: if the batch size is out of range, or if the numbers of inputs
      and targets differ.

  >>> [mask.tolist() for _, _, mask in evaluation_batches(np.ones(3), np.ones(3), 2)]
  [[1.0, 1.0], [1.0, 0.0]]
  """
  size = checks.integer('batch_size', batch_size)
  if len(inputs) != len(targets):
    raise ValueError(
      f'inputs and targets must be equally many, got {len(inputs)}, {len(targets)}'
    )

  def batch(array: np.ndarray, start: int) -> np.ndarray:
    examples = array[start : start + size]
    padding = [(0, size - len(examples))] + [(0, 0)] * (array.ndim - 1)
    return np.pad(examples, padding)

  mask = np.ones(len(inputs), np.float32)
  return (
    (batch(inputs, start), batch(targets, start), batch(mask, start))
    for start in range(0, len(inputs), size)
  )


def worker_batch(global_batch: int, workers: int) -> int:
  """Returns the number of examples per worker in a global batch.

  Args:
    global_batch: the number of examples per step over all workers.
    workers: the number of workers.

  Returns:
    `global_batch / workers`.

  Raises:
    ValueError: if the batch cannot be divided evenly; the message names the
      nearest sizes that can.

  >>> worker_batch(256, 8)
  32
  """
  checks.integer('workers', workers)
  share, rest = divmod(checks.integer('global_batch', global_batch), workers)
  if rest:
    nearest = ' or '.join(str(n * workers) for n in (share, share + 1) if n)
    raise ValueError(
      f'global_batch must be a multiple of the {workers} workers, got {global_batch}; '
      f'the nearest are {nearest}'
    )
  return share
