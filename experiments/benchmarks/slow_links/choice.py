"""The choice of `plan_method` on six links, beside the measured times.

  python -m experiments.benchmarks.slow_links.choice --workdir=runs/choice

Four links are those of the stored result of `recipes`. On two further ones, this times the
steps of the leaderboard's model with 1.2 M parameters. That model is not trained to a loss, so its
numbers of steps are the planner's. It needs Linux, root and iproute2, and the same command resumes.
"""

from __future__ import annotations

import functools
import pathlib
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from absl import app, flags

from experiments import records
from experiments.benchmarks import reporting
from experiments.benchmarks.slow_links import network, recipes, tasks
from experiments.benchmarks.slow_links.recipes import Run
from experiments.leaderboard.task import SCRATCH
from experiments.records import Column
from jax_dsgd import planning, transforms
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command

Link = tuple[int, int]  # Mbit/s, and milliseconds per round trip

LINKS = ((30, 0), (5, 150))
# A turn must hold a whole round, which takes so many calls.
_LONG_ROUNDS = {f'local_steps, period {x}': x // tasks.PERIOD for x in (16, 32)}
METHODS = (
  'error_feedback',
  'compression',
  'local_steps, period 2',
  'local_steps, period 4',
  'local_steps',
  *_LONG_ROUNDS,
)


@functools.cache
def _shapes(task: str) -> Any:
  config = tasks.config(task, workers=network.HOSTS, seed=0, steps=tasks.PERIOD)
  return build.experiment(config).shapes


def plan(
  task: str, link: Link, step_seconds: float, steps: int
) -> planning.MethodPlan:
  """Returns the plan for a task on the benchmark's hosts."""
  return planning.plan_method(
    _shapes(task),
    network.HOSTS,
    step_seconds=step_seconds,
    steps=steps,
    bandwidth=link[0] * 1e6 / 8,
    round_trip=link[1] / 1e3,
    optimizer=transforms.muon_adamw(0.008),
    step_round_trips=0,  # The benchmark's step has no count, and returns no loss.
  )


def missing_runs(rows: Sequence[Run]) -> Iterator[Run]:
  """Yields the next turn of the larger model."""
  case = {'task': tasks.LARGER, 'library': network.LIBRARY}
  case |= {'seed': 0, 'learning_rate': 0.008}
  methods = [tasks.LIMIT, *(f'Muon, {x}' for x in METHODS)]
  calls = {f'Muon, {name}': x for name, x in _LONG_ROUNDS.items()}
  for rate, latency in LINKS:
    cases = [
      case | {'method': x, 'latency': latency, 'calls': calls.get(x, 1)}
      for x in methods
    ]
    yield from network.missing_turns(rows, cases, [rate], turns=3)


def of_race(link: Link) -> reporting.Row:
  """Compares the plan with the stored times to the target."""
  stored = records.read(recipes.NAME)
  column = f'Time at {recipes.link_name(*link)}'
  times = {
    name.removeprefix('Muon, '): float(np.mean(stored.cell(name, column)))
    for name, *_ in stored.rows
    if not name.startswith('DDP') and stored.cell(name, column)
  }
  steps = float(np.mean(stored.cell(tasks.LIMIT, 'Steps')))
  planned = plan('text', link, times.pop(tasks.LIMIT) / steps, round(steps))
  return _row('0.42 M', link, planned, times)


def of_larger_model(link: Link, rows: Sequence[Run]) -> reporting.Row:
  """Compares the plan with its own steps, times the fastest turn's seconds per step."""

  def step_seconds(method):
    turns = network.timed(rows, method=method, rate=link[0], latency=link[1])
    return min(statistics.fmean(x['seconds']) for x in turns) / tasks.PERIOD

  planned = plan(tasks.LARGER, link, step_seconds(tasks.LIMIT), SCRATCH.steps)
  times = {
    x.name: x.steps * step_seconds(f'Muon, {x.name}')
    for x in planned.methods
    if x.name in METHODS
  }
  return _row('1.2 M', link, planned, times)


def _row(
  size: str,
  link: Link,
  planned: planning.MethodPlan,
  times: Mapping[str, float],
) -> reporting.Row:
  choice, fastest = planned.best, min(times, key=times.__getitem__)
  own = times.get(choice.name)
  timed = [x for x in planned.methods if x.name in times]
  ratios = [times[x.name] / x.seconds for x in timed]
  span = reporting.span([choice.low, choice.high], ',.0f')
  return {
    'Parameters and link': f'{size}, {recipes.link_name(*link)}',
    'Choice': choice.name,
    Column('Predicted', 's'): f'{choice.seconds:,.0f} ({span})',
    Column('Measured', 's', ',.0f'): own,
    'Fastest row': fastest,
    Column('Choice over fastest', '', '.2f'): own and own / times[fastest],
    'Measured over predicted, all rows': reporting.span(ratios),
  }


def main(argv: Sequence[str]) -> None:
  """Measures what the workdir does not have yet, and prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  rows = network.complete(pathlib.Path(flags.FLAGS.workdir), missing_runs)
  lines = [of_race(x) for x in sorted(recipes.LINKS, key=lambda x: x[::-1])]
  lines += [of_larger_model(x, rows) for x in LINKS]
  reporting.Table(
    'network_choice',
    'slow_links.choice --workdir=runs/choice',
    lines,
    'measured+computed',
    note='Time to the dense loss.',
  ).show()


if __name__ == '__main__':
  flags.mark_flag_as_required('workdir')
  command.run_plain(reporting.recordable(main))
