"""Two sites and a head at 100 Mbit/s and 50 ms: payloads of 100 MB, a round, and a race.

  python -m experiments.benchmarks.own_loop --workdir=runs/own_loop --torch=python3

Each machine is a network namespace, and the head's link has 1 Gbit/s. This needs Linux, root,
iproute2, and OpenSSH's client and server. The same command skips the runs that are done.
"""

from __future__ import annotations

import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from absl import app, flags

from experiments.benchmarks import hosts as hosts_lib
from experiments.benchmarks import reporting, sites_cluster
from experiments.benchmarks.own_loop import task, with_jax
from experiments.records import Column
from jax_dsgd.trainer.cli import command

MBIT = 100
LATENCY = 50  # milliseconds per round trip between any two machines
_PORT = 10001
_COMMAND = 'own_loop --workdir=runs/own_loop --torch=PYTHON'
_PERIODS = 8, 32
# torchft's periods, each with its outer learning rate and momentum
_OF_TORCH = [(x, y) for y in ((0.7, 0.9), (1.0, 0.5)) for x in (32, 64)]
RUNS: dict[str, dict[str, Any]] = {
  'direct': {'program': 'payload'},
  'SSH tunnel': {'program': 'payload', 'has_tunnel': True},
  'job': {'program': 'job', 'period': 8},
  **{
    f'`local_steps`, period {x}': {'program': 'loop', 'period': x}
    for x in _PERIODS
  },
  **{
    f"torchft's DiLoCo, period {x}, outer {y[0]} and {y[1]}": {
      'program': 'torch',
      'period': x,
      'outer': y,
    }
    for x, y in _OF_TORCH
  },
}


class _Run:
  """Host 0 is the head, and site i is host i + 1."""

  def __init__(
    self, hosts: hosts_lib.Hosts, folder: pathlib.Path, scratch: str
  ):
    self._hosts, self._folder, self._scratch = (
      hosts,
      folder,
      pathlib.Path(scratch),
    )
    self._cluster = sites_cluster.Cluster(hosts, folder, scratch)

  def measure(
    self, program: str, has_tunnel: bool = False, **fields: Any
  ) -> Any:
    """Returns what the first site reports, or the driver of a job."""
    hosts, own = self._hosts, [sys.executable, '-m', with_jax.__name__, program]
    if program == 'job':
      self._cluster.start_and_wait(range(1 + task.SITES))
      fields |= {
        'address': self._cluster.address,
        'resources': self._cluster.resources[1:],
      }
      return _result(self._start(0, *own, json.dumps(fields)))
    if program == 'torch':
      own = [flags.FLAGS.torch, '-m', f'{__package__}.with_torch']
      fields['addresses'] = hosts.addresses[1:]
    else:
      fields['address'] = (
        f'{"127.0.0.1" if has_tunnel else hosts.addresses[0]}:{_PORT}'
      )
      words = f'--address={fields["address"]}', f'--workdir={self._scratch}/run'
      head = self._start(
        0, sys.executable, '-m', 'jax_dsgd.trainer', 'head', *words
      )
      while (line := head.next_line()) and 'listens' not in line.text:
        pass
    if has_tunnel:
      self._tunnels()
    sites = [
      self._start(1 + i, *own, json.dumps(fields | {'site': i}))
      for i in range(task.SITES)
    ]
    return _result(sites[0])

  def _start(self, host: int, *words: str) -> sites_cluster.Command:
    variables = self._cluster.token | {'JAX_DSGD_SITE_COPIES': 'off'}
    log = self._folder / f'host{host}.log'
    return sites_cluster.Command(self._hosts, host, words, log, variables)

  def _tunnels(self) -> None:
    """Starts the guide's tunnels, with a server and keys of this run alone."""
    key, address = self._scratch / 'key', self._hosts.addresses[0]
    subprocess.run(
      ['ssh-keygen', '-q', '-N', '', '-t', 'ed25519', '-f', key], check=True
    )
    known = self._scratch / 'known'
    known.write_text(f'{address} {key.with_suffix(".pub").read_text()}')
    os.makedirs('/run/sshd', exist_ok=True)
    settings = (
      f'AuthorizedKeysFile={key}.pub',
      f'ListenAddress={address}',
      'StrictModes=no',
      'PidFile=none',
    )
    server = [
      shutil.which('sshd') or 'sshd',
      '-De',
      '-f',
      os.devnull,
      '-h',
      str(key),
    ]
    self._start(0, *server, *(f'-o{x}' for x in settings)).next_line()
    for host in range(1, 1 + task.SITES):
      own = '-F', os.devnull, '-i', str(key), f'-oUserKnownHostsFile={known}'
      self._start(
        host, 'ssh', *own, '-N', '-L', f'{_PORT}:127.0.0.1:{_PORT}', address
      )


