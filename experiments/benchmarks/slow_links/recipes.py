"""The front door's calls with Muon on four hosts with slow links, beside a tuned DDP.

  python -m experiments.benchmarks.slow_links.recipes --workdir=runs/recipes --torch=python3

The model is that of the task `text` in `tasks`, and `network` explains the timing.
Each row has its own tuned learning rate, and PyTorch runs with AdamW and with
Muon. Our methods run under `wrap_step`, and one link has a latency.
This needs Linux, root and iproute2, and the same command resumes.

`--reuse=DDP,gossip` saves time. It keeps the stored learning rates, and the stored steps of
the rows whose names contain one of these words. All rows are timed anew. A stale row is also
tuned and trained anew, since its learning rate was tuned for another program.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import pathlib
from collections.abc import Collection, Generator, Iterator, Sequence
from typing import Any

import numpy as np
from absl import app, flags

from experiments import programs, records
from experiments.benchmarks import reporting
from experiments.benchmarks.slow_links import network, tasks
from experiments.benchmarks.slow_links.network import FASTEST, LIBRARY, TORCH
from experiments.records import Column
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.results import tuning

Run = dict[str, Any]

NAME = 'network_recipes'
_COMMAND = 'slow_links.recipes --workdir=runs/recipes --torch=PYTHON'
TARGET = 2.3  # the test loss at which a run ends
SEEDS = (0, 1, 2)
TUNING_SEED = 100
TURNS = 2
# The learning rates at which tuning starts
METHODS = {
  TORCH: {
    'AdamW, all-reduce': 0.002,
    'Muon, all-reduce': 0.008,
    'AdamW, PowerSGD': 0.001,
    'Muon, PowerSGD': 0.004,
    'Muon, float16': 0.008,
    'Muon, local steps': 0.016,
    'Muon, local steps of 32': 0.016,
  },
  LIBRARY: {
    tasks.DENSE: 0.008,
    'Muon, dense, bfloat16': 0.016,
    'Muon, quantized_all_reduce': 0.016,
    'Muon, compression': 0.008,
    'Muon, error_feedback': 0.008,
    'Muon, sign_momentum': 0.008,
    'Muon, gossip': 0.016,
    'Muon, local_steps, period 2': 0.016,
    'Muon, local_steps, period 4': 0.016,
    'Muon, local_steps': 0.016,
  },
}
# Mbit/s, and milliseconds per round trip. A latency cannot be removed, so it comes last.
LINKS = ((1000, 0), (100, 0), (10, 0), (100, 50))
# The calls of these methods differ in length. A turn is a round of so many, or a whole run.
_UNEVEN = {'Muon, local steps of 32': 4, 'Muon, gossip': None}


def calls_to_target(run: Run) -> float:
  """Returns the calls until `TARGET`, interpolated; inf if a run ended before it."""
  *earlier, last = run['losses']
  if not last <= TARGET:
    return math.inf
  surplus = (TARGET - last) / (earlier[-1] - last) if earlier else 0
  return len(run['losses']) - surplus


def _trials(rows: Sequence[Run], **case: str) -> list[tuning.Trial]:
  """Returns the tuning runs. Those that miss the target come last, by their loss."""
  trials = []
  for run in network.select(rows, **case, seed=TUNING_SEED):
    missed = network.MOST_CALLS + np.nan_to_num(run['losses'][-1], nan=math.inf)
    values = {'learning_rate': run['learning_rate']}
    trials.append((values, min(calls_to_target(run), missed)))
  return trials


def _title(library: str, method: str) -> str:
  return f'DDP {method}' if library == TORCH else method


def reused(
  stored: records.Record, words: Sequence[str], stale: Collection[str] = ()
) -> records.Record:
  """Returns a stored result with only the cells that `--reuse` keeps, and that command."""
  rows, rates = [], []
  for row, rate in zip(stored.rows, stored.data['Learning rate'], strict=True):
    if row[0] not in stale:
      has_steps = any(x in row[0] for x in words)
      rows.append(row if has_steps else [row[0]] + [None] * (len(row) - 1))
      rates.append(rate)
  return dataclasses.replace(
    stored,
    rows=rows,
    data={'Learning rate': rates},
    command=f'{_COMMAND} --reuse={",".join(words)}',
  )


def _missing_trainings(
  rows: Sequence[Run], case: Run, stored: records.Record | None
) -> Generator[Run, None, float]:
  """Yields a method's next run to the target, and returns its tuned learning rate."""
  library, method = case['library'], case['method']
  to_target = case | {'rate': FASTEST, 'target': TARGET}
  titles = [x[0] for x in stored.rows] if stored else []
  if stored and _title(library, method) in titles:
    best = stored.data['Learning rate'][titles.index(_title(library, method))]
    if stored.cell(_title(library, method), 'Steps'):
      return best
  else:
    start = {'learning_rate': METHODS[library][method]}
    while values := tuning.next_values(start, trials := _trials(rows, **case)):
      # A run ends once another learning rate has beaten it.
      calls = math.ceil(min([network.MOST_CALLS, *(x for _, x in trials)]))
      yield to_target | {**values, 'seed': TUNING_SEED, 'calls': calls}
    best = tuning.best(trials)['learning_rate']
  to_target |= {'learning_rate': best, 'calls': network.MOST_CALLS}
  for seed in SEEDS:
    if not network.trained(rows, **case, seed=seed):
      yield to_target | {'seed': seed}
  return best


