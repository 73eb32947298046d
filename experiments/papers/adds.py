"""Learned subnets against random ones and whole models, each tuned, at equal bytes.

Ten clients predict the next character of their roles, as in the config `adds`, with
a smaller MLP. Subnets hold half of the model, and get twice the rounds. Our
equations of ADDS (arXiv 2110.15522) are a reconstruction.
"""

from __future__ import annotations

import functools

from experiments.papers import emulation, study, tasks
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import algorithms
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets, splits

SEEDS = (0, 1, 2)
CLIENTS = 10
PERIOD = 20
BATCH = 32
# The rounds, and the values at which tuning starts
METHODS = {
  'FedAvg': (60, {'learning_rate': 2.0}),
  'random subnets': (120, {'learning_rate': 2.0}),
  'learned subnets': (120, {'learning_rate': 2.0, 'mask_rate': 1.0}),
}


@functools.cache
def _workers(name: str) -> emulation.Emulation:
  dataset = datasets.shakespeare(
    sequence_length=8, test_fraction=0.02, roles=40, next_only=True
  )
  model = models.mlp(dataset, hidden=(128,), embedding=8)

  def method(learning_rate, mask_rate=0.0):
    schedule = emulation.cosine(learning_rate, METHODS[name][0] * PERIOD)
    if name == 'FedAvg':
      return algorithms.fed_avg(schedule, PERIOD, **AXIS)
    units = models.hidden_units(1)
    return algorithms.adds(
      schedule, PERIOD, units, budget=0.5, mask_rate=mask_rate, **AXIS
    )

  task = tasks.of(dataset, model.init, model.apply)
  return emulation.Emulation(task, method, CLIENTS)


@study.kept
def run(name: str, seed: int, **values: float) -> study.Metrics:
  """Returns the metrics of the whole model at the end."""
  workers = _workers(name)
  parts = splits.by_client(workers.task.dataset, CLIENTS, seed=seed)
  indices = emulation.batches(parts, METHODS[name][0] * PERIOD, BATCH, seed)
  return workers.task.test_metrics(workers.train(indices, seed, **values))


def table() -> study.Table:
  """Returns the accuracy of each tuned method."""
  rows = []
  for name, (rounds, start) in METHODS.items():
    values = study.tuned(run, name, start=start, by='test_loss')
    runs = study.by_seed(run, name, seeds=SEEDS, **values)
    rows.append(
      {
        'Method': name,
        Column('Rounds'): rounds,
        Column('Test loss', '', '.3f'): runs['test_loss'],
        Column('Test accuracy', '%', '.1f'): runs['accuracy'],
        study.TUNED: study.text(values),
      }
    )
  return study.Table(rows, 'All send about the same bytes.', SEEDS)
