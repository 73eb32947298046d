"""Fine-tunes distilgpt2 on two hosts with slow links, beside PyTorch's DDP.

  python -m experiments.benchmarks.slow_links.finetune --workdir=runs/lm --torch=python3

`--torch` is a Python with PyTorch and transformers. Like `network`, this needs
Linux, root and iproute2, and the same command resumes. README.md in this folder describes
the method.
"""

from __future__ import annotations

import dataclasses
import json
import math
import os
import pathlib
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
from absl import app, flags

from experiments.benchmarks import hosts, reporting
from experiments.benchmarks.slow_links import network
from experiments.benchmarks.slow_links.finetune_jax import PERIOD
from experiments.benchmarks.slow_links.network import LIBRARY, TORCH
from experiments.records import Column
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.data import hub
from jax_dsgd.trainer.data.text import corpora

Run = dict[str, Any]

HOSTS = 2
RATES = (1000, 100)  # Mbit/s
UNLIMITED = 100_000
# These have the loss curve of the baseline, and take its best learning rate.
DENSE = ('all-reduce', 'float16')
METHODS = {
  TORCH: (*DENSE, 'PowerSGD'),
  LIBRARY: (*DENSE, 'PowerSGD', 'local 4 bits'),
}
BASELINE = {'library': TORCH, 'method': 'all-reduce'}
# Compilation, and the two dense steps and the setup of PyTorch's PowerSGD
_WARMUP_STEPS = 3
# A rate is timed until either is reached.
_TIMED_STEPS = 4
_TIMED_SECONDS = 14
_TEST_WINDOWS = 4  # per host
# Keeps freed memory, or both libraries spend much of a step in page faults.
_MALLOC = ('mmap_max=0', 'arena_max=1', f'trim_threshold={2**36}', 'hugetlb=1')


@dataclasses.dataclass(frozen=True)
class Settings:
  """What all runs of a workdir share; see the flags."""

  source: str
  tokens: int
  steps: int
  learning_rates: list[float]


def save_tokens(file: pathlib.Path, settings: Settings) -> None:
  """Writes `train` [hosts, steps, 1, tokens + 1] and `test` [hosts, windows, tokens + 1]."""
  data = corpora.text(
    tokenizer=settings.source, sequence_length=settings.tokens
  )

  def windows(inputs, targets, count):
    chosen = np.random.default_rng(0).permutation(len(inputs))[: HOSTS * count]
    tokens = np.concatenate([inputs[chosen], targets[chosen][:, -1:]], axis=1)
    return tokens.reshape(count, HOSTS, -1).swapaxes(0, 1)

  steps = max(2 * settings.steps, PERIOD + len(RATES) * _TIMED_STEPS)
  np.savez(
    file,
    train=windows(data.inputs, data.targets, steps)[:, :, None],
    test=windows(data.test_inputs, data.test_targets, _TEST_WINDOWS),
  )


def _is_local(run: Run) -> bool:
  return run['method'].startswith('local')


