"""4-bit MuLoCo across three sites with links of 100 Mbit/s: its speed, and twenty faults.

  python -m experiments.benchmarks.sites --workdir=runs/sites --torch=python3

Each site is a Ray node in a network namespace, and the driver is `jax-dsgd driver`.
This needs Linux, root and iproute2. The same command skips the parts that are done.
With `--nat`, only the faults run, and two sites are behind NAT; see `sites_nat`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import pathlib
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from absl import app, flags, logging

from experiments.benchmarks import hosts as hosts_lib
from experiments.benchmarks import (
  reporting,
  sites_cluster,
  sites_faults,
  sites_nat,
)
from experiments.benchmarks.sites_cluster import Command
from experiments.records import Column
from jax_dsgd import trainer
from jax_dsgd._internal import leaves
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import loading
from jax_dsgd.trainer.results import metrics

SITES = 3
PERIOD = 4
BATCH = 4  # per site
TIMED_ROUNDS = 30
CONFIG = ('low_communication', 'muloco')
FIELDS = {
  'workers': SITES,
  'batch_size': SITES * BATCH,
  'log_every': PERIOD,
  'eval_every': 10**6,
  'eval_batches': 16,
  'checkpoint_every': 10**6,
  'sample_tokens': 0,
  'clip_norm': 1.0,
  'dataset': {'name': 'text', 'sequence_length': 64},
  'model': {'name': 'transformer', 'width': 192, 'depth': 2, 'heads': 4},
  'algorithm.period': PERIOD,
  'algorithm.learning_rate.init_value': 0.004,
}
LATENCY = 100  # milliseconds per round trip, in the run with faults
FAULTS = sites_faults.FAULTS
_COMMAND = 'sites --workdir=runs/sites --torch=PYTHON'
_WARM_ROUNDS = 3
# In the run with faults, sleep decides the speeds, so the model must cost little.
_SLOWEST = 0.2  # seconds per example
_SMALL = {'model': FIELDS['model'] | {'width': 64}}


class _Bench:
  """The hosts, their cluster, and the folder of all runs."""

  def __init__(
    self, hosts: hosts_lib.Hosts, folder: pathlib.Path, sessions: str
  ):
    self.hosts = hosts
    self.folder = folder
    self.cluster = sites_cluster.Cluster(hosts, folder, sessions)

  def train(
    self,
    name: str,
    fields: Mapping[str, Any],
    host: int = 0,
    program: str = 'train',
    **environment: str,
  ) -> Command:
    """Starts or resumes the run in a folder."""
    words = [sys.executable, '-m', 'jax_dsgd.trainer', program]
    words += [f'--workdir={self.folder / name}']
    words += loading.as_flags(*CONFIG, FIELDS | dict(fields))
    environment |= {
      'JAX_COMPILATION_CACHE_DIR': str(self.folder / 'compiled'),
      'JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS': '0',
    }
    log = self.folder / f'{name}{host}.log'
    return Command(self.hosts, host, words, log, environment)

  def on_sites(self, name: str, rounds: int, **fields: Any) -> Command:
    """Starts a driver on the first host."""
    fields |= {'runtime': 'ray', 'steps': rounds * PERIOD}
    fields['address'] = self.cluster.address
    return self.train(name, fields, 0, 'driver', **self.cluster.token)


def _timed(commands: Sequence[Command]) -> dict[str, float]:
  """Returns the median seconds and the mean bytes per host of the first command's rounds."""
  lines = [x for x in iter(commands[0].next_line, None) if x.step]
  for other in commands[1:]:
    other.process.wait()
  lines = lines[_WARM_ROUNDS:-1]  # The last round also evaluates.
  return {
    'seconds': float(np.median(np.diff([x.seconds for x in lines]))),
    'bytes': float(np.diff([x.sent for x in lines], axis=0).mean()),
  }


def _time_sites(bench: _Bench) -> dict[str, float]:
  bench.cluster.start_and_wait(range(SITES))
  result = _timed([bench.on_sites('sites', TIMED_ROUNDS)])
  last = metrics.read(str(bench.folder / 'sites'))[-1]
  return result | {'ledger': last['bytes_on_link'] / TIMED_ROUNDS}


