"""SASG, top-k and SGD on MNIST: uploads until the test accuracy is above 98 %.

Settings and published figures are those of `FullConnect_MNIST.ipynb` and
`log_seed/FC-MNIST.txt` in github.com/xiaogdeng/SASG (bdbbc41), the code of arXiv
2112.04088. The authors add the updates of 10 workers at a learning rate of 0.005,
which is their mean at 0.05. Their rule sums 9 steps and forces an upload after 11;
ours has 10 for both.
"""

from __future__ import annotations

import functools
import math

import numpy as np

from experiments.papers import emulation, study, tasks
from experiments.records import Column
from jax_dsgd import algorithms, ledger
from jax_dsgd.trainer.data import splits

SEEDS = (0, 1)
WORKERS = 10
BATCH = 10
EPOCHS = 20
TEST_EVERY = 100
METHODS = {
  'SGD': functools.partial(algorithms.allreduce_sgd, 0.05),
  'top 1 %': functools.partial(algorithms.topk_sgd, 0.05, 0.01),
  'SASG': functools.partial(algorithms.sasg, 0.05, 0.01, weight=100.0),
}
# The uploads of the authors' five seeds
PUBLISHED = {
  'SGD': (69_000, 66_000, 55_000, 56_000, 59_000),
  'top 1 %': (69_000, 66_000, 55_000, 51_000, 70_000),
  'SASG': (27_029, 24_312, 23_791, 21_624, 22_121),
}


@study.kept
def run(name: str, seed: int) -> study.Metrics:
  """Returns the steps and the uploads to the target."""
  task = tasks.mnist(512)
  method = functools.partial(METHODS[name], **emulation.AXIS)
  workers = emulation.Emulation(task, method, WORKERS)
  parts = splits.iid(task.dataset, WORKERS, seed=seed)
  steps = EPOCHS * len(parts[0]) // BATCH
  indices = emulation.batches(parts, steps, BATCH, seed)
  # In the first step, every worker uploads.
  first = workers.advance(workers.init(seed), indices[:, :1])
  upload_bytes = np.max(ledger.bytes_sent(first[1]))
  rows = workers.init(seed)
  for end in range(TEST_EVERY, steps + 1, TEST_EVERY):
    rows = workers.advance(rows, indices[:, end - TEST_EVERY : end])
    if task.test_metrics(emulation.model(rows))['accuracy'] > 98.005:
      uploads = np.sum(ledger.bytes_sent(rows[1])) / upload_bytes
      return {'steps': end, 'uploads': uploads}
  return {'steps': math.inf, 'uploads': math.inf}


def table() -> study.Table:
  """Returns the uploads of each method beside the published ones."""
  rows = []
  for name, published in PUBLISHED.items():
    runs = study.by_seed(run, name, seeds=SEEDS)
    rows.append(
      {
        'Method': name,
        Column('Published uploads', '', ',.0f'): np.mean(published),
        'Range of their 5 seeds': f'{min(published):,} to {max(published):,}',
        Column('Our uploads', '', ',.0f'): runs['uploads'],
        Column('Our steps', '', ',.0f'): runs['steps'],
      }
    )
  note = 'Until the test accuracy is above 98 %.'
  return study.Table(rows, note, SEEDS, needs_data=True)
