"""Methods on four hosts with slow links, beside PyTorch's DistributedDataParallel.

  python -m experiments.benchmarks.slow_links.network --workdir=runs/network --torch=python3

Every host is a network namespace of this machine, so this needs Linux, root,
and the package iproute2. `--torch` is a Python that has PyTorch; without it
only this library is measured. The same command resumes. It
ends with a table per task, and `network.png` in the workdir.

Both libraries train the same models from the same parameters on the same
batches. The loss after a step does not depend on the network, so each seed trains
to a fixed test loss only once. The seconds to this loss are its number of steps,
times the seconds per step of short runs at each speed. For these, the methods
take turns, because the speed of a machine drifts.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import pathlib
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from absl import app, flags
from matplotlib.figure import Figure

from experiments import programs
from experiments.benchmarks import figures, hosts, reporting
from experiments.benchmarks.slow_links import tasks
from experiments.records import Column
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command

HOSTS = 4
LIBRARY = 'jax_dsgd'
TORCH = 'PyTorch'
# The methods that PyTorch has too, with its names
TORCH_METHODS = {
  'all-reduce': 'DDP allreduce',
  'float16': 'DDP float16',
  'PowerSGD': 'DDP PowerSGD',
  'local steps': 'DDP local',
}
# How many calls of `tasks.PERIOD` steps a turn times at each speed, in
# megabits per second
CALLS = {1000: 3, 100: 2, 10: 2}
FASTEST = max(CALLS)
MOST_CALLS = 60  # of a run to the target
TURNS = 4
# The link decides the time of a call this long, in seconds. Its turn is not repeated.
_LINK_BOUND = 5
SHOWN = figures.SHOWN


class Group:
  """The processes of one library, one per host, which wait for runs."""

  def __init__(
    self,
    network: hosts.Hosts,
    library: str,
    python: str,
    benchmark: str = 'network',
  ):
    self._library = library
    count = len(network.names)
    address = network.addresses[0]
    program = benchmark.removeprefix('network_')  # as earlier releases had it
    self._processes = []
    for i in range(count):
      environment = {'OMP_NUM_THREADS': '1', 'PYTHONPATH': os.getcwd()}
      if library == TORCH:
        words = [f'experiments.benchmarks.slow_links.{program}_torch']
        environment |= {'MASTER_ADDR': address, 'MASTER_PORT': '29500'}
        environment |= {'RANK': str(i), 'WORLD_SIZE': str(count)}
      else:
        words = [f'experiments.benchmarks.slow_links.{program}_jax']
        words += [f'--coordinator={address}:29400', f'--processes={count}']
        words += [f'--process={i}']
        environment |= {'JAX_PLATFORMS': 'cpu', 'JAX_NUM_CPU_DEVICES': '1'}
      self._processes.append(
        network.start(i, [python, '-m', *words], environment)
      )

  def run(self, **run: Any) -> dict[str, Any]:
    """Runs a method on all hosts, and returns what the first one measured."""
    for process in self._processes:
      process.stdin.write(json.dumps(run) + '\n')
      process.stdin.flush()
    for line in self._processes[0].stdout:
      if line.startswith('RESULT'):
        return json.loads(line.removeprefix('RESULT'))
    raise RuntimeError(f'the processes of {self._library} ended in {run}')


@functools.cache
def save_task(folder: pathlib.Path, task: str, seed: int) -> str:
  """Writes the parameters, batches and data of a run for PyTorch; returns the file."""
  file = folder / f'{task}-{seed}.npz'
  steps = tasks.PERIOD * MOST_CALLS
  config = tasks.config(
    task, 'all-reduce', workers=HOSTS, seed=seed, steps=steps
  )
  experiment = build.experiment(config)
  params = experiment.task.init(jax.random.key(seed))
  data = experiment.task.data
  np.savez(
    file,
    batches=experiment.feed.indices(0, steps),
    inputs=data.inputs,
    targets=data.targets,
    test_inputs=data.test_inputs,
    test_targets=data.test_targets,
    **{
      f'params/{jax.tree_util.keystr(path, simple=True, separator="/")}': x
      for path, x in jax.tree_util.tree_leaves_with_path(params)
    },
  )
  return str(file)


def missing_runs(rows: Sequence[dict[str, Any]]) -> Iterator[dict[str, Any]]:
  """Yields the next run that the flags ask for, given the rows, to which the caller appends.

  A run with a `turn` is timed. The others train to the target.
  """
  chosen = flags.FLAGS
  for task in chosen.tasks:
    cases = [
      {'task': task, 'method': method, 'library': library}
      for method in chosen.methods
      for library in (LIBRARY, TORCH)
      if library == LIBRARY or (chosen.torch and method in TORCH_METHODS)
    ]
    for case, seed in itertools.product(cases, range(chosen.seeds)):
      if not trained(rows, **case, seed=seed):
        yield case | {'rate': FASTEST, 'seed': seed}
    for run in missing_turns(rows, cases, map(int, chosen.rates)):
      yield run | {'seed': 0}


def missing_turns(
  rows: Sequence[dict[str, Any]],
  cases: Sequence[dict[str, Any]],
  rates: Iterable[int],
  turns: int = TURNS,
) -> Iterator[dict[str, Any]]:
  """Yields the next case to time, with its `rate` and `turn`."""
  for rate, turn, case in itertools.product(rates, range(turns), cases):
    earlier = timed(rows, **case, rate=rate)
    is_slow = any(min(x['seconds']) > _LINK_BOUND for x in earlier)
    # With a latency, one lost packet can stall a call for seconds, so a slow turn may be chance.
    if len(earlier) <= turn and (case.get('latency') or not is_slow):
      yield case | {'rate': rate, 'turn': turn}


def measure(
  network: hosts.Hosts,
  groups: dict[str, Group],
  folder: pathlib.Path,
  run: dict[str, Any],
) -> dict[str, Any]:
  """Returns a run with its measurements."""
  library = run['library']
  if library not in groups:
    network.set_rate(FASTEST)
    python = flags.FLAGS.torch if library == TORCH else sys.executable
    groups[library] = Group(network, library, python)
  network.set_rate(run['rate'])
  if run.get('latency') and not network.has_latency:
    network.add_latency(run['latency'])
  arguments = {'method': run['method']}
  if 'turn' in run:
    arguments |= {'calls': CALLS.get(run['rate']), 'target': None}
  else:
    target = tasks.TASKS[run['task']].target
    arguments |= {'calls': MOST_CALLS, 'target': target}
  arguments |= {
    x: run[x] for x in ('calls', 'target', 'learning_rate') if x in run
  }
  if library == TORCH:
    arguments['file'] = save_task(folder, run['task'], run['seed'])
  else:
    arguments |= {'task': run['task'], 'seed': run['seed']}
  return run | groups[library].run(**arguments)


def program(method: str) -> str:
  """Returns the hash of a row of `recipes`; '' unless it is one of the five methods."""
  if not (method.startswith('Muon, ') and programs.names_method(method)):
    return ''
  tx = tasks.recipe(method, 0.008, axis_name=programs.AXIS)
  return programs.of_wrapped_step(tx, HOSTS)


def complete(
  folder: pathlib.Path,
  missing: Callable[[Sequence[dict[str, Any]]], Iterator[dict[str, Any]]],
) -> list[dict[str, Any]]:
  """Measures the runs that `missing(rows)` yields, and returns a workdir's current rows."""
  folder.mkdir(parents=True, exist_ok=True)
  lines = folder / 'runs.jsonl'
  today = functools.cache(program)
  rows = [x for x in read(lines) if x.get('program', '') == today(x['method'])]
  if any(missing(rows)):
    try:
      with hosts.connected(HOSTS) as network:
        groups: dict[str, Group] = {}
        for run in missing(rows):
          row = measure(network, groups, folder, run)
          row['program'] = today(row['method'])
          rows.append(row)
          with lines.open('a', encoding='utf-8') as file:
            file.write(json.dumps(row) + '\n')
          print(*run.values(), flush=True)
    except hosts.NotPermittedError as error:
      sys.exit(f'error: {error}')
  return rows