def baseline(rows: Sequence[Run], steps: int) -> tuple[float, float]:
  """Returns the target, which is plain DDP's best loss after `steps`, and its learning rate."""
  runs = network.select(rows, **BASELINE)
  losses = [run['losses'][steps // PERIOD] for run in runs]
  best = np.nanargmin(losses)
  # Rounded up, so that rounding errors do not cost an equal curve more steps.
  return math.ceil(100 * losses[best]) / 100, runs[best]['learning_rate']


def steps_to(target: float, run: Run) -> float:
  """Returns the steps to a loss: interpolated, or whole rounds; inf if it is not reached."""
  losses = run['losses']
  for i, loss in enumerate(losses):
    if loss <= target:
      if i == 0 or _is_local(run):
        return PERIOD * i
      return PERIOD * (i - (target - loss) / (losses[i - 1] - loss))
  return math.inf


def missing_runs(
  rows: Sequence[Run], library: str, settings: Settings
) -> Iterator[Run]:
  """Yields a library's next run, given the rows so far, to which the caller appends."""
  for method in METHODS[library]:
    fields = {'library': library, 'method': method}
    learning_rates = settings.learning_rates
    target = None
    if fields != BASELINE:
      target, best = baseline(rows, settings.steps)
      if method in DENSE:
        learning_rates = [best]
    for learning_rate in learning_rates:
      earlier = network.select(rows, **fields)
      if network.select(earlier, learning_rate=learning_rate):
        continue
      limit = settings.steps
      if target is not None:
        # A run ends once another learning rate has beaten it.
        limit = min([2 * limit, *(steps_to(target, x) for x in earlier)])
      yield fields | {
        'learning_rate': learning_rate,
        'target': target,
        'limit': limit,
        'rates': [] if earlier else list(RATES),
      }


def measure(
  call: Callable[..., Run], set_rate: Callable[[float], None], run: Run
) -> Run:
  """Returns a run with its `losses` every PERIOD steps from 0, and its `timed` calls."""
  set_rate(UNLIMITED)
  call(call='start', method=run['method'], learning_rate=run['learning_rate'])
  losses = [call(call='test_loss')['value']]
  timed = []
  rates = list(run['rates'])
  steps = PERIOD if _is_local(run) else 1
  step = 0
  while True:
    rate = rates[0] if rates and step >= _WARMUP_STEPS else UNLIMITED
    set_rate(rate)
    result = call(call='advance', first=step, steps=steps)
    step += steps
    if rate != UNLIMITED:
      timed.append(result | {'rate': rate, 'steps': steps})
      seconds = [x['seconds'] for x in network.select(timed, rate=rate)]
      if steps * len(seconds) >= _TIMED_STEPS or sum(seconds) >= _TIMED_SECONDS:
        rates.pop(0)
    if step % PERIOD == 0:
      losses.append(call(call='test_loss')['value'])
      reached = run['target'] is not None and min(losses) <= run['target']
      if not rates and (reached or step >= run['limit']):
        return run | {'losses': losses, 'timed': timed}


def _per_step(runs: Sequence[Run], column: str, rate: int) -> float:
  """Returns the median of a column over a method's timed steps."""
  calls = network.select(runs[0]['timed'], rate=rate)
  return float(np.median([x[column] / x['steps'] for x in calls]))


def _step_row(runs: Sequence[Run], peer: Sequence[Run]) -> reporting.Row:
  """Returns the cost of a method's step, also over that of its peer in PyTorch."""
  row: dict[Column | str, Any] = {
    Column('Link bytes', 'MB', '.1f'): _per_step(runs, 'bytes', RATES[0]) / 1e6,
    Column('CPU time', 's', '.2f'): _per_step(runs, 'cpu_seconds', RATES[0]),
  }
  counts = []
  for rate in sorted(RATES):
    seconds = _per_step(runs, 'seconds', rate)
    ratio = seconds / _per_step(peer, 'seconds', rate) if peer else None
    row[Column(f'Step at {rate:,} Mbit/s', 's', '.2f')] = seconds
    row[Column(f'Ratio to DDP at {rate:,} Mbit/s', '', '.2f')] = ratio
    calls = network.select(runs[0]['timed'], rate=rate)
    counts.append(str(sum(x['steps'] for x in calls)))
  return row | {reporting.Detail('Timed steps'): ', '.join(counts)}


def _target_row(runs: Sequence[Run], target: float) -> reporting.Row:
  """Returns the time to the target at the best learning rate, or a lower bound."""
  best = min(runs, key=lambda x: (steps_to(target, x), min(x['losses'])))
  needed = min(steps_to(target, best), PERIOD * (len(best['losses']) - 1))
  cells = {Column('Steps', '', '.1f'): needed}
  for rate in sorted(RATES):
    seconds = needed * _per_step(runs, 'seconds', rate)
    cells[Column(f'Time at {rate:,} Mbit/s', 's', '.0f')] = seconds
  if min(best['losses']) > target:
    cells = {key: f'> {x:{key.format}}' for key, x in cells.items()}
  return {Column('Learning rate', '', '.0e'): best['learning_rate'], **cells}


def tables(rows: Sequence[Run], steps: int) -> list[reporting.Table]:
  """Returns the times per step, and the times to the target."""
  target, _ = baseline(rows, steps)
  per_step = []
  to_target = []
  for method in METHODS[LIBRARY]:
    peer = network.select(rows, library=TORCH, method=method)
    ours = network.select(rows, library=LIBRARY, method=method)
    for runs in filter(None, (ours, peer)):
      name = method if runs is ours else network.TORCH_METHODS[method]
      step = _step_row(runs, peer if runs is ours else [])
      per_step.append({'Method': name, **step})
      to_target.append({'Method': name, **_target_row(runs, target)})
  words = 'slow_links.finetune --workdir=runs/lm --torch=PYTHON'
  note = f'From a held-out loss of {rows[0]["losses"][0]:.2f} to {target:.2f}.'
  return [
    reporting.Table(
      'network_lm_step', words, per_step, seeds=[0], note='Per step.'
    ),
    reporting.Table(
      'network_lm_target', words, to_target, seeds=[0], note=note
    ),
  ]


def complete(folder: pathlib.Path, settings: Settings, torch: str) -> list[Run]:
  """Measures what the workdir does not have yet, and returns all its runs."""
  lines = folder / 'finetune.jsonl'
  rows = network.read(lines)
  shared = dataclasses.asdict(settings)
  if rows and rows[0]['settings'] != shared:
    sys.exit(
      f'error: the flags must be those of {lines}: {rows[0]["settings"]}'
    )

  # The hosts have no route to the Hub.
  hub.file(settings.source, 'config.json')
  weights = hub.file(settings.source, 'model.safetensors')
  if weights is None:
    sys.exit(f'error: {settings.source} must have a file model.safetensors')
  folder.mkdir(parents=True, exist_ok=True)
  save_tokens(folder / 'tokens.npz', settings)

  # One library at a time is in memory.
  for library, python in ((TORCH, torch), (LIBRARY, sys.executable)):
    if not any(missing_runs(rows, library, settings)):
      continue
    with hosts.connected(HOSTS) as links:
      group = network.Group(links, library, python, 'finetune')
      group.run(source=str(weights.parent), file=str(folder / 'tokens.npz'))
      for run in missing_runs(rows, library, settings):
        row: Run = measure(group.run, links.set_rate, run) | {
          'settings': shared
        }
        rows.append(row)
        with lines.open('a', encoding='utf-8') as file:
          file.write(json.dumps(row) + '\n')
        losses = np.round(row['losses'], 3)
        print(library, row['method'], row['learning_rate'], losses, flush=True)
  return rows


def main(argv: Sequence[str]) -> None:
  """Completes the workdir, and prints the tables."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  values = flags.FLAGS
  if values.steps < 1 or values.steps % PERIOD:
    sys.exit(
      f'error: --steps must be a positive multiple of {PERIOD}, got {values.steps}'
    )
  settings = Settings(
    source=values.source,
    tokens=values.tokens,
    steps=values.steps,
    learning_rates=values.learning_rate,
  )
  os.environ.setdefault(
    'GLIBC_TUNABLES', ':'.join(f'glibc.malloc.{x}' for x in _MALLOC)
  )
  try:
    rows = complete(pathlib.Path(values.workdir), settings, values.torch)
  except (hosts.NotPermittedError, OSError) as error:
    sys.exit(f'error: {error}')
  for table in tables(rows, settings.steps):
    table.show()


if __name__ == '__main__':
  flags.DEFINE_string('torch', None, 'A Python with PyTorch and transformers.')
  flags.DEFINE_string('source', 'distilbert/distilgpt2', 'A model or folder.')
  flags.DEFINE_integer('tokens', 128, 'Tokens per host and step.')
  flags.DEFINE_integer('steps', 12, 'Steps of plain DDP that set the target.')
  flags.DEFINE_multi_float(
    'learning_rate', [1e-4, 2e-4, 5e-5], 'Those to try; repeat the flag.'
  )
  flags.mark_flags_as_required(['workdir', 'torch'])
  command.run_plain(reporting.recordable(main, free=['torch']))
