"""BVR-L-SGD against local SGD, SCAFFOLD and minibatch SGD, as label skew rises.

Ten workers train an MLP with one hidden layer on MNIST, for 100 rounds. A share
of each worker's examples has its own class. Local methods take 16 steps per round.
The first, in which BVR-L-SGD estimates the mean gradient, has as many examples as
a round of the others, as in arXiv 2102.03198.
"""

from __future__ import annotations

import functools

import jax
import numpy as np

from experiments.benchmarks import reporting
from experiments.papers import emulation, study, tasks
from experiments.records import Column
from jax_dsgd import algorithms

SEEDS = (0, 1, 2)
WORKERS = 10
ROUNDS = 100
PERIOD = 16
BATCH = 16
OWN_SHARES = (0.1, 0.5, 0.9)
METHODS = {
  'minibatch SGD': algorithms.allreduce_sgd,
  'local SGD': functools.partial(algorithms.local_sgd, period=PERIOD),
  'SCAFFOLD': functools.partial(algorithms.scaffold, period=PERIOD),
  'BVR-L-SGD': functools.partial(algorithms.bvr_l_sgd, period=PERIOD, stage=2),
}


def _smooth_mlp(layers: list[dict[str, jax.Array]], x: jax.Array) -> jax.Array:
  """The method compares gradients at nearby points, so it needs a smooth loss."""
  hidden = jax.nn.softplus(tasks.apply_mlp(layers[:1], x))
  return tasks.apply_mlp(layers[1:], hidden)


@functools.cache
def _workers(name: str) -> emulation.Emulation:
  task = tasks.mnist(32, side=14)._replace(apply=_smooth_mlp)
  method = functools.partial(METHODS[name], **emulation.AXIS)
  return emulation.Emulation(task, method, WORKERS)


def _split(labels: np.ndarray, share: float, seed: int) -> list[np.ndarray]:
  """Gives an example to the worker of its class, or else to one of the others."""
  rng = np.random.default_rng(seed)
  other = (labels + rng.integers(1, WORKERS, labels.size)) % WORKERS
  owners = np.where(rng.random(labels.size) < share, labels, other)
  return [np.flatnonzero(owners == worker) for worker in range(WORKERS)]


@study.kept
def run(name: str, share: float, seed: int, **values: float) -> study.Metrics:
  """Returns the metrics of the last model; all methods see the same examples."""
  workers = _workers(name)
  parts = _split(workers.task.dataset.targets, share, seed)
  first = PERIOD * BATCH
  rounds = emulation.batches(parts, ROUNDS, first + (PERIOD - 1) * BATCH, seed)
  rows = workers.init(seed, **values)
  for examples in rounds.swapaxes(0, 1):
    if name == 'minibatch SGD':
      rows = workers.advance(rows, examples[:, None], **values)
    else:
      local = examples[:, first:].reshape(WORKERS, -1, BATCH)
      rows = workers.advance(rows, examples[:, None, :first], **values)
      rows = workers.advance(rows, local, **values)
  return workers.task.metrics(emulation.model(rows))


def table() -> study.Table:
  """Returns the training loss of each method and skew, with a tuned learning rate."""
  rows = []
  for name in METHODS:
    row: dict[Column | str, object] = {'Method': name}
    values = {'learning_rate': 0.4}
    for share in OWN_SHARES:
      values = study.tuned(run, name, share, start=values, by='loss')
      runs = study.by_seed(run, name, share, seeds=SEEDS, **values)
      row[Column(f'Own class: {100 * share:.0f} %', '', '.3f')] = runs['loss']
      row[reporting.Detail(f'Tuned at {share}')] = study.text(values)
    rows.append(row)
  note = 'Training loss after 100 rounds, on images of 14 x 14 pixels.'
  return study.Table(rows, note, SEEDS, needs_data=True)