def _result(program: sites_cluster.Command) -> Any:
  for line in iter(program.next_line, None):
    if line.text.startswith('RESULT'):
      return json.loads(line.text.removeprefix('RESULT'))
  raise ChildProcessError('a program has ended without a result')


def _to_target(
  run: Mapping[str, Any], period: int
) -> tuple[float, float] | None:
  """Returns the steps and the seconds, interpolated; the first round counts as a usual one."""
  steps, losses = (
    np.array([*run['losses']], float),
    np.array([*run['losses'].values()]),
  )
  if losses[-1] > task.TARGET:
    return None
  step = float(np.interp(-task.TARGET, -losses[-2:], steps[-2:]))
  return step, step / period * float(np.diff(run['ends']).mean())


def tables(done: Mapping[str, Any]) -> Iterator[reporting.Table]:
  """Yields the table of the payloads and the round, and that of the race."""
  ideal = with_jax.PAYLOAD * 8e-6 / MBIT
  own = float(np.diff(done['`local_steps`, period 8']['ends']).mean())
  values = {
    **{
      f"A step with 100 MB, {x}: its share of the link's rate": f'{ideal / done[x]["step"]:.0%}'
      for x in ('direct', 'SSH tunnel')
    },
    'A round of eight steps (s)': f'{own:.2f}',
    "The same, over a `Job`'s": f'{own / done["job"]["round"]:.2f}',
  }
  note = f'Two sites at {MBIT} Mbit/s, with {LATENCY} ms per round trip.'
  rows = [{'Measure': k, 'Value': x} for k, x in values.items()]
  yield reporting.Table('own_loop_link', _COMMAND, rows, seeds=[0], note=note)
  rows = []
  for name in (k for k, x in RUNS.items() if x['program'] in ('loop', 'torch')):
    ends = done[name]['ends']
    steps, seconds = _to_target(done[name], RUNS[name]['period']) or (
      None,
      None,
    )
    rows.append(
      {
        'Method': name,
        Column('Steps', '', '.0f'): steps,
        Column('Training', 's', '.0f'): seconds,
        Column('Start and compilation', 's', '.0f'): max(
          ends[0] - np.diff(ends).mean(), 0
        ),
      }
    )
  note += f' The target is a test loss of {task.TARGET}.'
  yield reporting.Table('own_loop_race', _COMMAND, rows, seeds=[0], note=note)


def main(argv: Sequence[str]) -> None:
  """Does the runs that the workdir does not have yet, and prints the tables."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  folder = pathlib.Path(flags.FLAGS.workdir).absolute()
  folder.mkdir(parents=True, exist_ok=True)
  file = folder / 'runs.json'
  done = json.loads(file.read_text()) if file.exists() else {}
  for name in (x for x in RUNS if x not in done):
    try:
      with (
        tempfile.TemporaryDirectory() as scratch,
        hosts_lib.connected(1 + task.SITES) as hosts,
      ):
        hosts.set_rate(MBIT, first=1)
        hosts.add_latency(LATENCY)
        hosts.use_jumbo_frames()
        done[name] = _Run(hosts, folder, scratch).measure(**RUNS[name])
    except hosts_lib.NotPermittedError as error:
      sys.exit(f'error: {error}')
    file.write_text(json.dumps(done))
    print(name, flush=True)
  for table in tables(done):
    table.show()


if __name__ == '__main__':
  flags.DEFINE_string('torch', None, 'A Python that has PyTorch and torchft.')
  flags.mark_flags_as_required(['workdir', 'torch'])
  command.run_plain(reporting.recordable(main, free=['torch']))
