"""The cells of the benchmarks that run on a CPU. Times are ratios within one run."""

from __future__ import annotations

import sys
import time
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from experiments.recheck import cells
from experiments.recheck.cells import cell
from experiments.records import Record

_TIMING = 1.5  # the noise of a ratio of times
_SIGNS = 'scaled_sign()'


def _shown(function: Callable[..., None], *args: Any, **kwargs: Any) -> Record:
  """Calls a function that prints a table, and returns that table."""
  from experiments.benchmarks import reporting

  with mock.patch.object(reporting.Table, 'show', autospec=True) as show:
    function(*args, **kwargs)
  table = show.call_args.args[0]
  print(table.text())
  return table.record()


def _main(module: Any, *words: str, **flags: Any) -> Record:
  """Returns the table of a benchmark's command with these flags."""
  module.flags = types.SimpleNamespace(FLAGS=types.SimpleNamespace(**flags))
  return _shown(module.main, ['', *words])


def _use_devices(count: int) -> None:
  import jax

  jax.config.update('jax_num_cpu_devices', count)


@cell('compressors', _SIGNS, 'speed over a copy', factor=_TIMING)
def _compressors(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import compressors

  compressors.use_one_core()
  compressors.MEMBERS = compressors.MEMBERS[1:2]
  table = _shown(compressors.print_table, 25_000_000, rounds=5)
  return table.cell(_SIGNS, 'speed over a copy')


@cell('break_even', _SIGNS, 'pays below', factor=_TIMING)
def _break_even(stored: Record, folder: Path) -> float:
  """Scales the link speed to the stored machine, by the time of a cast."""
  from experiments.benchmarks import break_even, compressors

  compressors.use_one_core()
  compressors.MEMBERS = compressors.MEMBERS[:2]
  table = _shown(break_even.print_table, 10_000_000, workers=8, rounds=5)
  cast = "cast('bfloat16')", 'compute'
  slowdown = table.cell(*cast) / stored.cell(*cast)
  return slowdown * table.cell(_SIGNS, 'pays below')


@cell('low_rank', 'gpt 6x512', 'speed over a copy', factor=_TIMING)
def _low_rank(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import compressors, low_rank

  compressors.use_one_core()
  row = low_rank.measure(low_rank.gpt(), rank=4, rounds=7)
  return row.copy_seconds / row.seconds


@cell('quality', '`four_levels(block=256)`', 'Pseudo-gradient')
def _quality(stored: Record, folder: Path) -> Any:
  from experiments.benchmarks import quality
  from jax_dsgd import compressors

  tree = quality.samples()['pseudo-gradient']
  return quality.squared_error(tree, compressors.four_levels())


@cell('topologies', 'random_regular, 4', '256 workers')
def _topologies(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import topologies

  row = topologies.measure('random_regular, 4', 256, entries=1)
  return row.rounds * row.step_bytes / 4


@cell('gossip_speed', 'ring', 'largest over smallest', factor=_TIMING)
def _gossip_speed(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import compressors, gossip

  compressors.use_one_core()
  (few, many), _ = gossip.measure(
    'ring', (64, 1024), hidden=266, batch=64, repeats=3
  )
  return many / few


@cell('simulation_events', 'bsp', 'simulated time')
def _simulation_events(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import simulation

  simulation._POLICIES = simulation._POLICIES[-1:]
  table = _shown(simulation.print_simulations, 1000, events=1_000_000)
  return table.cell('bsp', 'simulated time')


@cell('simulation_replays', 'dgs 1%', 'events per second', factor=_TIMING)
def _simulation_replays(stored: Record, folder: Path) -> float:
  """Scales the rate to the stored machine, by that of `async_sgd`."""
  from experiments.benchmarks import compressors, simulation

  compressors.use_one_core()
  table = _shown(simulation.print_replays, 64, events=20_000)
  baseline = 'async_sgd', 'events per second'
  slowdown = stored.cell(*baseline) / table.cell(*baseline)
  return slowdown * table.cell('dgs 1%', 'events per second')


@cell('overhead', '400', 'Time over the hand-written step', factor=_TIMING)
def _overhead(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import overhead

  _use_devices(2)
  return overhead.measure(400, 4_000_000, count=2, rounds=40).ratio


@cell('local_overhead', '4 leaves', 'Step time over optax', factor=_TIMING)
def _local_overhead(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import local

  return local.compare(local.one_pass(4, 4_000_000), rounds=40).ratio


@cell('muon_step', 'sign_momentum', "Step time over optax's Muon", factor=1.3)
def _muon_step(stored: Record, folder: Path) -> float:
  """With a larger factor, the cell would hold without any gain."""
  from experiments.benchmarks import muon

  _use_devices(muon.WORKERS)
  table = muon.table(repeats=3).record()
  return table.cell('sign_momentum', "Step time over optax's Muon")


@cell('learned_step', 1_000_000, 'LOpt-A', factor=_TIMING)
def _learned_step(stored: Record, folder: Path) -> float:
  """Scales the time to the stored machine, by that of one large product."""
  from experiments.benchmarks import compressors, meta

  compressors.use_one_core()
  ((_, step, _, product, _),) = _shown(meta.print_steps, 1000, repeats=5).rows
  return step / product * stored.rows[0][3]


@cell('cpu_updates', 'error_feedback', 'First step', factor=1.3)
def _cpu_updates(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import cpu_updates

  _use_devices(cpu_updates.WORKERS)
  names, shapes = ['error_feedback'], cpu_updates.gpt()
  return cpu_updates.table(names, shapes, compilations=1).record().rows[1][2]


@cell('updates_times', 'sign', 'Tracing time', factor=_TIMING)
def _updates_times(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import updates

  plain, signs = (
    updates.trace_seconds(updates.Case(x, 'gpt2')) for x in ('plain', 'sign')
  )
  return signs / plain


@cell('parity', 'untied Llama', 'Logit error', within=1e-6)
def _parity(stored: Record, folder: Path) -> float:
  """The noise is the rounding of float32."""
  from experiments.benchmarks import parity
  from jax_dsgd.trainer import models
  from jax_dsgd.trainer.data.text import corpora

  (packages,) = cells.environment('.venv-torch').glob('lib/*/site-packages')
  sys.path.insert(0, str(packages))
  data = corpora.text(sequence_length=128)
  model = models.llama(data, kv_heads=2, tied=False, rope_theta=500.0)
  row = parity.compare(model, parity.trained(model, data, 0.3), data)
  return row[parity._LOGITS]


@cell('chat', 'SmolLM2-135M', 'Right answers that stop')
def _chat(stored: Record, folder: Path) -> int:
  from experiments.benchmarks import chat

  python = cells.environment('.venv-torch') / 'bin' / 'python'
  row = chat.measure('HuggingFaceTB/SmolLM2-135M', str(python), folder)
  print(row)
  return list(row.values())[-1]


@cell(
  'language_step',
  'by hand, a model per worker',
  "Trainer's time over the loop's",
  factor=_TIMING,
)
def _language_step(stored: Record, folder: Path) -> float:
  """Trains on the shipped text, since the time of a step does not depend on it."""
  from experiments.benchmarks import language, timing
  from jax_dsgd import trainer
  from jax_dsgd.trainer.assembly import build

  experiment = build.experiment(trainer.load_config('finetune'))
  by_hand = language.by_hand(experiment, one_copy=False)
  by_trainer = language.by_trainer(experiment)
  return timing.paired(by_hand.__next__, by_trainer.__next__, repeats=3)[2]


@cell('nanogpt', 1.88, 'Our loss', within=0.01)
def _nanogpt(stored: Record, folder: Path) -> float:
  """Takes 12 CPU minutes, since only the final loss is stored."""
  from experiments.benchmarks import language

  path = str(cells.data('tinyshakespeare.txt'))
  return _main(language, 'nanogpt', path=path, seed=0).rows[0][1]


@cell(
  'start_up',
  "the kernel's share of its CPU time, mostly page faults",
  'With both',
  within=0.05,
)
def _start_up(stored: Record, folder: Path) -> float:
  """Starts once, and so checks the allocator but not the compilation cache."""
  from experiments.benchmarks import start_up

  return start_up.measure('finetune', str(folder), steps=3)['kernel']


@cell('checkpoints', 1000, 'Ratio to Orbax', factor=_TIMING)
def _checkpoints(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import checkpoints

  return _main(checkpoints, megabytes=1000, saves=9).rows[0][2]


@cell('corpus', (100, 'cold'), 'Peak private memory', factor=1.1)
def _corpus(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import corpus

  table = _main(corpus, megabytes=[100], tokenizer='openai-community/gpt2')
  return table.rows[0][2]


@cell('planners', '`plan_shardings`', 'Time', factor=2 * _TIMING)
def _planners(stored: Record, folder: Path) -> float:
  """The table has no baseline, and CPUs differ by a factor of two."""
  from experiments.benchmarks import planning

  start = time.process_time()
  planning.plan_shardings()
  return time.process_time() - start


@cell('gpipe', (2, 32), 'M = 4 S', factor=_TIMING)
def _gpipe(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import compressors, pipelines

  compressors.use_one_core()
  _use_devices(2)
  step = pipelines.measure(2, micro_batches=8, width=512, bits=None, repeats=25)
  return step.ratio