def _time_mesh(bench: _Bench) -> dict[str, float]:
  fields = {'runtime': 'mesh', 'steps': TIMED_ROUNDS * PERIOD}
  peers = {
    'JAX_COORDINATOR_ADDRESS': f'{bench.hosts.addresses[0]}:1234',
    'JAX_NUM_PROCESSES': str(SITES),
  }
  return _timed(
    [
      bench.train('mesh', fields, i, JAX_PROCESS_ID=str(i), **peers)
      for i in range(SITES)
    ]
  )


def _time_torchft(bench: _Bench) -> dict[str, float]:
  task = build.experiment(_config()).task
  file = bench.folder / 'weights.npz'
  np.savez(file, **leaves.by_name(task.init(jax.random.key(0))))
  sizes = {'batch': BATCH, 'period': PERIOD, 'steps': TIMED_ROUNDS * PERIOD}
  commands = []
  for i in range(SITES):
    words = [flags.FLAGS.torch, '-m', 'experiments.benchmarks.sites_torch']
    place = {'host': i, 'addresses': bench.hosts.addresses}
    words += [str(file), json.dumps(sizes | place)]
    log = bench.folder / f'torchft{i}.log'
    commands.append(Command(bench.hosts, i, words, log))
  return _timed(commands)


def _config(**fields: Any) -> Any:
  config = loading.read(loading.load(CONFIG[0]), CONFIG[1])
  loading.override(config, FIELDS | fields)
  return config


def without_faults(rounds: int, workdir: pathlib.Path) -> dict[str, float]:
  """Trains the baseline of the run with faults on emulated workers; returns its metrics."""
  return trainer.run(_config(steps=rounds * PERIOD, **_SMALL), workdir)


def _undisturbed(bench: _Bench) -> dict[str, float]:
  return without_faults(flags.FLAGS.rounds, bench.folder / 'undisturbed')


def _with_faults(bench: _Bench, name: str = 'faults') -> dict[str, float]:
  dataset = {
    'name': f'{sites_faults.__name__}:text',
    'folder': str(bench.folder),
    'seconds': _SLOWEST,
  }
  start = functools.partial(
    bench.on_sites,
    name,
    flags.FLAGS.rounds,
    min_sites=2,
    balance=BATCH,
    takeover=True,
    whole_state=False,
    checkpoint_every=10 * PERIOD,
    dataset=FIELDS['dataset'] | dataset,
    **_SMALL,
  )
  planned = sites_faults.BEHIND_NAT if name == 'nat' else FAULTS
  faults = sites_faults.Faults(bench.cluster, bench.folder, start, planned)
  faults.run()
  lines = metrics.read(str(bench.folder / name))
  return faults.result | {
    'test_loss': lines[-1]['test_loss'],
    'spread': lines[-1]['test_loss_worst'] - lines[-1]['test_loss'],
    'share': lines[-1]['site2_share'],
    'members': float(np.mean([x['members'] for x in lines])),
  }


PARTS: dict[str, Callable[[_Bench], Mapping[str, float]]] = {
  'sites': _time_sites,
  'mesh': _time_mesh,
  'torchft': _time_torchft,
  'faults': _with_faults,
  'nat': functools.partial(_with_faults, name='nat'),
  'undisturbed': _undisturbed,
}


def run_part(name: str, folder: pathlib.Path) -> Mapping[str, float]:
  """Measures one of `PARTS` on new hosts."""
  shutil.rmtree(folder / name, ignore_errors=True)
  with (
    tempfile.TemporaryDirectory() as sessions,
    hosts_lib.connected(SITES) as hosts,
    contextlib.ExitStack() as stack,
  ):
    hosts.set_rate(100)
    if name in ('faults', 'nat'):
      hosts.add_latency(LATENCY)
    if name == 'nat':
      hosts = stack.enter_context(sites_nat.connected(hosts, sessions))
    return PARTS[name](_Bench(hosts, folder, sessions))


