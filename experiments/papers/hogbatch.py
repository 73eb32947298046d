"""Hogbatch: a CPU with small batches and a GPU with large ones train an MLP on a9a.

The devices are described, and our assumption: the CPU takes 20 us per example, the
GPU 5 ms per batch and 2 us per example. The learning rate is proportional to the
batch size, or the same for all batches, whichever is faster (arXiv 2004.08771).
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from experiments.papers import study, tasks
from experiments.records import Column
from jax_dsgd import clusters, servers, simulation
from jax_dsgd.trainer.models import losses

SEEDS = (0, 1, 2, 3, 4)
SECONDS = 1.5
TARGET = 0.33  # training loss; a constant prediction has 0.55
CPU = (clusters.constant(20e-6), 32)  # the law per example, and the batch size
GPU = (clusters.constant(2e-6, overhead=5e-3), 512)
# The devices, and the factor by which batch sizes adapt
METHODS = {
  'CPU alone': ((CPU,), 1.0),
  'GPU alone': ((GPU,), 1.0),
  'both, fixed batches': ((CPU, GPU), 1.0),
  'both, adaptive batches': ((CPU, GPU), 2.0),
}


@functools.cache
def _replay(name: str) -> tuple[np.ndarray, Callable[..., jax.Array]]:
  """Returns the times of 75 evaluations, and the function that returns their losses."""
  devices, alpha = METHODS[name]
  laws, sizes = zip(*devices, strict=True)
  policy = simulation.adaptive_hogbatch(
    sizes, least=[CPU[1]] * len(laws), most=[GPU[1]] * len(laws), alpha=alpha
  )
  cluster = clusters.Cluster(name, laws)
  trace = simulation.simulate_events(cluster, policy, until=SECONDS)
  events = np.searchsorted(trace.seconds, np.linspace(0, SECONDS, 76)[1:]) - 1
  widest = int(trace.examples.max())
  dataset = tasks.libsvm('a9a')
  init = functools.partial(
    tasks.init_mlp, (dataset.inputs.shape[1], 32, 32, 32, 2)
  )
  task = tasks.of(dataset, init, tasks.apply_mlp)

  @jax.jit
  def replay(key, learning_rate, power):
    def loss(params, work):
      own = jax.random.fold_in(key, 2 * work.count + work.shard)
      examples = jax.random.randint(own, (widest,), 0, len(dataset.inputs))
      inputs, targets = (x[examples] for x in task.train)
      mask = jnp.arange(widest) < work.examples
      scale = (work.examples / GPU[1]) ** power
      return scale * losses.mean(task.apply(params, inputs), targets, mask)

    return simulation.replay_events(
      trace,
      servers.async_sgd(learning_rate),
      jax.grad(loss),
      task.init(key),
      record=lambda params: task.loss(params, [x[::4] for x in task.train]),
      record_at=events,
    ).history

  return trace.seconds[events], replay


@study.kept
def run(
  name: str, power: float, seed: int, learning_rate: float
) -> study.Metrics:
  """Returns the time to the target, and the mean loss over time, which is tuned."""
  seconds, replay = _replay(name)
  curve = np.asarray(replay(jax.random.key(seed), learning_rate, power))
  reached = seconds[curve <= TARGET]
  return {'seconds': min(reached, default=math.inf), 'loss': curve.mean()}


def table() -> study.Table:
  """Returns the time of each method, with a tuned learning rate."""
  rows = []
  for name, (devices, _) in METHODS.items():
    choices = []
    for power in (0.0, 1.0)[: len(devices)]:
      start = {'learning_rate': 0.4}
      values = study.tuned(run, name, power, start=start, by='loss')
      loss = run(name, power, study.TUNING_SEED, **values)['loss']
      choices.append((loss, power, values))
    _, power, values = min(choices)
    runs = study.by_seed(run, name, power, seeds=SEEDS, **values)
    rows.append(
      {
        'Devices': name,
        Column(f'Time to a loss of {TARGET}', 's', '.2f'): study.or_missed(
          runs['seconds']
        ),
        Column('Mean loss over 1.5 s', '', '.3f'): runs['loss'],
        study.TUNED: study.text(values | {'power': power}),
      }
    )
  note = 'Training losses.'
  return study.Table(rows, note, SEEDS, 'measured+simulated', needs_data=True)
