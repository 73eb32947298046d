"""Step-ahead error feedback against plain error feedback, on an MLP for MNIST.

Eight workers send signs in both directions, with momentum 0.9, and average their
residuals every 20 steps, as in the code of arXiv 2008.05823. The paper trains
ResNets.
"""

from __future__ import annotations

import functools

from experiments.papers import emulation, study, tasks
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import algorithms, compressors
from jax_dsgd.trainer.data import splits

SEEDS = (0, 1, 2, 3, 4)
WORKERS = 8
STEPS = 1500

_signs = functools.partial(
  algorithms.saef_sgd,
  compressor=compressors.scaled_sign(),
  server_compressor=compressors.scaled_sign(),
)
METHODS = {
  'all-reduce': algorithms.allreduce_sgd,
  'error feedback': functools.partial(_signs, step_ahead=0.0),
  'step-ahead': _signs,
  'step-ahead, averaged residuals': functools.partial(_signs, average_every=20),
}


@functools.cache
def _workers(name: str) -> emulation.Emulation:
  def method(learning_rate):
    schedule = emulation.cosine(learning_rate, STEPS)
    return METHODS[name](schedule, momentum=0.9, **AXIS)

  return emulation.Emulation(tasks.mnist(128, side=14), method, WORKERS)


@study.kept
def run(name: str, seed: int, **values: float) -> study.Metrics:
  """Returns the metrics of the last model, and the training loss halfway."""
  workers = _workers(name)
  parts = splits.iid(workers.task.dataset, WORKERS, seed=seed)
  indices = emulation.batches(parts, STEPS, 16, seed)
  rows = workers.init(seed, **values)
  metrics = []
  for half in (indices[:, : STEPS // 2], indices[:, STEPS // 2 :]):
    rows = workers.advance(rows, half, **values)
    metrics.append(workers.task.metrics(emulation.model(rows)))
  return metrics[1] | {'halfway': metrics[0]['loss']}


def table() -> study.Table:
  """Returns the losses of each method, at the learning rate with the lowest last one."""
  rows = []
  for name in METHODS:
    values = study.tuned(run, name, start={'learning_rate': 0.1}, by='loss')
    runs = study.by_seed(run, name, seeds=SEEDS, **values)
    rows.append(
      {
        'Method': name,
        Column('Training loss halfway', '', '.3f'): runs['halfway'],
        Column('Training loss at the end', '', '.4f'): runs['loss'],
        Column('Test accuracy', '%', '.2f'): runs['accuracy'],
        study.TUNED: study.text(values),
      }
    )
  note = '1,500 steps on images of 14 x 14 pixels.'
  return study.Table(rows, note, SEEDS, needs_data=True)
