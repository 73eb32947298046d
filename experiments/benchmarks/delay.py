"""One step of delay: the time of a step across two sites on slow links, and its cost in loss.

  python -m experiments.benchmarks.delay --part=time
  python -m experiments.benchmarks.delay --part=loss

For `time`, each site is a Ray node in a network namespace. One driver holds the runs with
and without delay, and advances them in turn. This needs Linux, root and iproute2.
"""

from __future__ import annotations

import contextlib
import functools
import json
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from typing import Any

import ml_collections
import numpy as np
from absl import app, flags, logging

from experiments.benchmarks import hosts as hosts_lib
from experiments.benchmarks import reporting, sites_cluster
from experiments.records import Column
from jax_dsgd import actors, trainer
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import loading
from jax_dsgd.trainer.engines import learner

SITES = 2
BLOCK = 10  # steps that are timed together
BLOCKS = 5  # per run and link rate
FAST = 1000  # Mbit/s
SLOW = {'error_feedback': 1.5, 'sign_momentum': 2.25}  # The vote sends more.
SEEDS = (0, 1, 2)
TIMED = {
  'workers': SITES,
  'runtime': 'ray',
  'steps': BLOCK * (1 + 3 * BLOCKS),
  'batch_size': SITES * 24,
  'eval_batches': 4,
  'dataset': {'name': 'text', 'sequence_length': 64},
  'model': {'name': 'transformer', 'width': 128, 'depth': 2, 'heads': 4},
}
EMULATED = {'workers': 8, 'eval_every': 400, 'sample_tokens': 0}


def _config(
  method: str, delay: int, fields: Mapping[str, Any]
) -> ml_collections.ConfigDict:
  config = loading.read(loading.load('methods'), method)
  loading.override(config, {**fields, 'algorithm.delay': delay})
  return config


class _Driver:
  """The runs of a method, by delay. `hosts.serve` times its calls on the first host."""

  def __init__(self, stack: contextlib.ExitStack, method: str, address: str):
    self._runs: list[actors.Sites] = []
    for delay in (0, 1):
      settings = _config(method, delay, TIMED).to_dict()
      # Both runs have a site on each host.
      resources = [{f'site{i}': 0.5} for i in range(SITES)]
      pool = stack.enter_context(actors.Ray(address, resources=resources))
      sites = actors.Sites(functools.partial(learner.of_config, settings), pool)
      self._runs.append(stack.enter_context(sites))
      sites.start()

  def advance(self, delay: int, stop: int) -> None:
    """Trains up to a step, and waits for its exchange."""
    self._runs[delay].advance(stop, settle=True)

  def test_loss(self, delay: int) -> float:
    """Returns the mean of the sites' test losses."""
    return self._runs[delay].evaluate()['test_loss']

  def barrier(self) -> None:
    """Does nothing, since `advance` waits for all sites."""


def _ask(driver: subprocess.Popen[str], **request: Any) -> dict[str, Any]:
  """Sends a line to `hosts.serve`, and returns its answer."""
  print(json.dumps(request), file=driver.stdin, flush=True)
  for line in driver.stdout or ():
    if line.startswith('RESULT'):
      return json.loads(line.removeprefix('RESULT'))
  raise ChildProcessError(f'the driver ended in {request}')


def _time(
  hosts: hosts_lib.Hosts, cluster: sites_cluster.Cluster, method: str
) -> list[reporting.Row]:
  """Returns a row per link rate. The runs and the rates alternate block by block."""
  words = [sys.executable, '-m', 'experiments.benchmarks.delay', '--part=drive']
  driver = hosts.start(0, words, cluster.token)
  hosts.set_rate(FAST)
  _ask(driver, method=method, address=cluster.address)

  # The link on which overlap gains most depends on the CPU, so there are two slow ones.
  links = SLOW[method], 2 * SLOW[method], FAST
  rates = [FAST, *BLOCKS * links]  # The first block compiles.
  seconds = np.zeros((len(rates), 2))  # [blocks, delays]
  for i, rate in enumerate(rates):
    hosts.set_rate(rate)
    for delay in (0, 1):
      answer = _ask(driver, call='advance', delay=delay, stop=BLOCK * (i + 1))
      seconds[i, delay] = answer['seconds'] / BLOCK
  losses = [_ask(driver, call='test_loss', delay=x)['value'] for x in (0, 1)]
  driver.communicate()
  return [
    time_row(method, rate, seconds[first :: len(links)], losses)
    for first, rate in enumerate(links, 1)
  ]