def missing_runs(
  rows: Sequence[Run],
  libraries: Sequence[str],
  stored: records.Record | None = None,
) -> Iterator[Run]:
  """Yields the next run, given the rows so far, to which the caller appends."""
  cases = []
  for library in libraries:
    for method in METHODS[library]:
      case = {'task': 'text', 'library': library, 'method': method}
      best = yield from _missing_trainings(rows, case, stored)
      cases.append(case | {'learning_rate': best, 'seed': 0, 'target': None})
      if (library, method) == (LIBRARY, tasks.DENSE):
        cases.append(cases[-1] | {'method': tasks.LIMIT})
  for rate, latency in LINKS:
    on_link = [case | {'latency': latency} for case in cases]
    for run in network.missing_turns(rows, on_link, [rate], TURNS):
      calls = _UNEVEN.get(run['method'], network.CALLS[rate])
      whole, _ = _progress(rows, run['library'], run['method'], stored)
      yield run | {'calls': calls or int(min(whole.max(), network.MOST_CALLS))}


def _progress(
  rows: Sequence[Run], library: str, method: str, stored: records.Record | None
) -> tuple[np.ndarray, float]:
  """Returns each seed's calls to the target, and the MB per step on a link."""
  if method == tasks.LIMIT:
    return _progress(rows, library, tasks.DENSE, stored)[0], 0.0
  trained = network.trained(rows, library=library, method=method)
  runs = [x for x in trained if x['seed'] in SEEDS]
  if stored and len(runs) < len(SEEDS):
    cell = functools.partial(stored.cell, _title(library, method))
    return np.divide(cell('Steps'), tasks.PERIOD), cell('Link bytes per step')
  sent = np.mean([x for run in runs for x in run['bytes']])
  calls = np.ceil(list(map(calls_to_target, runs)))
  return calls, float(sent) / tasks.PERIOD / 1e6


def link_name(rate: float, latency: float) -> str:
  """Returns the name of a link in the tables."""
  return f'{rate:,} Mbit/s' + (f' and {latency} ms' if latency else '')


def _seconds(calls: np.ndarray, turns: Sequence[Run]) -> list[float] | None:
  """Returns each seed's seconds to the target, from the fastest turn on one link.

  Other users of a machine can only slow a turn down.
  """
  if not turns or not np.isfinite(calls).all():
    return None
  fastest = min(turns, key=lambda x: sum(x['seconds']))
  if fastest['method'] not in _UNEVEN:
    return network.seconds_of(calls, fastest).tolist()
  elapsed = np.cumsum(np.resize(fastest['seconds'], int(max(calls))))
  return elapsed[calls.astype(int) - 1].tolist()


def table(
  rows: Sequence[Run], stored: records.Record | None = None
) -> reporting.Table:
  """Returns one row per method, with each seed's steps and seconds to the target."""
  names = [(library, x) for library in METHODS for x in METHODS[library]]
  lines = []
  for library, method in [*names, (LIBRARY, tasks.LIMIT)]:
    mine = network.select(rows, library=library, method=method)
    if not (turns := network.timed(mine)):
      continue
    calls, sent = _progress(rows, library, method, stored)
    steps = (tasks.PERIOD * calls).tolist()
    compiled = [x['compilation'] for x in mine if 'compilation' in x]
    line = {
      'Method': _title(library, method),
      reporting.Detail('Learning rate'): turns[0]['learning_rate'],
      Column('Link bytes per step', 'MB', '.3f'): sent,
      Column('Steps', '', '.0f'): steps if np.isfinite(steps).all() else None,
      Column('Compilation', 's', '.0f'): compiled[0] if compiled else None,
    }
    for rate, latency in sorted(LINKS, key=lambda x: x[::-1]):
      column = Column(f'Time at {link_name(rate, latency)}', 's', '.3g')
      on_link = network.select(turns, rate=rate, latency=latency)
      line[column] = seconds = _seconds(calls, on_link)
      if (rate, latency) == min(LINKS):
        waited = seconds and [x + sum(compiled[:1]) for x in seconds]
        line[Column(f'{column.title}, with compilation', 's', '.3g')] = waited
    lines.append(line)
  return reporting.Table(
    NAME,
    stored.command if stored else _COMMAND,
    lines,
    seeds=SEEDS,
    note=f'Text: time to a test loss of {TARGET:g}.',
  )


def main(argv: Sequence[str]) -> None:
  """Measures what the workdir does not have yet, and prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  reporting.require(flags.FLAGS.torch, '--torch')
  libraries = [TORCH, LIBRARY] if flags.FLAGS.torch else [LIBRARY]
  folder = pathlib.Path(flags.FLAGS.workdir)
  stored = None
  if words := flags.FLAGS.reuse:
    stale = programs.stale_runs(NAME) | programs.unchecked_runs(NAME)
    stored = reused(records.read(NAME), words, stale)
  rows = network.complete(folder, lambda x: missing_runs(x, libraries, stored))
  table(rows, stored).show()


if __name__ == '__main__':
  flags.DEFINE_string('torch', None, 'A Python that has PyTorch.')
  flags.DEFINE_list('reuse', [], 'The rows that keep their stored steps.')
  flags.mark_flag_as_required('workdir')
  command.run_plain(reporting.recordable(main, free=['torch', 'reuse']))
