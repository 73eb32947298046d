"""The five methods with Muon on four hosts with slow links, beside a tuned DDP.

  python -m experiments.benchmarks.slow_links.recipes --workdir=runs/recipes --torch=python3

The model, the hosts and the timing are those of the task `text` in `network`. Here
every method has its own tuned learning rate, and PyTorch runs with AdamW and with
Muon. Our methods run under `wrap_step`, and one link has a latency.
This needs Linux, root and iproute2, and the same command resumes.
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
from experiments.records import Column
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.results import tuning

Run = dict[str, Any]

TARGET = tasks.TASKS['text'].target
SEEDS = (0, 1, 2)
TUNING_SEED = 100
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
    'Muon, compression': 0.016,
    'Muon, error_feedback': 0.008,
    'Muon, sign_momentum': 0.008,
    'Muon, gossip': 0.016,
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
  for rate, latency in LINKS:
    on_link = [case | {'latency': latency} for case in cases]
    for run in network.missing_turns(rows, on_link, [rate]):
      calls = _UNEVEN.get(run['method'], network.CALLS[rate])
      whole = _calls(rows, run['library'], run['method']).max()
      yield run | {'calls': calls or int(min(whole, network.MOST_CALLS))}


def _runs(rows: Sequence[Run], library: str, method: str) -> list[Run]:
  """Returns each seed's run to the target."""
  case = {'library': library, 'method': method}
  return [network.trained(rows, **case, seed=seed)[0] for seed in SEEDS]


def _calls(rows: Sequence[Run], library: str, method: str) -> np.ndarray:
  return np.ceil(list(map(calls_to_target, _runs(rows, library, method))))


def _seconds(calls: np.ndarray, turns: Sequence[Run]) -> list[float] | None:
  """Returns each seed's seconds to the target, from the fastest turn on one link.

  Other users of a machine can only slow a turn down.
  """
  if not turns or not np.isfinite(calls).all():
    return None
  fastest = min(turns, key=lambda x: sum(x['seconds']))
  if fastest['method'] not in _UNEVEN:
    return network.seconds_of(calls, [fastest]).tolist()
  elapsed = np.cumsum(np.resize(fastest['seconds'], int(max(calls))))
  return elapsed[calls.astype(int) - 1].tolist()


def table(rows: Sequence[Run]) -> reporting.Table:
  """Returns one row per method, with each seed's steps and seconds to the target."""
  period = tasks.PERIOD
  lines = []
  for library, methods in METHODS.items():
    for method in methods:
      mine = network.select(rows, library=library, method=method)
      if not (turns := network.timed(mine)):
        continue
      calls = _calls(rows, library, method)
      sent = [x for run in _runs(rows, library, method) for x in run['bytes']]
      compiled = [x['compilation'] for x in mine if 'compilation' in x]
      line = {
        'Method': f'DDP {method}' if library == TORCH else method,
        reporting.Detail('Learning rate'): turns[0]['learning_rate'],
        Column('Link bytes per step', 'MB', '.3f'): np.mean(sent)
        / period
        / 1e6,
        Column('Steps', '', '.0f'): (period * calls).tolist()
        if np.isfinite(calls).all()
        else None,
        Column('Compilation', 's', '.0f'): compiled[0] if compiled else None,
      }
      for rate, latency in sorted(LINKS, key=lambda x: x[::-1]):
        name = f'Time at {rate:,} Mbit/s'
        name += f' and {latency} ms' if latency else ''
        line[Column(name, 's', '.3g')] = _seconds(
          calls, network.select(turns, rate=rate, latency=latency)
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
