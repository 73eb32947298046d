"""How long a save blocks training, beside the asynchronous save of Orbax alone.

`python -m experiments.benchmarks.checkpoints` saves the same arrays with both in
turn. Between two saves it waits until the last one is written, as training would.
"""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Callable

import jax
import numpy as np
import orbax.checkpoint as ocp
from absl import app, flags, logging

from experiments.benchmarks import reporting
from experiments.benchmarks.reporting import Detail
from experiments.records import Column
from jax_dsgd import checkpoint


def blocked_seconds(save: Callable[[int], object], step: int) -> float:
  """Returns the seconds of a call, after the threads that it started have ended."""
  before = set(threading.enumerate())
  start = time.perf_counter()
  save(step)
  seconds = time.perf_counter() - start
  for thread in set(threading.enumerate()) - before:
    if thread.is_alive():  # Not yet, if another thread is just starting it
      thread.join(20)  # Pools never end.
  return seconds


def main(_: list[str]) -> None:
  """Prints the ratio of the medians, and the ranges of both."""
  logging.set_verbosity(logging.ERROR)
  rng = np.random.default_rng(0)
  size = flags.FLAGS.megabytes * 10**6 // (4 * 32)
  state = {
    f'layer_{i}': jax.device_put(rng.random(size, np.float32))
    for i in range(32)
  }
  options = ocp.CheckpointManagerOptions(max_to_keep=2)
  with (
    tempfile.TemporaryDirectory() as folder,
    ocp.CheckpointManager(f'{folder}/orbax', options=options) as plain,
    checkpoint.Checkpoints(f'{folder}/ours') as ours,
  ):
    saves = {
      'Orbax': lambda step: plain.save(step, args=ocp.args.StandardSave(state)),
      'Checkpoints': lambda step: ours.save(step, state),
    }
    seconds: dict[str, list[float]] = {name: [] for name in saves}
    for step in range(flags.FLAGS.saves + 1):
      for name, save in saves.items():
        seconds[name].append(blocked_seconds(save, step))
  times = {name: 1e3 * np.array(x[1:]) for name, x in seconds.items()}
  median = np.median(times['Checkpoints'])
  row = {
    Column('State', 'MB'): flags.FLAGS.megabytes,
    Column('Training blocks', 'ms', '.0f'): median,
    Column('Ratio to Orbax', '', '.2f'): median / np.median(times['Orbax']),
    **{Detail(x, 'ms'): reporting.span(times[x], '.0f') for x in times},
  }
  reporting.Table('checkpoints', 'checkpoints', [row]).show()


if __name__ == '__main__':
  flags.DEFINE_integer('megabytes', 1000, 'The size of the state.')
  flags.DEFINE_integer('saves', 9, 'Measured saves of each.')
  app.run(reporting.recordable(main))
