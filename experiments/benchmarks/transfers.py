"""What a checkpoint and a joiner cost across sites: bytes, pause and memory.

  python -m experiments.benchmarks.transfers

Each site and the driver has a network namespace, with a link of 100 Mbit/s. The method is
DiLoCo in 4 bits around Lion, whose state on two sites is 5.5 times the size of the
parameters. The last site is killed after a checkpoint. This needs Linux, root and iproute2.
The namespaces cannot reach the Hub, so distilgpt2 must be in its cache, as after a run of
the config `finetune`.
"""

from __future__ import annotations

import functools
import json
import os
import pathlib
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
import optax
from absl import app, flags, logging

from experiments.benchmarks import hosts as hosts_lib
from experiments.benchmarks import reporting, sites_cluster
from experiments.records import Column
from jax_dsgd import (
  actors,
  algorithms,
  checkpoint,
  compressors,
  memories,
  transforms,
)
from jax_dsgd.trainer import start_up
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import loading
from jax_dsgd.trainer.engines import learner

CASES = ('40 MB:2', '40 MB:8', 'distilgpt2:2')  # model and sites
PERIOD = 4
MBIT = 100
_WARM_ROUNDS = 2
_TIMED_ROUNDS = 3


def method(*, axis_name: str = 'workers') -> optax.GradientTransformation:
  """Returns DiLoCo with one inner moment, and with error feedback in both phases."""
  mean = transforms.compressed_mean(
    compressors.scaled_blocks(4),
    memory=memories.residual(),
    server=memories.residual(),
    axis_name=axis_name,
  )
  return algorithms.diloco(
    optax.lion(1e-5), PERIOD, mean=mean, axis_name=axis_name
  )


class _Quadratic(actors.Learner):
  """Ten matrices with a gradient that costs nothing."""

  def __init__(self, workers: int, width: int):
    self.workers, self.batch_size, self.axis_name = workers, 1, 'workers'
    like = jax.ShapeDtypeStruct((width, width), np.float32)
    self.shapes = {'params': [like] * 10, 'batch_stats': {}}
    self._tx = optax.with_extra_args_support(method())

  def method(self, members: Any) -> Any:
    return self._tx

  def init(self, sharded: Any) -> Any:
    rng = np.random.default_rng(0)
    shapes = self.shapes['params']
    params = [jax.device_put(rng.random(x.shape, x.dtype)) for x in shapes]
    return {'params': params, 'batch_stats': {}}, None

  def read(self, site: int, step: int, members: Any) -> Any:
    return np.random.default_rng((site, step)).random(1, np.float32), ()

  def gradient(self, frozen: Any, row: Any, data: Any) -> Any:
    return [x - data[0][0] for x in row['params']], data[0][0]

  def update(
    self, tx: Any, frozen: Any, row: Any, data: Any, gradient: Any
  ) -> Any:
    updates, state = tx.update(gradient[0], row['state'], row['params'])
    params = optax.apply_updates(row['params'], updates)
    return row | {'params': params, 'state': state}, gradient[1]


def _source(model: str, workers: int) -> Callable[[], actors.Learner]:
  if model != 'distilgpt2':
    return functools.partial(
      _Quadratic, workers, 1000 if model == '40 MB' else 16
    )
  config = loading.read(loading.load('finetune'), 'diloco')
  fields = {'runtime': 'ray', 'workers': workers, 'batch_size': workers}
  fields |= {'dataset.sequence_length': 32, 'no_decay': None, 'clip_norm': None}
  fields['algorithm'] = {'name': 'experiments.benchmarks.transfers:method'}
  loading.override(config, fields)
  return functools.partial(learner.of_config, config.to_dict())


def _memory(process: int | str, field: str = 'VmHWM') -> int:
  """Returns the peak of a process's resident bytes, or another field of its status."""
  status = pathlib.Path(f'/proc/{process}/status').read_text()
  return 1024 * int(re.findall(rf'{field}:\s*(\d+)', status)[0])


def _received() -> int:
  return int(
    pathlib.Path('/sys/class/net/eth0/statistics/rx_bytes').read_text()
  )


class _Run:
  """Trains round by round, and times what the driver does between the segments."""

  def __init__(self, sites: actors.Sites):
    self._sites = sites
    self._step = _WARM_ROUNDS * PERIOD
    sites.advance(self._step, settle=True)

  def rounds(self, goes_on: Callable[[], object]) -> tuple[float, np.ndarray]:
    """Trains while a condition holds; returns the seconds of all pauses, and of each round."""
    first = len(self._sites.measured()[0].seconds)
    start = time.monotonic()
    while goes_on():
      self._step += PERIOD
      self._sites.advance(self._step, settle=True)
    elapsed = time.monotonic() - start
    trace, _ = self._sites.measured()
    seconds = (trace.seconds - np.nanmin(trace.started, 1))[first:]
    return elapsed - seconds.sum(), seconds

  def some(self, count: int) -> np.ndarray:
    """Trains so many rounds, and returns the seconds of each."""
    return self.rounds(iter([*[True] * count, False]).__next__)[1]


