"""Overlap-Local-SGD hides its all-reduce, if the runtime lets a transfer run beside it.

Two hosts train an MLP of 0.4 MB, on a link at which an all-reduce takes longer than
a step. In arXiv 2002.09539 it adds a third, which two shared cores cannot resolve. The
period is 2, the pull 0.6, and the anchor's momentum 0.7. Accuracy is measured apart,
with eight emulated workers on MNIST.
"""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from experiments.papers import emulation, on_hosts, study, tasks
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import actors, algorithms, runtime
from jax_dsgd.trainer.data import splits

SEEDS = (0, 1, 2)
MBIT = 20
WIDTHS = (256, 400, 10)
BATCH = 14_000  # in the timed runs
STEPS = 1000  # in the emulated runs
METHODS = {
  'all-reduce': algorithms.allreduce_sgd,
  'local SGD': functools.partial(algorithms.local_sgd, period=2),
  'Overlap-Local-SGD': algorithms.overlap_local_sgd,
  'Overlap-Local-SGD, no anchor momentum': functools.partial(
    algorithms.overlap_local_sgd, anchor_momentum=0.0
  ),
}
_SILENT = 'no communication'


def _timed_methods() -> dict[str, Any]:
  silent = functools.partial(algorithms.local_sgd, period=10**6)
  return {
    x: make(0.01, **AXIS) for x, make in {_SILENT: silent, **METHODS}.items()
  }


def _loss(params: Any, batch: jax.Array, key: Any = None) -> jax.Array:
  """A loss on inputs that are made on the device, so that reading takes no time."""
  inputs = batch[:, None] + jnp.linspace(0, 1, WIDTHS[0])[None]
  return jnp.mean(tasks.apply_mlp(params, inputs) ** 2)


def seconds_on_sites(address: str) -> dict[str, float]:
  """Returns the time per step of each method, with the step cut at its collectives."""
  seconds = {}
  with actors.Ray(address, resources=[{'site0': 1}, {'site1': 1}]) as pool:
    for name, method in _timed_methods().items():
      job = actors.Job(
        method=method,
        params=tasks.init_mlp(WIDTHS, jax.random.key(0)),
        loss=_loss,
        read=lambda site, step, examples: np.ones(examples, np.float32),
        workers=2,
        batch_size=BATCH,
      )
      records = actors.Records(log_every=16)
      run = actors.train_across_sites(job, steps=33, pool=pool, records=records)
      times = [x['training_seconds'] for x in run.metrics[:2]]
      seconds[name] = (times[1] - times[0]) / 16
  return seconds


def seconds_on_mesh() -> dict[str, float]:
  """Returns the same for one compiled program per round."""
  workers = on_hosts.one_worker_per_host()
  batches = workers.replicate(jnp.ones((2, BATCH)))
  seconds = {}
  for name, tx in _timed_methods().items():

    def step(row, batch, tx=tx, **extra):
      return emulation.step(tx, _loss, row, batch, **extra), None

    scan = functools.partial(jax.lax.scan, step)
    if name not in (_SILENT, 'all-reduce'):
      scan = runtime.one_round(step, 2, delay=0 if name == 'local SGD' else 2)
    two_steps = jax.jit(workers.spmd(scan))
    params = workers.replicate(tasks.init_mlp(WIDTHS, jax.random.key(0)))
    seconds[name] = 0.5 * on_hosts.median_seconds(
      lambda rows, run=two_steps: run(rows, batches)[0],
      (params, workers.init(tx, params)),
      calls=7,
    )
  return seconds


@study.kept
def timed() -> study.Metrics:
  """Returns the seconds per step by runtime and method."""
  return {
    'sites on Ray': on_hosts.as_ray_driver(seconds_on_sites, MBIT),
    'a mesh over Gloo': on_hosts.as_mesh(seconds_on_mesh, MBIT),
  }


@functools.cache
def _workers(name: str) -> emulation.Emulation:
  def method(learning_rate):
    schedule = emulation.cosine(learning_rate, STEPS)
    return METHODS[name](schedule, momentum=0.9, **AXIS)

  return emulation.Emulation(tasks.mnist(64, side=14), method, 8)


@study.kept
def run(name: str, seed: int, **values: float) -> study.Metrics:
  """Returns the metrics of the mean model."""
  workers = _workers(name)
  parts = splits.iid(workers.task.dataset, 8, seed=seed)
  indices = emulation.batches(parts, STEPS, 16, seed)
  return workers.task.metrics(workers.train(indices, seed, **values))


def table() -> study.Table:
  """Returns what each method adds to a step, and its accuracy after equal steps."""
  rows = []
  for name in METHODS:
    values = study.tuned(run, name, start={'learning_rate': 0.1}, by='loss')
    runs = study.by_seed(run, name, seeds=SEEDS, **values)
    added = {
      Column(f'Time added on {place}', '%', '.0f', 100): x[name] / x[_SILENT]
      - 1
      for place, x in timed().items()
    }
    accuracy = {Column('Test accuracy', '%', '.2f'): runs['accuracy']}
    rows.append(
      {'Method': name, **added, **accuracy, study.TUNED: study.text(values)}
    )
  step = timed()['sites on Ray'][_SILENT]
  note = f'Two hosts at {MBIT} Mbit/s; a step without communication takes {step:.2f} s.'
  return study.Table(rows, note, SEEDS, needs_data=True)
