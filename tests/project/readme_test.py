"""The headlines of README follow from the results."""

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
TEXT = ' '.join(README.split())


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
def test_the_compiled_step_of_a_method_saves_what_the_leaderboard_says(name):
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
  assert fewer == pytest.approx(stored, abs=0.5, rel=0.01)


def test_the_headlines_of_the_leaderboards_hold():
  five = [f'muon_{x}' for x in base.METHODS]
  assert max(gaps('leaderboard', 'muon', five)) < 0.03
  assert gaps('leaderboard', 'adamw', ['muon_local_steps_36'])[0] < 0

  names = [row[0] for row in records.read('leaderboard-non-iid').rows]
  above = gaps('leaderboard-non-iid', 'muon', names)
  assert {x for x, gap in zip(names, above, strict=True) if gap < 0.03} == {
    'muon',
    'muon_error_feedback_non_iid',
    'muon_compression_non_iid',
    'muon_gossip_non_iid',
  }


BOARDS = {
  'loss-and-link-bytes': ('leaderboard', 'test loss'),
  'non-iid-text': ('leaderboard-non-iid', 'test loss'),
  '32-workers': ('leaderboard-workers', '32 workers'),
}
ADVICE = re.compile(r'md#([\w-]+)\) \| `(\w+)\((\w+)(.*)\)` \|(.*)\|')


def advised(anchor, method, optimizer, argument):
  """Returns the cells of a row of "Choose a method", from its board."""
  result, column = BOARDS[anchor]
  suffix = {'': '', ', period=36': '_36', ', non_iid=True': '_non_iid'}
  name = f'{optimizer}_{method}{suffix[argument]}'
  if column == 'test loss':
    gap = f'{gaps(result, optimizer, [name])[0]:+.3f}'
    (fewer,) = ratios(result, 'link bytes', optimizer, [name])
  else:
    gap = records.read(result).cell(name, column)
    fewer = mean(result, name, 'times fewer than float32')
  return f' {gap.lstrip("+")} | {fewer:,.0f} | {fewer / 2:,.0f} '


def test_the_advice_is_that_of_the_boards():
  rows = ADVICE.findall((ROOT / 'docs' / 'choose.md').read_text())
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


def test_the_speedups_over_ddp_are_those_of_the_result():
  names = [row[0] for row in records.read('network_recipes').rows]

  def speedup(link, ddp='DDP', ours='Muon'):
    theirs, own = (
      min(
        mean('network_recipes', x, f'Time at {link}')
        for x in names
        if x.startswith(side)
      )
      for side in (ddp, ours)
    )
    return theirs / own

  dense, best = (
    speedup('10 Mbit/s', x, 'Muon, local_steps')
    for x in ('DDP Muon, all-reduce', 'DDP')
  )
  assert (
    f"{dense:.2g} times sooner than PyTorch's DDP, and {best:.2g} times" in TEXT
  )
  calls = tuple(f'Muon, {x}' for x in base.CALLS)
  assert speedup('1,000 Mbit/s', ours=calls) < 1


def test_the_error_of_the_planner_is_that_of_the_race():
  rows = records.read('network_choice').rows
  worst = max(float(x[-1].split()[-1]) for x in rows if '0.42 M' in x[0])
  assert f'up to {worst:.2g} times as long as predicted' in TEXT


@pytest.mark.parametrize('published', ['nanogpt', 'distilgpt2'])
@pytest.mark.parametrize('name', ['quantized_all_reduce', 'error_feedback'])
def test_the_gap_on_published_recipes_is_that_of_the_results(published, name):
  (bound,) = re.findall(r'ends within ([\d.]+) nats of dense training', TEXT)
  assert abs(mean(f'workloads-{published}', name, 'Above dense')) < float(bound)


@pytest.mark.parametrize('gbit', [1, 10])
def test_the_predicted_speedups_are_those_of_the_planner(gbit):
  plan = planned(1.1, 0.6, gbit)
  (dense,) = (x for x in plan.methods if x.name == 'dense, bfloat16')
  speedup = dense.seconds / plan.best.seconds
  assert f' {speedup:.2g} times sooner at {gbit} Gbit/s' in TEXT


def test_the_savings_of_32_workers_are_those_of_the_result():
  fewer = mean('leaderboard-workers', 'muon_gossip', 'times fewer than float32')
  assert f'`gossip` falls to {fewer:.0f} times.' in TEXT


def test_the_calibration_is_that_of_the_result():
  own, dense, quantized = (
    f'{mean("workloads-calibration", x, "Rare class, 8"):.2f}'
    for x in ('error_feedback', 'dense', 'quantized_all_reduce')
  )
  assert f'[{own} of its rate]' in TEXT
  assert dense == quantized and f'`quantized_all_reduce` at {dense}.' in TEXT


def cells_of(name):
  saving, *costs = figure.headlines()[name]
  return f'| {saving:.0f} |' + ''.join(
    f' {x:.2f} ({y:.2f}) |' for x, y in costs
  )


@pytest.mark.parametrize('name', base.CALLS)
def test_the_table_is_that_of_the_workloads(name):
  (row,) = re.findall(rf'^\| `{name}` \|.*', README, re.M)
  assert row.endswith(cells_of(name))


def test_the_table_has_the_saving_that_the_program_prints():
  saving = figure.headlines()['error_feedback'].saving
  assert f'Saving over the dense all-reduce: {saving:.1f} times' in README