def time_row(
  method: str, rate: float, seconds: np.ndarray, losses: Sequence[float]
) -> reporting.Row:
  """Returns a row from the seconds per step, [blocks, delays], and the losses by delay."""
  speedups = seconds[:, 0] / seconds[:, 1]
  return {
    'Method': f'`{method}`',
    Column('Link', 'Mbit/s'): rate,
    Column('Step', 's', '.2f'): np.median(seconds[:, 0]),
    Column('Delayed step', 's', '.2f'): np.median(seconds[:, 1]),
    Column('Speedup', '', '.2f'): np.median(speedups),
    'Range': reporting.span(speedups),
    Column('Test loss', '', '.3f'): losses[0],
    Column('Delayed test loss', '', '.3f'): losses[1],
  }


def time_table() -> reporting.Table:
  """Times both methods across sites."""
  with (
    tempfile.TemporaryDirectory() as folder,
    hosts_lib.connected(SITES) as hosts,
  ):
    cluster = sites_cluster.Cluster(hosts, pathlib.Path(folder), folder)
    cluster.start_and_wait(range(SITES))
    rows = [row for method in SLOW for row in _time(hosts, cluster, method)]
  note = (
    f'Medians of {BLOCKS} interleaved blocks of {BLOCK} steps; '
    f'losses after {TIMED["steps"]} steps.'
  )
  return reporting.Table(
    'sites_delay', 'delay --part=time', rows, seeds=[0], note=note
  )


def timed_loss(method: str, delay: int) -> float:
  """Returns a test loss of `time_table` from emulated sites, since links do not change it."""
  settings = _config(method, delay, TIMED).to_dict()
  source = functools.partial(learner.of_config, settings)
  with actors.Sites(source, actors.Emulated()) as sites:
    sites.start()
    for stop in range(BLOCK, TIMED['steps'] + 1, BLOCK):
      sites.advance(stop, settle=True)
    return sites.evaluate()['test_loss']


def final_loss(method: str, delay: int, seed: int) -> float:
  """Returns the test loss of the config `methods` on eight emulated workers."""
  config = _config(method, delay, EMULATED | {'seed': seed})
  with tempfile.TemporaryDirectory() as workdir:
    return trainer.run(config, workdir)['test_loss']


def loss_table() -> reporting.Table:
  """Trains both methods with and without delay."""
  rows = []
  for method in SLOW:
    plain, late = ([final_loss(method, d, x) for x in SEEDS] for d in (0, 1))
    rows.append(
      {
        'Method': f'`{method}`',
        Column('Test loss', '', '.3f'): plain,
        Column('Delayed test loss', '', '.3f'): late,
        Column('Difference', '', '.3f'): list(np.subtract(late, plain)),
      }
    )
  return reporting.Table(
    'sites_delay_loss', 'delay --part=loss', rows, seeds=SEEDS
  )


def main(argv: Sequence[str]) -> None:
  """Runs one part, and prints its table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  command.log_from(logging.WARNING)
  if flags.FLAGS.part == 'drive':
    with contextlib.ExitStack() as stack:
      make: Any = functools.partial(_Driver, stack)
      hosts_lib.serve(make)
    return
  try:
    (time_table if flags.FLAGS.part == 'time' else loss_table)().show()
  except hosts_lib.NotPermittedError as error:
    sys.exit(f'error: {error}')


if __name__ == '__main__':
  flags.DEFINE_enum(
    'part',
    'time',
    ['time', 'loss', 'drive'],
    'What to measure. `time` starts `drive` on its first host.',
  )
  command.run_plain(reporting.recordable(main, free=['part']))
