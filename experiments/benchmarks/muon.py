"""A training step with `muon_adamw` on CPUs, over one with optax's Newton-Schulz.

  python -m experiments.benchmarks.muon

The task is `text` of `slow_links.tasks`, on four virtual devices. Both
optimizers take the same steps up to rounding, and their programs take turns.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
import optax
from absl import app, flags

import jax_dsgd
from experiments.benchmarks import reporting, timing
from experiments.benchmarks.slow_links import tasks
from experiments.records import Column
from jax_dsgd import transforms
from jax_dsgd._internal import matrices
from jax_dsgd.trainer.assembly import build

WORKERS = 4
_LEARNING_RATE = 0.004


def of_optax(params: Any) -> optax.GradientTransformation:
  """Returns optax's Muon with the leaves and the settings of `muon_adamw`."""
  hidden = matrices.hidden(matrices.layout(params), None)
  return optax.contrib.muon(
    _LEARNING_RATE,
    beta=0.9,
    adam_b2=0.99,
    consistent_rms=0.2,
    muon_weight_dimension_numbers=hidden.muon_dimensions,
  )


def program(
  experiment: build.Experiment, tx: optax.GradientTransformation
) -> Callable[[], Any]:
  """Returns a function that takes `tasks.PERIOD` steps from the start."""
  workers = experiment.workers
  task = experiment.task
  key = jax.random.key(0)

  def step(row, batch):
    params, state = row
    gradients = task.gradient(params, batch, {}, key)
    updates, state = tx.update(gradients, state, params)
    return (optax.apply_updates(params, updates), state), None

  run = workers.spmd(lambda *x: jax.lax.scan(step, *x)[0])
  indices = np.swapaxes(experiment.feed.indices(0, tasks.PERIOD), 0, 1)
  batches = task.data.inputs[indices], task.data.targets[indices]
  params = workers.replicate(task.init(key))
  arguments = (params, workers.init(tx, params)), workers.place(batches)
  return lambda: run(*arguments)


def table(repeats: int) -> reporting.Table:
  """Returns one row for a dense all-reduce, and one for the vote."""
  config = tasks.config('text', workers=WORKERS, seed=0, steps=tasks.PERIOD)
  config.runtime = 'mesh'
  experiment = build.experiment(config)
  axis = experiment.workers.axis_name
  methods = {
    'dense': lambda x: optax.chain(transforms.mean_over(axis), x),
    'sign_momentum': lambda x: jax_dsgd.sign_momentum(x, axis_name=axis),
  }
  optimizers = (
    of_optax(experiment.shapes),
    transforms.muon_adamw(_LEARNING_RATE),
  )
  rows = []
  for name, method in methods.items():
    theirs, ours = (program(experiment, method(x)) for x in optimizers)
    ratio = timing.paired(theirs, ours, repeats=repeats)[2]
    rows.append(
      {'Method': name, Column("Step time over optax's Muon", '', '.2f'): ratio}
    )
  return reporting.Table('muon_step', 'muon', rows)


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  jax.config.update('jax_num_cpu_devices', WORKERS)
  table(flags.FLAGS.repeats).show()


if __name__ == '__main__':
  flags.DEFINE_integer('repeats', 9, 'Turns of each program.', lower_bound=1)
  app.run(reporting.recordable(main))
