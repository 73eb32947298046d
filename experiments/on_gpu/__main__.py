"""Checks and measures the library on this machine's GPUs.

  python -m experiments.on_gpu works      # or quality, or speed
  python -m experiments.on_gpu works --record

A part downloads nothing, and stops after nine minutes. The same command then goes on with what
is missing or has failed. `--record` runs nothing: it stores the results of a workdir in
experiments/results, on any machine that has the same source. The status is 1 unless all is done.
"""

from __future__ import annotations

import argparse
import os
import pathlib
import signal
import sys
import time
from collections.abc import Sequence
from typing import Any

import jax

from experiments import programs, records
from experiments.benchmarks import reporting
from experiments.on_gpu import bench as benches
from experiments.on_gpu import quality, speed, works

PARTS = {'works': works, 'quality': quality, 'speed': speed}


def hardware() -> dict[str, Any]:
  """Returns the CPU, the version of JAX, and the kind and number of any GPUs."""
  devices = jax.devices()
  gpus = {'gpu': devices[0].device_kind, 'gpus': len(devices)}
  has_gpus = devices[0].platform == 'gpu'
  return records.origin()['hardware'] | (gpus if has_gpus else {})


def record(
  part: str, workdir: pathlib.Path, folder: pathlib.Path = records.FOLDER
) -> None:
  """Stores the results of today's source. Other stored results of the same GPUs stay."""
  lines = benches.lines(workdir)
  machine = lines[-1]['hardware'] if lines else {}
  if 'gpu' not in machine:
    sys.exit(f"error: {workdir} has no result of today's source on a GPU")
  module, fresh = PARTS[part], benches.read(workdir)
  for name in module.tables(fresh):
    results, stamps = {}, {}
    if records.exists(name, folder):
      stored = records.read(name, folder)
      if all(stored.hardware[x] == machine[x] for x in ('gpu', 'gpus')):
        results, stamps = dict(stored.data), programs.stamps(name, folder)
    results = {k: x for k, x in results.items() if k not in fresh} | fresh
    for key in filter(programs.names_method, fresh):
      stamps[key] = {'hash': module.program(key), 'jax': jax.__version__}
    if rows := module.tables(results)[name]:
      fields = reporting.Table(name, '', rows).fields() | {
        'command': f'python -m experiments.on_gpu {part}',
        'hardware': machine,
        'data': results,
        'programs': stamps,
      }
      records.write(name, folder=folder, **fields)


def measure(args: argparse.Namespace, folder: pathlib.Path) -> bool:
  """Runs a part and prints its tables. Returns whether all its jobs have succeeded."""
  deadline = time.time() + 60 * args.minutes
  # The jobs share the GPU, so each takes only the memory that it needs.
  os.environ['XLA_PYTHON_CLIENT_PREALLOCATE'] = 'false'
  bench = benches.Bench(folder, args.tiny, hardware(), deadline, args.only)
  if not (bench.gpus or bench.tiny):
    sys.exit('error: JAX finds no GPU; --tiny runs a small form on the CPU')
  folder.mkdir(parents=True, exist_ok=True)
  signal.signal(signal.SIGTERM, lambda *_: sys.exit('stopped'))
  is_finished = True
  try:
    PARTS[args.part].run(bench, **{'profile': True} if args.profile else {})
  except TimeoutError:
    is_finished = False
    print('The time is over. The same command goes on with what is missing.')
  finally:
    benches.stop_all()

  results = benches.read(folder)
  for name, rows in PARTS[args.part].tables(results).items():
    if rows:
      print(f'\n{reporting.Table(name, "", rows).text()}')
  if failed := results.keys() - benches.succeeded(results).keys():
    print(f'{len(failed)} failed; the logs are in {folder / "logs"}')
  return is_finished and not failed


def main(argv: Sequence[str] | None = None) -> int:
  """Runs or records a part, and returns the exit status."""
  parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
  )
  add = parser.add_argument
  add('part', choices=PARTS)
  add('--workdir', type=pathlib.Path, default='runs/on_gpu')
  add('--minutes', type=float, default=8.8, help='when to stop the jobs')
  add('--only', nargs='+', default=[''], help='run the jobs with these texts')
  add('--tiny', action='store_true', help='small sizes, which need no GPU')
  add('--profile', action='store_true', help='with speed: write profiles too')
  add('--record', action='store_true', help='store the results, and run none')
  args = parser.parse_args(argv)
  if args.profile and args.part != 'speed':
    parser.error('--profile is for the part speed')
  if args.record and args.tiny:
    parser.error('--record takes no results of --tiny')
  folder = args.workdir.resolve() / (args.part + '-tiny' * args.tiny)
  if args.record:
    record(args.part, folder)
    return 0
  return int(not measure(args, folder))


if __name__ == '__main__':
  sys.exit(main())