def _measure(
  sites: actors.Sites, pool: actors.Ray, saved: checkpoint.Checkpoints
) -> dict[str, float]:
  """Returns the bytes and seconds of a checkpoint and of a join, and the peaks."""
  saves = []
  sites.start(
    saved, whole_state=False, on_save=lambda: saves.append(_received())
  )
  run = _Run(sites)
  result = {'round': float(np.median(run.some(_TIMED_ROUNDS)))}

  pathlib.Path('/proc/self/clear_refs').write_text('5')  # Resets the peak.
  idle, received, start = (
    _memory('self', 'VmRSS'),
    _received(),
    time.monotonic(),
  )
  sites.checkpoint()
  result['checkpoint_pause'] = time.monotonic() - start
  result['checkpoint_pause'] += run.rounds(lambda: not saves)[0]
  saved.latest_step()  # Waits for the disk.
  result |= {
    'checkpoint': saves[0] - received,
    'driver': _memory('self') - idle,
  }

  last = sites.learner.workers - 1
  peak = _memory(pool.processes[last])
  os.kill(pool.processes[last], signal.SIGKILL)
  run.some(1)
  pause, seconds = run.rounds(lambda: last not in sites.members)
  # In their first round together, the members also wait for the joiner's compilation.
  result |= {'join_pause': pause, 'first_round': seconds[-1]}
  run.some(1)
  return result | {'site': max(peak, *map(_memory, pool.processes.values()))}


def drive(model: str, workers: int, address: str) -> dict[str, float]:
  """Measures one case on the driver's host."""
  resources = [{f'site{i + 1}': 1} for i in range(workers)]
  with (
    tempfile.TemporaryDirectory() as folder,
    actors.Ray(address, resources=resources) as pool,
  ):
    start_up.cache_compilations(f'{folder}/compiled')
    # Without a model, a process has its runtime, and a compiler and a writer that have run.
    with (
      actors.Sites(_source('none', workers), pool) as sites,
      checkpoint.Checkpoints(f'{folder}/idle') as saved,
    ):
      sites.start(saved, whole_state=False)
      sites.advance(PERIOD)
      sites.checkpoint(wait=True)
      idle = max(map(_memory, pool.processes.values()))
    with (
      actors.Sites(_source(model, workers), pool) as sites,
      checkpoint.Checkpoints(f'{folder}/checkpoints') as saved,
    ):
      result = _measure(sites, pool, saved)
  size = sum(4 * x.size for x in jax.tree.leaves(sites.learner.shapes))
  return result | {'site': result['site'] - idle, 'model': size}


def on_hosts(case: str) -> dict[str, float]:
  """Starts a cluster, and runs `drive` on its head."""
  count = int(case.split(':')[1]) + 1
  with (
    tempfile.TemporaryDirectory() as name,
    hosts_lib.connected(count) as hosts,
  ):
    folder = pathlib.Path(name)
    cluster = sites_cluster.Cluster(hosts, folder, name)
    cluster.start_and_wait(range(count))
    hosts.set_rate(MBIT)
    words = [sys.executable, '-m', 'experiments.benchmarks.transfers']
    words += [f'--cases={case}', f'--address={cluster.address}']
    driver = sites_cluster.Command(
      hosts, 0, words, folder / 'log', cluster.token
    )
    log = ''
    for line in iter(driver.next_line, None):
      print(line.text, end='', flush=True)
      log += line.text
  (joined,) = re.findall(r'joined, with (\S+) MB', log)
  result = json.loads(re.findall('RESULT (.*)', log)[0])
  return result | {'join': 1e6 * float(joined)}


def table(done: Mapping[str, Mapping[str, float]]) -> reporting.Table:
  """Returns one row per case."""

  def in_models(title):
    return Column(title, '×', '.2f')

  def in_rounds(title):
    return Column(title, 'rounds', '.2f')

  rows = [
    {
      'Model': case.split(':')[0],
      Column('Sites', '', '.0f'): int(case.split(':')[1]),
      Column('Round', 's', '.1f'): x['round'],
      in_models('Checkpoint'): x['checkpoint'] / x['model'],
      in_rounds('Pause for a checkpoint'): x['checkpoint_pause'] / x['round'],
      in_models('Joiner'): x['join'] / x['model'],
      in_rounds('Pause for a joiner'): x['join_pause'] / x['round'],
      in_rounds('Next round'): x['first_round'] / x['round'],
      in_models("Driver's peak"): x['driver'] / x['model'],
      # The result `sites_memory` tells device and host apart.
      reporting.Detail("Site's peak", '×', '.2f'): x['site'] / x['model'],
    }
    for case, x in done.items()
  ]
  note = (
    f'Rounds of {PERIOD} steps, at {MBIT} Mbit/s; '
    '× is a multiple of the size of the parameters.'
  )
  return reporting.Table(
    'sites_transfers', 'transfers', rows, seeds=[0], note=note
  )


def main(argv: Sequence[str]) -> None:
  """Runs the cases, and prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  command.log_from(logging.INFO)
  if flags.FLAGS.address:
    model, workers = flags.FLAGS.cases[0].split(':')
    print('RESULT', json.dumps(drive(model, int(workers), flags.FLAGS.address)))
    return
  try:
    done = {case: on_hosts(case) for case in flags.FLAGS.cases}
  except hosts_lib.NotPermittedError as error:
    sys.exit(f'error: {error}')
  table(done).show()


if __name__ == '__main__':
  flags.DEFINE_list('cases', [*CASES], 'Each is MODEL:SITES.')
  flags.DEFINE_string('address', None, 'Drives one case on this cluster.')
  command.run_plain(reporting.recordable(main))
