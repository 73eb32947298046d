"""Trains and times runs on four hosts with slow links, for `recipes` and `choice`.

Every host is a network namespace of this machine, so this needs Linux, root,
and the package iproute2. A workdir keeps the runs that are done.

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
from absl import flags

from experiments import programs
from experiments.benchmarks import hosts
from experiments.benchmarks.slow_links import tasks
from jax_dsgd.trainer.assembly import build

HOSTS = 4
LIBRARY = 'jax_dsgd'
TORCH = 'PyTorch'
# How many calls of `tasks.PERIOD` steps a turn times at each speed, in
# megabits per second
CALLS = {1000: 3, 100: 2, 10: 2}
FASTEST = max(CALLS)
MOST_CALLS = 60  # of a run to the target
# The link decides the time of a call this long, in seconds. Its turn is not repeated.
_LINK_BOUND = 5


class Group:
  """The processes of one library, one per host, which wait for runs."""

  def __init__(self, network: hosts.Hosts, library: str, python: str):
    self._library = library
    count = len(network.names)
    address = network.addresses[0]
    self._processes = []
    for i in range(count):
      environment = {'OMP_NUM_THREADS': '1', 'PYTHONPATH': os.getcwd()}
      if library == TORCH:
        words = ['experiments.benchmarks.slow_links.network_torch']
        environment |= {'MASTER_ADDR': address, 'MASTER_PORT': '29500'}
        environment |= {'RANK': str(i), 'WORLD_SIZE': str(count)}
      else:
        words = ['experiments.benchmarks.slow_links.network_jax']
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
  config = tasks.config(task, workers=HOSTS, seed=seed, steps=steps)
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


def missing_turns(
  rows: Sequence[dict[str, Any]],
  cases: Sequence[dict[str, Any]],
  rates: Iterable[int],
  turns: int,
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
  arguments = {x: run[x] for x in ('method', 'calls', 'learning_rate')}
  arguments['target'] = run.get('target')
  if library == TORCH:
    arguments['file'] = save_task(folder, run['task'], run['seed'])
  else:
    arguments |= {'task': run['task'], 'seed': run['seed']}
  return run | groups[library].run(**arguments)


def program(method: str) -> str:
  """Returns the hash of a row of `recipes`; '' unless it is one of the methods."""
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


def seconds_of(calls: np.ndarray, turn: dict[str, Any]) -> np.ndarray:
  """Returns the seconds of so many calls, from a turn.

  Its first call may differ: PyTorch's PowerSGD begins with two dense steps.
  """
  first, *later = turn['seconds']
  return first + (calls - 1) * np.median(later or [first])