def tables(
  done: Mapping[str, Mapping[str, float]],
) -> Iterator[reporting.Table]:
  """Yields the tables of the parts that are done."""
  names = {
    'sites': 'sites on Ray, 4 bits',
    'mesh': '`jax.distributed`, 4 bits',
    'torchft': "torchft's DiLoCo, float32",
  }
  if done.keys() >= {'sites', 'mesh'}:
    ledger = done['sites']['ledger']
    rows = [
      {
        'Runtime': title,
        Column('Round', 's', '.2f'): done[name]['seconds'],
        Column('Ratio to `jax.distributed`', '', '.2f'): done[name]['seconds']
        / done['mesh']['seconds'],
        Column('On the wire', 'MB', '.3f', 1e-6): done[name]['bytes'],
        Column('Ratio to the ledger', '', '.2f'): None
        if name == 'torchft'
        else done[name]['bytes'] / ledger,
      }
      for name, title in names.items()
      if name in done
    ]
    note = f'Per round of {PERIOD} steps and host, at 100 Mbit/s.'
    yield reporting.Table('sites_rounds', _COMMAND, rows, seeds=[0], note=note)
  if done.keys() >= {'faults', 'undisturbed'}:
    yield _of_faults(done['faults'], done['undisturbed'])
  if done.keys() >= {'nat', 'undisturbed'}:
    table = _of_faults(done['nat'], done['undisturbed'])
    words = table.command.replace(_COMMAND, 'sites --workdir=runs/nat --nat')
    yield dataclasses.replace(table, name='sites_faults_nat', command=words)


def _of_faults(
  faults: Mapping[str, float], calm: Mapping[str, float]
) -> reporting.Table:
  models = faults['upload'] / 4 / calm['entries'] / max(faults['resumes'], 1)
  values = {
    'Faults': f'{faults["faults"]:.0f}',
    'Members, on average': f'{faults["members"]:.2f}',
    'Committed rounds lost, except by a killed driver': (
      f'{faults["lost_steps"] / PERIOD:g}'
    ),
    'Test loss': f'{faults["test_loss"]:.3f}',
    'Test loss without faults': f'{calm["test_loss"]:.3f}',
    "The worst site's test loss above the mean": f'{faults["spread"]:.6f}',
    'Downloads that overlapped with training': f'{faults["catch_ups"]:.0f}',
    "A joiner's download, in models": f'{faults["download"] / 4 / calm["entries"]:.2f}',
    "The slow site's share of the work": f'{faults["share"]:.0%}',
    'Automatic resumes': f'{faults["resumes"]:.0f}',
    "A resume's upload to all sites, in models": f'{models:.2f}',
  }
  rows = [{'Measure': k, 'Value': x} for k, x in values.items()]
  rounds = calm['steps'] // PERIOD
  note = f'{rounds} rounds, with {LATENCY} ms per round trip.'
  return reporting.Table(
    'sites_faults_unequal',
    f'{_COMMAND} --rounds={rounds}',
    rows,
    seeds=[0],
    note=note,
  )


def main(argv: Sequence[str]) -> None:
  """Runs the parts that the workdir does not have yet, and prints the tables."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  reporting.require(flags.FLAGS.torch or flags.FLAGS.nat, '--torch')
  command.log_from(logging.WARNING)
  folder = pathlib.Path(flags.FLAGS.workdir).absolute()
  folder.mkdir(parents=True, exist_ok=True)
  file = folder / 'parts.json'
  done = json.loads(file.read_text()) if file.exists() else {}
  for name in ('nat', 'undisturbed') if flags.FLAGS.nat else flags.FLAGS.parts:
    if name in done or name == 'torchft' and not flags.FLAGS.torch:
      continue
    try:
      done[name] = run_part(name, folder)
    except hosts_lib.NotPermittedError as error:
      sys.exit(f'error: {error}')
    file.write_text(json.dumps(done, indent=2))
  for table in tables(done):
    table.show()


if __name__ == '__main__':
  flags.DEFINE_string('torch', None, 'A Python that has PyTorch and torchft.')
  _USUAL = [x for x in PARTS if x != 'nat']
  flags.DEFINE_multi_enum('parts', _USUAL, _USUAL, 'What to run.')
  flags.DEFINE_bool('nat', False, 'Run only the faults, behind NAT.')
  flags.DEFINE_integer('rounds', 400, 'The rounds of the run with faults.')
  flags.mark_flag_as_required('workdir')
  command.run_plain(reporting.recordable(main, free=['torch', 'rounds', 'nat']))
