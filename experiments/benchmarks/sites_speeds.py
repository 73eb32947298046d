"""Three sites of speeds 4, 4 and 1, whose global batch the driver divides: throughput and loss.

  python -m experiments.benchmarks.sites_speeds

They train the config `methods`, and halfway the first site slows down to 2. For the throughput
they are Ray actors that sleep before each micro-batch. For the loss they are emulated, and
report those times. It is paired with that of equal sites, on the same seed and tokens.
"""

from __future__ import annotations

import functools
import logging as python_logging
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from absl import app, flags, logging

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import actors
from jax_dsgd.trainer import start_up
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base, loading
from jax_dsgd.trainer.engines import learner

BALANCE = 6
SPEEDS = (4, 4, 1), (2, 4, 1)  # in each half
_FIELDS = {
  'runtime': 'ray',
  'workers': 3,
  'batch_size': 3 * 2 * BALANCE,
  'takeover': True,
}
_SECONDS = 0.4  # per micro-batch, at a speed of 1
_WARM, _TIMED = 16, 64  # steps


def slow_down(seconds: Callable[[int, int], float]) -> None:
  """Lets the site in this process sleep `seconds(site, index)` before it reads a batch."""
  read, first = learner.Learner.read, {}

  def slowly(self, site, step, members):
    # A site reads its own data first.
    time.sleep(seconds(first.setdefault('site', site), step))
    return read(self, site, step, members)

  learner.Learner.read = slowly


def throughput(method: str, pool: actors.Ray) -> float:
  """Returns the micro-batches per second, over the sum of those at which the sites sleep."""
  settings = _settings(method, balance=BALANCE)
  source = functools.partial(_slow_learner, settings)
  with actors.Sites(source, pool, learner=learner.of_config(settings)) as sites:
    sites.start()
    sites.advance(_WARM)
    start = time.perf_counter()
    sites.advance(_WARM + _TIMED, settle=True)
    seconds = time.perf_counter() - start
  per_step = np.mean([3 * BALANCE * _SECONDS / sum(x) for x in SPEEDS])
  return float(_TIMED * per_step / seconds)


def final_loss(method: str, **fields: Any) -> float:
  """Returns the test loss of emulated sites."""
  settings = _settings(method, **fields)
  steps = settings['steps']

  class Unequal(actors.Emulated):
    def sites(self, *args: Any, **options: Any) -> Any:
      roster: Any = super().sites(*args, **options)
      roster.times = lambda site, x: (1 / SPEEDS[x.step > steps // 2][site], 0)
      return roster

  source = functools.partial(learner.of_config, settings)
  with actors.Sites(source, Unequal()) as sites:
    sites.start()
    sites.advance(steps)
    return sites.evaluate()['test_loss']


def loss_table(
  seeds: Sequence[int], methods: Sequence[str], **fields: Any
) -> reporting.Table:
  """Runs each method on equal and on unequal sites."""
  rows = []
  for method in methods:
    equal, unequal = (
      np.array([final_loss(method, seed=x, balance=k, **fields) for x in seeds])
      for k in (None, BALANCE)
    )
    print(method, equal.round(3), unequal.round(3), flush=True)
    rows.append(
      {
        'Method': f'`{method}`',
        Column('Test loss of equal sites', '', '.3f'): list(equal),
        Column('Cost of unequal shares', '', '.3f'): list(unequal - equal),
      }
    )
  words = 'sites_speeds --part=loss'
  return reporting.Table('sites_speeds_loss', words, rows, seeds=seeds)


def time_table() -> reporting.Table:
  """Runs each method on Ray."""
  rows = []
  with actors.Ray(resources={}) as pool:
    for method in base.METHODS:
      share = Column("Share of the sites' throughputs", '%', '.0f', 100)
      rows.append({'Method': f'`{method}`', share: throughput(method, pool)})
      print(*rows[-1].values(), flush=True)
  note = f'{_TIMED} steps of {3 * BALANCE} micro-batches, each of {_SECONDS:g} s at a speed of 1.'
  words = 'sites_speeds --part=time'
  return reporting.Table('sites_speeds', words, rows, seeds=[0], note=note)


def _settings(method: str, **fields: Any) -> Any:
  config = loading.read(loading.load('methods'), method)
  loading.override(config, _FIELDS | fields)
  return config.to_dict()


def _slow_learner(settings: Mapping[str, Any]) -> learner.Learner:
  change = BALANCE * (_WARM + _TIMED // 2)
  slow_down(lambda site, index: _SECONDS / SPEEDS[index >= change][site])
  return learner.of_config(settings)


def main(argv: Sequence[str]) -> None:
  """Prints the tables."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  command.log_from(logging.WARNING)
  python_logging.getLogger('jax_dsgd.actors').setLevel('ERROR')
  with tempfile.TemporaryDirectory() as folder:
    start_up.cache_compilations(folder)
    if 'time' in flags.FLAGS.part:
      time_table().show()
    if 'loss' in flags.FLAGS.part:
      loss_table([0, 1, 2], base.METHODS).show()


if __name__ == '__main__':
  parts = ['time', 'loss']
  flags.DEFINE_multi_enum('part', parts, parts, 'What to measure.')
  command.run_plain(reporting.recordable(main, free=['part']))
