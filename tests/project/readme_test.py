"""The tables of the README, "Results" and "Choose a method" follow from the stored results."""

import functools
import itertools
import pathlib
import re

import jax
import optax
import pytest

import jax_dsgd as dsgd
from experiments import records
from experiments.leaderboard import task, training
from experiments.workloads import figure
from jax_dsgd import ledger, planning, runtime
from jax_dsgd.trainer.config import base

ROOT = pathlib.Path(__file__).parents[2]
README = (ROOT / 'README.md').read_text()
RESULTS = (ROOT / 'docs' / 'results.md').read_text()
TAUGHT = 'quantized_all_reduce', 'error_feedback', 'local_steps'


def mean(result, row, column):
  return records.mean_and_std(records.read(result).cell(row, column))[0]


def ratios(result, column, baseline, rows):
  return [
    mean(result, baseline, column) / mean(result, x, column) for x in rows
  ]


def gaps(result, baseline, rows):
  dense = mean(result, baseline, 'test loss')
  return [mean(result, x, 'test loss') - dense for x in rows]


@functools.cache
def leaderboard_model():
  trainer = training.Trainer(task.SCRATCH)
  return jax.eval_shape(lambda: trainer.initial_params(0))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', base.METHODS)
def test_a_compiled_step_saves_at_least_what_the_leaderboard_says(name):
  tx = getattr(dsgd, name)(optax.adamw(0.01), axis_name='workers')
  count = task.SCRATCH.workers
  workers = runtime.on_mesh(runtime.make_mesh(workers=count), 'workers')
  params = jax.eval_shape(workers.replicate, leaderboard_model())
  state = jax.eval_shape(jax.vmap(tx.init), params)
  step = jax.jit(workers.spmd(tx.update)).lower(params, state, params).compile()
  nbytes = sum(
    planning.link_bytes(x.kind, x.nbytes, count)
    for x in ledger.collectives(step.as_text())
  )
  steps = 8 if name == 'local_steps' else 1  # per exchange
  model_bytes = ledger.payload_bytes(leaderboard_model())
  fewer = steps * planning.link_bytes('all-reduce', model_bytes, count) / nbytes
  (stored,) = ratios('leaderboard', 'link bytes', 'adamw', [f'adamw_{name}'])
  assert fewer >= stored - max(0.5, 0.01 * stored)


BOARDS = {
  'loss-and-link-bytes': ('leaderboard', 'test loss'),
  'non-iid-text': ('leaderboard-non-iid', 'test loss'),
  '32-workers': ('leaderboard-workers', '32 workers'),
}
ADVICE = re.compile(r'md#([\w-]+)\) \| `(\w+)\((\w+)(.*)\)` \|(.*)\|')


def advised(anchor, method, optimizer, argument):
  """Returns the cells of a row of "Results", from its board."""
  result, column = BOARDS[anchor]
  suffix = {'': '', ', period=36': '_36'}
  name = f'{optimizer}_{method}{suffix[argument]}'
  if column == 'test loss':
    gap = f'{gaps(result, optimizer, [name])[0]:+.3f}'
    (fewer,) = ratios(result, 'link bytes', optimizer, [name])
  else:
    gap = records.read(result).cell(name, column)
    fewer = mean(result, name, 'times fewer than float32')
  return f' {gap.lstrip("+")} | {fewer:,.0f} | {fewer / 2:,.0f} '


def test_the_advice_is_that_of_the_boards():
  rows = ADVICE.findall(RESULTS)
  assert {row[0] for row in rows} == set(BOARDS)
  assert [row[-1] for row in rows] == [advised(*row[:-1]) for row in rows]


def planned(billions, seconds, gbit):
  run = {'step_seconds': seconds, 'steps': 20_000, 'round_trip': 1e-4}
  return planning.plan_method(1e9 * billions, 4, **run, bandwidth=1.25e8 * gbit)


def predicted_rows():
  for (billions, seconds), gbit in itertools.product(
    [(1.1, 0.6), (8, 16)], [400, 100, 10, 1]
  ):
    plan = planned(billions, seconds, gbit)
    times = {x.name: f'{x.seconds / plan.limit:.2f}' for x in plan.methods}
    yield (
      f'| {billions}B | {seconds} | {gbit} | {times["dense, bfloat16"]} | '
      f'{times["error_feedback"]} | {plan.best.name} | {times[plan.best.name]} |'
    )


def test_the_predicted_times_are_those_of_the_planner():
  assert (
    '\n'.join(predicted_rows()) in (ROOT / 'docs' / 'choose.md').read_text()
  )


@pytest.mark.parametrize('name', base.CALLS)
def test_the_table_is_that_of_the_workloads(name):
  saving, *costs = figure.headlines()[name]
  cells = f'| {saving:.0f} |' + ''.join(
    f' {x:.2f} ({y:.2f}) |' for x, y in costs
  )
  recall = mean('workloads-as-given-tails', name, 'next_item: tail recall@20')
  assert f'| `{name}` {cells} {recall:.2f} |' in RESULTS
  if name in TAUGHT:
    (row,) = re.findall(rf'^\| `{name}` \|.*', README, re.M)
    assert row.endswith(f'{cells} {mean("peak_memory", name, "Peak"):.1f} |')


@pytest.mark.parametrize('name', TAUGHT)
def test_the_race_is_that_of_its_table(name):
  column, row = 'Time at 10 Mbit/s', f'Muon, {name}'
  rivals = [x[0] for x in records.read('network_recipes').rows if 'DDP' in x[0]]
  ddp = min(mean('network_recipes', x, column) for x in rivals)
  own, start = (
    mean('network_recipes', row, x) for x in (column, 'Compilation')
  )
  wins = f'{start * ddp / (ddp - own):.0f} s' if own < ddp else 'It never wins.'
  assert f'| `{name}` | {own:.0f} | {start:.0f} | {wins} |' in RESULTS
  assert re.search(f'`{name}` (needs )?{own:.0f} s', README)


def speedup_rows():
  for gbit in (1, 10, 100):
    plan = planned(1.1, 0.6, gbit)
    times = {x.name: x.seconds for x in plan.methods}
    local = min((x for x in times if 'local_steps' in x), key=times.get)
    names = 'quantized_all_reduce', 'error_feedback', local
    factors = [times['dense, bfloat16'] / times[x] for x in names]
    cells = [f'{x:.2g}' if x > 1.03 else 'none' for x in factors]
    yield f'| {gbit} Gbit/s | {" | ".join(cells)} |'


def test_the_speedups_are_those_of_the_planner():
  assert '\n'.join(speedup_rows()) in README