def read(lines: pathlib.Path) -> list[dict[str, Any]]:
  """Returns the runs measured so far."""
  if not lines.exists():
    return []
  return [json.loads(line) for line in lines.read_text().splitlines()]


def select(
  rows: Sequence[dict[str, Any]], **fields: Any
) -> list[dict[str, Any]]:
  """Returns the runs with these fields."""
  return [row for row in rows if fields.items() <= row.items()]


def trained(
  rows: Sequence[dict[str, Any]], **fields: Any
) -> list[dict[str, Any]]:
  """Returns the runs to the target with these fields."""
  return [row for row in select(rows, **fields) if row['losses']]


def timed(
  rows: Sequence[dict[str, Any]], **fields: Any
) -> list[dict[str, Any]]:
  """Returns the turns with these fields."""
  return [row for row in select(rows, **fields) if 'turn' in row]


def _timings(
  rows: Sequence[dict[str, Any]], **fields: Any
) -> list[dict[str, Any]]:
  """Returns the turns, or without any all runs, as in the workdir of an earlier release."""
  return timed(rows, **fields) or select(rows, **fields)


def steady(rows: Sequence[dict[str, Any]], column: str) -> list[float]:
  """Returns the 'seconds' or 'bytes' of all calls but the first of each run.

  The first may differ: PyTorch's PowerSGD begins with two dense steps.
  """
  return [x for run in rows for x in run[column][1:] or run[column]]


