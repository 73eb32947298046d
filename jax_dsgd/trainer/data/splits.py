"""Splits of a training set over workers: pure functions, equal in every process.

Each returns one sorted int32 index array per worker. The arrays are disjoint,
none is empty, and together they are the whole training set. A config names one
of these functions (see `__all__`) and its keyword arguments.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import datasets

__all__ = ('by_client', 'classes_per_worker', 'dirichlet', 'iid')


def iid(
  dataset: datasets.Dataset, workers: int, *, seed: int = 0
) -> list[np.ndarray]:
  """Shuffles the examples and deals them out evenly; sizes differ by at most one.

  Args:
    dataset: the data set to split.
    workers: the number of parts.
    seed: the seed of the shuffle.

  Returns:
    One sorted int32 index array per worker.

  Raises:
    ValueError: if there are more workers than examples.

  >>> [part.size for part in iid(datasets.digits(), 4)]
  [360, 360, 359, 359]
  """
  rng = _generator('iid', dataset, workers, 1, seed)
  return _sorted(np.array_split(rng.permutation(len(dataset.inputs)), workers))


def dirichlet(
  dataset: datasets.Dataset,
  workers: int,
  *,
  alpha: float = 0.3,
  min_examples: int = 1,
  seed: int = 0,
  capped: bool = False,
) -> list[np.ndarray]:
  """Splits with label skew: divides each class in proportions from Dirichlet(alpha, ..., alpha).

  The parts differ in size. A worker with fewer than `min_examples` receives
  random examples of the workers that have most.

  Args:
    dataset: the data set to split, with one class label per example.
    workers: the number of parts.
    alpha: the concentration. If it is small, each worker has few classes; if it
      is large, the split is like `iid`.
    min_examples: the least size of a part.
    seed: the seed of the proportions, and of the choice of examples.
    capped: whether a worker that has reached the mean size gets no share of
      the later classes, and cuts are rounded down. For the same seed this is
      the split of Flower's NIID-Bench, unless a part must be filled up.

  Returns:
    One sorted int32 index array per worker.

  Raises:
    ValueError: if alpha <= 0, if targets are not one class per example, or if
      there are too few examples.

  >>> parts = dirichlet(datasets.digits(), 4, alpha=0.3)
  >>> sum(part.size for part in parts)
  1438

  Reference: Hsu, Qi and Brown, "Measuring the Effects of Non-Identical Data
    Distribution for Federated Visual Classification", arXiv:1909.06335;
    per-class proportions as in Yurochkin et al., arXiv:1905.12022.
  """
  if not 0 < alpha < math.inf:
    raise ValueError(f'alpha must be a number > 0, got {alpha!r}')
  labels = labels_of('dirichlet', dataset, dataset.targets)
  least = checks.integer('min_examples', min_examples)
  rng = _generator('dirichlet', dataset, workers, least, seed)

  parts = divide_classes(labels, workers, rng, alpha=alpha, capped=capped)

  # Fill up the parts that are too small.
  for part in parts:
    while len(part) < least:
      # Has more than `least`: there are at least W * least examples
      donor = max(parts, key=len)
      part.append(donor.pop(rng.integers(len(donor))))
  return _sorted(parts)


def divide_classes(
  labels: np.ndarray,
  workers: int,
  rng: np.random.Generator | np.random.RandomState,
  *,
  alpha: float,
  capped: bool,
) -> list[list[int]]:
  """Returns the parts of `dirichlet` before small ones are filled up."""
  parts: list[list[int]] = [[] for _ in range(workers)]
  for label in np.unique(labels):
    members = rng.permutation(np.flatnonzero(labels == label))
    shares = rng.dirichlet(np.full(workers, alpha))
    if capped:
      has_room = np.array([len(part) * workers < labels.size for part in parts])
      if not shares[has_room].any():  # A tiny alpha underflows.
        shares[rng.choice(np.flatnonzero(has_room))] = 1
      shares *= has_room
      shares /= shares.sum()
    cuts = np.cumsum(shares)[:-1] * members.size
    cuts = (cuts if capped else np.round(cuts)).astype(int)
    for part, piece in zip(parts, np.split(members, cuts), strict=True):
      part.extend(piece.tolist())
  return parts


def classes_per_worker(
  dataset: datasets.Dataset, workers: int, *, classes: int = 2, seed: int = 0
) -> list[np.ndarray]:
  """Splits as in FedAvg: sorts by label, cuts into shards, and deals some shards to each worker.

  There are `workers * classes` shards. If classes are balanced and a shard is
  not larger than a class, a worker sees about `classes` labels, plus one for
  each of its shards that contains the border between two classes.

  Args:
    dataset: the data set to split, with one class label per example.
    workers: the number of parts.
    classes: the number of shards per worker.
    seed: the seed of the order within a class, and of the deal.

  Returns:
    One sorted int32 index array per worker.

  Raises:
    ValueError: if targets are not one class per example, or if there are fewer
      examples than shards.

  >>> data = datasets.digits()
  >>> parts = classes_per_worker(data, 10, classes=1)
  >>> len(np.unique(data.targets[parts[0]])) <= 2
  True

  Reference: McMahan, Moore, Ramage, Hampson and Aguera y Arcas,
    "Communication-Efficient Learning of Deep Networks from Decentralized Data",
    arXiv:1602.05629.
  """
  labels = labels_of('classes_per_worker', dataset, dataset.targets)
  per_worker = checks.integer('classes', classes)
  rng = _generator('classes_per_worker', dataset, workers, per_worker, seed)
  shuffled = rng.permutation(labels.size)
  by_label = shuffled[np.argsort(labels[shuffled], kind='stable')]
  shards = np.array_split(by_label, workers * per_worker)
  deal = rng.permutation(len(shards)).reshape(workers, per_worker)
  return _sorted([np.concatenate([shards[i] for i in row]) for row in deal])


def by_client(
  dataset: datasets.Dataset, workers: int, *, seed: int = 0
) -> list[np.ndarray]:
  """Gives whole natural clients to workers, the largest first, each to the smallest worker.

  Workers are numbered by their lowest client. So if there are as many workers
  as clients, worker i has client i.

  Args:
    dataset: the data set to split.
    workers: the number of parts.
    seed: the seed of the order of clients with equally many examples.

  Returns:
    One sorted int32 index array per worker.

  Raises:
    ValueError: if there are fewer clients than workers.

  >>> from jax_dsgd.trainer.data import synthetic
  >>> data = synthetic.quadratics(clients=3, examples=2)
  >>> [part.tolist() for part in by_client(data, 3)]
  [[0, 1], [2, 3], [4, 5]]
  """
  rng = _generator('by_client', dataset, workers, 1, seed)
  clients, sizes = np.unique(dataset.clients, return_counts=True)
  if clients.size < workers:
    raise ValueError(
      f'by_client: workers must be at most {clients.size} (the clients of data set '
      f'{dataset.name!r}), got {workers}'
    )

  # Assign the largest client first, always to the worker with the fewest
  # examples.
  shuffled = rng.permutation(clients.size)
  groups: list[list[int]] = [[] for _ in range(workers)]
  loads = np.zeros(workers, int)
  for i in shuffled[np.argsort(-sizes[shuffled], kind='stable')]:
    worker = int(np.argmin(loads))
    groups[worker].append(int(clients[i]))
    loads[worker] += sizes[i]
  groups.sort(key=min)
  return _sorted(
    [np.flatnonzero(np.isin(dataset.clients, group)) for group in groups]
  )


def labels_of(
  user: str, dataset: datasets.Dataset, targets: np.ndarray
) -> np.ndarray:
  """Returns targets of a data set, and refuses those that are not one class label per example."""
  if targets.ndim != 1 or not np.issubdtype(targets.dtype, np.integer):
    raise ValueError(
      f'{user} needs one class label per example; data set {dataset.name!r} has targets of shape '
      f'{targets.shape} and type {targets.dtype}'
    )
  return targets


def _generator(
  split: str,
  dataset: datasets.Dataset,
  workers: int,
  min_examples: int,
  seed: int,
) -> np.random.Generator:
  """Checks the sizes that every split needs, and returns its random generator."""
  examples = len(dataset.inputs)
  if checks.integer('workers', workers) * min_examples > examples:
    raise ValueError(
      f'{split}: {workers} workers with at least {min_examples} examples each need more than the '
      f'{examples} examples of data set {dataset.name!r}'
    )
  return np.random.default_rng(checks.integer('seed', seed, at_least=0))


def _sorted(parts: Sequence[Sequence[int] | np.ndarray]) -> list[np.ndarray]:
  return [np.sort(np.asarray(part, np.int32)) for part in parts]
