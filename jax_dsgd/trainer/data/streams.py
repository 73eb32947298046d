"""Streams: the one interface through which engines get training data.

The batch of a worker is a pure function of the step. So a run resumes without
any state of its input, and each process reads only for its own workers.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import transforms
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.data import datasets, feeds

Batch = tuple[Any, ...]  # inputs and targets
BatchAt = Callable[[jax.Array, jax.Array], Batch]


class Steps(NamedTuple):
  """The input of consecutive steps, each leaf [workers, steps, ...].

  Attributes:
    batch: inputs and targets.
    examples: how many examples of each batch count, the first ones; None for all.
    control: the extra argument `control` of the algorithm, or None.
  """

  batch: Batch
  examples: np.ndarray | None
  control: transforms.Control | None


class Stream(NamedTuple):
  """The batches of a run, for the host and for compiled programs.

  Attributes:
    read: `(step, steps, workers) -> Steps`, from `step` on, for the workers with
      these indices.
    on_device: `steps -> batch_at`. `batch_at(step, worker)` is the same batch as
      that of `read`, for traced arguments and `step < steps`. It is for
      asynchronous workers, each of which is at a step of its own.
  """

  read: Callable[[int, int, np.ndarray], Steps]
  on_device: Callable[[int], BatchAt]


def from_feed(dataset: datasets.Dataset, feed: feeds.Feed) -> Stream:
  """Returns the stream of the examples that a feed selects.

  >>> feed = feeds.own_parts([np.arange(8), np.arange(8, 16)], 4, workers=2)
  >>> from_feed(datasets.digits(), feed).read(10, 3, np.array([1])).batch[1].shape
  (1, 3, 4)
  """

  def read(step, steps, workers):
    by_step = (
      feed.indices(step, steps),
      feed.examples(step, steps),
      feed.control(step, steps),
    )
    indices, examples, control = jax.tree.map(
      lambda x: np.swapaxes(x, 0, 1)[workers], by_step
    )
    batch = (dataset.inputs[indices], dataset.targets[indices])
    return Steps(batch=batch, examples=examples, control=control)

  def on_device(steps):
    order = feed.indices(0, steps)  # [steps, workers, batch]
    rows = slice(None)
    if not isinstance(dataset.inputs, np.ndarray):
      # Of a corpus, only the windows of the run go to the device.
      rows = np.unique(order)
      order = np.searchsorted(rows, order)
    indices = jnp.asarray(order)
    inputs = jnp.asarray(dataset.inputs[rows])
    targets = jnp.asarray(dataset.targets[rows])

    def batch_at(step, worker):
      chosen = indices[step, worker]
      return inputs[chosen], targets[chosen]

    return batch_at

  return Stream(read=read, on_device=on_device)


@contextlib.contextmanager
def prefetched(
  stream: Stream,
  *,
  start: int,
  stop: int,
  workers: np.ndarray,
  ahead: int = 128,
) -> Iterator[Callable[[int], Steps]]:
  """Yields `take(count)`, which returns the next steps, while grain reads ahead.

  Args:
    stream: the stream, which is read in one other thread.
    start: the first step.
    stop: the step before which reading ends.
    workers: the indices of the workers to read for.
    ahead: the number of steps in the buffer.
  """
  extras.require('lm')
  import grain

  steps = grain.MapDataset.range(start, max(start, stop)).map(
    lambda step: stream.read(step, 1, workers)
  )
  options = grain.ReadOptions(num_threads=1, prefetch_buffer_size=ahead)
  iterator = iter(steps.to_iter_dataset(options))

  def take(count: int) -> Steps:
    taken = list(itertools.islice(iterator, count))
    if len(taken) < count:
      raise ValueError(f'prefetched: {count} more steps would pass stop={stop}')
    return jax.tree.map(lambda *xs: np.concatenate(xs, axis=1), *taken)

  with contextlib.closing(iterator):
    yield take


def key_at(seed: int, step: jax.Array, worker: jax.Array) -> jax.Array:
  """Returns the random key of one step of an asynchronous worker."""
  return jax.random.fold_in(
    jax.random.fold_in(jax.random.key(seed), worker), step
  )
