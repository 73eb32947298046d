"""The five methods with Muon on four hosts with slow links, beside a tuned DDP.

  python -m experiments.benchmarks.slow_links.recipes --workdir=runs/recipes --torch=python3

The model, the hosts and the timing are those of the task `text` in `network`. Here
every method has its own tuned learning rate, and PyTorch runs with AdamW and with
Muon. This needs Linux, root and iproute2, and the same command resumes.
"""

from __future__ import annotations

import math
import pathlib
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from absl import app, flags

from experiments.benchmarks import reporting
from experiments.benchmarks.slow_links import network, tasks
from experiments.benchmarks.slow_links.network import FASTEST, LIBRARY, TORCH
from experiments.leaderboard import tuning
from experiments.records import Column
from jax_dsgd.trainer.cli import command

Run = dict[str, Any]

TARGET = tasks.TASKS['text'].target
SEEDS = (0, 1, 2)
TUNING_SEED = 100
# The learning rates at which tuning starts
METHODS = {
  TORCH: {
    'AdamW, all-reduce': 0.004,
    'Muon, all-reduce': 0.008,
    'AdamW, PowerSGD': 0.004,
    'Muon, PowerSGD': 0.004,
  },
  LIBRARY: tasks.RECIPES,
}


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


def missing_runs(
  rows: Sequence[Run], libraries: Sequence[str]
) -> Iterator[Run]:
  """Yields the next run, given the rows so far, to which the caller appends."""
  cases = []
  for library in libraries:
    for method, start in METHODS[library].items():
      case = {'task': 'text', 'library': library, 'method': method}
      to_target = case | {'rate': FASTEST, 'target': TARGET}
      while values := tuning.next_values(
        {'learning_rate': start}, trials := _trials(rows, **case)
      ):
        # A run ends once another learning rate has beaten it.
        calls = math.ceil(min([network.MOST_CALLS, *(x for _, x in trials)]))
        yield to_target | {**values, 'seed': TUNING_SEED, 'calls': calls}
      best = dict(tuning.best(trials))
      for seed in SEEDS:
        if not network.trained(rows, **case, seed=seed):
          yield to_target | best | {'seed': seed, 'calls': network.MOST_CALLS}
      cases.append(case | best | {'seed': 0, 'target': None})
  for run in network.missing_turns(rows, cases, network.CALLS):
    yield run | {'calls': network.CALLS[run['rate']]}


def table(rows: Sequence[Run]) -> reporting.Table:
  """Returns one row per method, with each seed's steps and seconds to the target."""
  period = tasks.PERIOD
  lines = []
  for library, methods in METHODS.items():
    for method in methods:
      mine = network.select(rows, library=library, method=method)
      if not (turns := network.timed(mine)):
        continue
      runs = [network.trained(mine, seed=seed)[0] for seed in SEEDS]
      calls = np.ceil([calls_to_target(run) for run in runs])
      is_reached = np.isfinite(calls).all()
      line = {
        'Method': f'DDP {method}' if library == TORCH else method,
        Column('Learning rate'): turns[0]['learning_rate'],
        Column('Link bytes per step', 'MB', '.3f'): np.mean(
          network.steady(turns, 'bytes')
        )
        / period
        / 1e6,
        Column('Steps', '', '.0f'): (period * calls).tolist()
        if is_reached
        else None,
      }
      for rate in sorted(network.CALLS):
        seconds = network.seconds_of(calls, network.select(turns, rate=rate))
        line[Column(f'Time at {rate:,} Mbit/s', 's', '.3g')] = (
          seconds.tolist() if is_reached else None
        )
      lines.append(line)
  return reporting.Table(
    'network_recipes',
    'slow_links.recipes --workdir=runs/recipes --torch=PYTHON',
    lines,
    seeds=SEEDS,
    note=f'Text, all methods tuned: time to a test loss of {TARGET:g}.',
  )


def main(argv: Sequence[str]) -> None:
  """Measures what the workdir does not have yet, and prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  reporting.require(flags.FLAGS.torch, '--torch')
  libraries = [TORCH, LIBRARY] if flags.FLAGS.torch else [LIBRARY]
  folder = pathlib.Path(flags.FLAGS.workdir)
  table(network.complete(folder, lambda x: missing_runs(x, libraries))).show()


if __name__ == '__main__':
  flags.DEFINE_string('torch', None, 'A Python that has PyTorch.')
  flags.mark_flag_as_required('workdir')
  command.run_plain(reporting.recordable(main, free=['torch']))
