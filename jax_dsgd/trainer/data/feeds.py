"""Feeds: the examples that workers see at each step, and the `control` that comes with them.

A config names one of the functions in `__all__` and its keyword arguments.
Every feed is a pure function of the step, so that a resumed run continues where
it stopped.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import transforms
from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import batches, blocks, datasets

__all__ = ('Feed', 'class_blocks', 'drawn_clients', 'global_order', 'own_parts')


def _none(step: int, steps: int = 1) -> None:
  return None


class Feed(NamedTuple):
  """The examples and the control of each step, for all workers.

  Attributes:
    indices: (step, steps=1) -> integer indices into the training set, [steps,
      workers, batch_size].
    control: (step, steps=1) -> the extra argument `control` with leaves [steps,
      workers], or None.
    examples: (step, steps=1) -> int32 [steps, workers], how many examples of
      each batch count, the first ones; or None if all do.
  """

  indices: Callable[..., np.ndarray]
  control: Callable[..., transforms.Control | None] = _none
  examples: Callable[..., np.ndarray | None] = _none


def mask(examples: jax.Array, batch_size: int) -> jax.Array:
  """Returns 1 for the first examples of each batch and 0 for the others, [..., batch_size].

  >>> mask(jnp.array([3, 1]), 3).tolist()
  [[1.0, 1.0, 1.0], [1.0, 0.0, 0.0]]
  """
  shape = (*examples.shape, batch_size)
  number = jax.lax.broadcasted_iota(jnp.int32, shape, examples.ndim)
  return (number < examples[..., None]).astype(jnp.float32)


def own_parts(
  parts: Sequence[np.ndarray], batch_size: int, *, workers: int, seed: int = 0
) -> Feed:
  """Each worker goes through its own part of the data in epochs, see `batches.Batches`.

  Args:
    parts: one index array per worker.
    batch_size: the number of examples per worker and step.
    workers: the number of workers.
    seed: the seed of the random orders.

  Raises:
    ValueError: if the numbers of parts and workers differ, or if `Batches`
      refuses an argument.

  >>> own_parts([np.arange(4), np.arange(4, 8)], 2, workers=2).indices(0, 3).shape
  (3, 2, 2)
  """
  if len(parts) != workers:
    raise ValueError(
      f'own_parts: parts must be one per worker, got {len(parts)} for {workers}'
    )
  return Feed(batches.Batches(parts, batch_size, seed=seed).indices)


def global_order(
  dataset: datasets.Dataset, batch_size: int, *, workers: int, seed: int = 0
) -> Feed:
  """Each step takes the next global batch of one order of the whole training set.

  The order depends on neither the workers nor the split.

  Args:
    dataset: the data set, which is shuffled in every epoch.
    batch_size: the number of examples per worker and step.
    workers: the number of workers.
    seed: the seed of the order.

  >>> four = global_order(datasets.digits(), 2, workers=4).indices(7)
  >>> two = global_order(datasets.digits(), 4, workers=2).indices(7)
  >>> np.array_equal(four.ravel(), two.ravel())
  True
  """
  batch_size = checks.integer('batch_size', batch_size)
  workers = checks.integer('workers', workers)
  examples = np.arange(len(dataset.inputs))
  order = batches.Batches([examples], workers * batch_size, seed=seed)

  def indices(step: int, steps: int = 1) -> np.ndarray:
    return order.indices(step, steps).reshape(steps, workers, batch_size)

  return Feed(indices)


def drawn_clients(
  parts: Sequence[np.ndarray],
  batch_size: int,
  *,
  workers: int,
  period: int,
  epochs: int = 1,
  seed: int = 0,
) -> Feed:
  """Samples new clients for each round, as in federated learning; each worker plays one client.

  In every round the clients are drawn uniformly without replacement. A client
  with n examples takes the first `ceil(epochs * n / batch_size)` steps of the
  round, but at most all of them, and goes through its examples in epochs of
  random order. `control` holds these numbers of steps, and n as the client's
  weight.

  Args:
    parts: one index array per client, at least as many as workers.
    batch_size: the number of examples per worker and step.
    workers: the number of clients per round.
    period: the number of steps per round.
    epochs: how often a client goes through its examples in a round.
    seed: the seed of the sampling, and of the orders.

  Raises:
    ValueError: if there are fewer clients than workers, if a part is empty, or
      if a number is below 1.

  >>> feed = drawn_clients([np.arange(3), np.arange(3, 8)], 2, workers=2, period=4)
  >>> control = feed.control(0)
  >>> sorted(zip(control.weight[0].tolist(), control.steps[0].tolist()))
  [(3.0, 2), (5.0, 3)]
  """
  batch_size = checks.integer('batch_size', batch_size)
  period = checks.integer('period', period)
  epochs = checks.integer('epochs', epochs)
  seed = checks.integer('seed', seed, at_least=0)
  sizes = np.array([np.size(part) for part in parts])
  if not sizes.all():
    raise ValueError(
      f'drawn_clients: parts[{int(sizes.argmin())}] must not be empty'
    )
  if len(parts) < workers:
    raise ValueError(
      f'drawn_clients: parts must be at least as many as the {workers} workers, got {len(parts)}'
    )

  def clients_of(round_: int) -> np.ndarray:
    rng = np.random.default_rng((seed, round_))
    return rng.choice(len(parts), workers, replace=False)

  def examples_of(round_: int, client: int) -> np.ndarray:
    """Returns the examples of a client in all steps of a round, [period, batch_size]."""
    rng = np.random.default_rng((seed, round_, int(client)))
    round_epochs = -(-period * batch_size // int(sizes[client]))
    walk = np.concatenate(
      [rng.permutation(parts[client]) for _ in range(round_epochs)]
    )
    return walk[: period * batch_size].reshape(period, batch_size)

  def round_indices(round_: int) -> np.ndarray:
    examples = [examples_of(round_, client) for client in clients_of(round_)]
    # [period, workers, batch_size]
    return np.stack(examples, axis=1).astype(np.int32)

  def indices(step: int, steps: int = 1) -> np.ndarray:
    first_round = step // period
    last_round = (step + steps - 1) // period
    whole_rounds = [
      round_indices(r) for r in range(first_round, last_round + 1)
    ]
    offset = step - first_round * period
    return np.concatenate(whole_rounds)[offset : offset + steps]

  def control(step: int, steps: int = 1) -> transforms.Control:
    clients = np.stack(
      [clients_of(t // period) for t in range(step, step + steps)]
    )
    client_steps = -(-epochs * sizes[clients] // batch_size)
    return transforms.Control(
      weight=sizes[clients].astype(np.float32),
      steps=np.minimum(client_steps, period).astype(np.int32),
    )

  return Feed(indices, control)


def class_blocks(
  parts: Sequence[np.ndarray],
  batch_size: int,
  *,
  dataset: datasets.Dataset,
  workers: int,
  steps: int,
  number: int,
  seed: int = 0,
) -> Feed:
  """All workers see the classes of one block for some steps, then those of the next block.

  Args:
    parts: one index array per worker, each with examples of every block.
    batch_size: the number of examples per worker and step.
    dataset: the data set with the classes.
    workers: the number of workers.
    steps: the number of steps per block.
    number: the number of blocks.
    seed: the seed of the random orders.

  Raises:
    ValueError: if a worker has no example of some block, or if `own_parts` or
      `blocks.of_classes` refuses an argument.

  >>> data = datasets.digits()
  >>> feed = class_blocks([np.arange(500)], 32, dataset=data, workers=1, steps=2, number=5)
  >>> [sorted(set(data.targets[rows].ravel().tolist())) for rows in feed.indices(0, 12)[::2]]
  [[0, 1], [2, 3], [4, 5], [6, 7], [8, 9], [0, 1]]
  """
  block_steps = checks.integer('steps', steps)
  block_of = blocks.of_classes(dataset, dataset.targets, blocks=number)
  feeds = []
  for block in range(number):
    block_parts = [part[block_of[part] == block] for part in parts]
    feeds.append(own_parts(block_parts, batch_size, workers=workers, seed=seed))

  def step_indices(step: int) -> np.ndarray:
    # Each block continues where it stopped in the cycle before.
    turn, step_in_turn = divmod(step, block_steps)
    cycle, block = divmod(turn, number)
    return feeds[block].indices(cycle * block_steps + step_in_turn)[0]

  def indices(step: int, steps: int = 1) -> np.ndarray:
    return np.stack([step_indices(t) for t in range(step, step + steps)])

  return Feed(indices)