def seconds_to_target(
  rows: Sequence[dict[str, Any]], **fields: Any
) -> np.ndarray:
  """Returns the seconds that a method takes to the target, [seeds]; inf if it does not reach it.

  Args:
    rows: all runs.
    fields: the library, the task, the method and the rate.
  """
  target = tasks.TASKS[fields['task']].target
  calls = []
  for run in trained(rows, **fields | {'rate': FASTEST}):
    reached = np.flatnonzero(np.array(run['losses']) <= target)
    calls.append(reached[0] + 1 if reached.size else np.inf)
  return seconds_of(np.array(calls), _timings(rows, **fields))


def seconds_of(
  calls: np.ndarray, measured: Sequence[dict[str, Any]]
) -> np.ndarray:
  """Returns the seconds of so many calls, from the runs that were timed."""
  if not measured:
    return np.full(len(calls), np.nan)
  first = np.median([run['seconds'][0] for run in measured])
  return first + (calls - 1) * np.median(steady(measured, 'seconds'))


def _table(rows: Sequence[dict[str, Any]], task: str) -> reporting.Table:
  """Returns one row per method.

  The columns are MB per step that the kernel and the ledger count on a host's
  link, the median milliseconds per step at each speed, and each seed's seconds
  to the target.
  """
  period = tasks.PERIOD
  rates = sorted({row['rate'] for row in select(rows, task=task)})
  seeds = sorted({row['seed'] for row in select(rows, task=task)})
  lines = []
  for library, method in _methods(rows, task):
    fields = {'task': task, 'library': library, 'method': method}
    mine = select(rows, **fields)
    sent = np.mean(steady(mine, 'bytes')) / period / 1e6
    counted = [
      x['counted'] / len(x['seconds']) / period / 1e6
      for x in mine
      if 'counted' in x
    ]
    line = {
      'Method': _name(library, method),
      Column('Link bytes per step', 'MB', '.3f'): sent,
      Column('By the ledger', 'MB', '.3f'): np.mean(counted)
      if counted
      else None,
    }
    for rate in rates:
      calls = steady(_timings(mine, rate=rate), 'seconds')
      median = 1e3 * np.median(calls) / period if calls else None
      line[reporting.Detail(f'Step at {rate:,} Mbit/s', 'ms', '.1f')] = median
    for rate in rates:
      seconds = seconds_to_target(rows, **fields, rate=rate)
      reached = seconds.size > 0 and np.isfinite(seconds).all()
      cell = seconds.tolist() if reached else None
      line[Column(f'Time at {rate:,} Mbit/s', 's', '.3g')] = cell
    lines.append(line)
  target = tasks.TASKS[task].target
  return reporting.Table(
    f'network_{task}',
    'slow_links.network --workdir=runs/network --torch=PYTHON',
    lines,
    seeds=seeds,
    note=f'{task.capitalize()}: time to a test loss of {target:g}.',
  )


def table(rows: Sequence[dict[str, Any]], task: str) -> str:
  """Returns the table of a task as text."""
  return _table(rows, task).text()


def _methods(
  rows: Sequence[dict[str, Any]], task: str
) -> list[tuple[str, str]]:
  """Returns the library and the method of each line: PyTorch's beside ours."""
  found = {(x['library'], x['method']) for x in select(rows, task=task)}
  return [
    (library, method)
    for method in tasks.METHODS
    for library in (LIBRARY, TORCH)
    if (library, method) in found
  ]


def _name(library: str, method: str) -> str:
  return method if library == LIBRARY else TORCH_METHODS[method]


def figure(rows: Sequence[dict[str, Any]], tasks: Sequence[str]) -> Figure:
  """Draws the seconds to the target against the speed of the links."""
  found = [_table(rows, task) for task in tasks]
  return figures.network({x.note.removesuffix('.'): x.record() for x in found})


def main(argv: Sequence[str]) -> None:
  """Measures what the workdir does not have yet, and prints the tables."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  reporting.require(flags.FLAGS.torch, '--torch')
  folder = pathlib.Path(flags.FLAGS.workdir)
  rows = complete(folder, missing_runs)
  for task in flags.FLAGS.tasks:
    _table(rows, task).show()
  figure(rows, flags.FLAGS.tasks).savefig(folder / 'network.png')


if __name__ == '__main__':
  flags.DEFINE_string('torch', None, 'A Python that has PyTorch.')
  flags.DEFINE_list('tasks', list(tasks.TASKS), 'Which tasks to train.')
  flags.DEFINE_list('methods', list(tasks.METHODS), 'Which methods.')
  flags.DEFINE_list('rates', list(map(str, CALLS)), 'Speeds in Mbit/s.')
  flags.DEFINE_integer('seeds', 3, 'Runs to the target.')
  flags.mark_flag_as_required('workdir')
  command.run_plain(reporting.recordable(main, free=['torch', 'tasks']))
