"""The tuned network benchmark: its search, its table, and the bytes of its recipes."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from experiments.benchmarks.slow_links import network, recipes, tasks
from jax_dsgd import ledger, runtime, transforms
from jax_dsgd.trainer.config import base

LIBRARIES = list(recipes.METHODS)
BEST = 0.016


def complete(rows, stored=None):
  """The loss meets the target after 10 calls at the best rate, and 30 more per factor of 2."""
  for run in recipes.missing_runs(rows, LIBRARIES, stored):
    losses = []
    if run['target']:
      needed = 9.5 + 30 * abs(math.log2(run['learning_rate'] / BEST))
      needed += run['seed'] % 100
      calls = np.arange(1, min(run['calls'], math.ceil(needed)) + 1)
      losses = (run['target'] + 1 - calls / needed).tolist()
    seconds = [10 / run['rate']] * 2
    rows.append(
      run | {'losses': losses, 'seconds': seconds, 'bytes': [8e6] * 2}
    )
  return rows


def test_both_libraries_are_tuned_and_timed_at_their_best_rate():
  rows = complete([])
  assert {x['learning_rate'] for x in network.timed(rows)} == {BEST}
  record = recipes.table(rows).record()
  for name in ('DDP AdamW, PowerSGD', 'Muon, error_feedback'):
    assert record.cell(name, 'Steps') == [80, 88, 96]
    assert record.cell(name, 'Time at 10 Mbit/s') == [10, 11, 12]
    assert record.cell(name, 'Link bytes per step') == 1


def test_gossip_is_timed_with_its_refreshes_and_latency_has_its_own_column():
  rows = complete([])
  for turn in network.timed(rows, method='Muon, gossip', latency=50):
    turn['seconds'] = [5, 3, 1, 3] + [1] * (turn['calls'] - 4)
  record = recipes.table(rows).record()
  far = record.cell('Muon, gossip', 'Time at 100 Mbit/s and 50 ms')
  assert far == [18, 19, 20]
  near = record.cell('Muon, gossip', 'Time at 100 Mbit/s')
  assert near == pytest.approx([1, 1.1, 1.2])


def test_the_slowest_link_also_has_its_time_with_compilation():
  rows = complete([])
  network.timed(rows, method='Muon, error_feedback')[0]['compilation'] = 20
  record = recipes.table(rows).record()
  column = 'Time at 10 Mbit/s, with compilation'
  assert record.cell('Muon, error_feedback', column) == [30, 31, 32]
  assert record.cell('DDP AdamW, PowerSGD', column) == [10, 11, 12]


@pytest.mark.parametrize(('latency', 'turns'), [(0, []), (50, [1, 2])])
def test_a_slow_turn_is_repeated_only_on_a_link_with_a_latency(latency, turns):
  rows = complete([])
  slow = network.timed(rows, method='Muon, gossip', latency=latency)[0]
  slow |= {'seconds': [100, 100], 'turn': 0}
  case = {'method': slow['method'], 'latency': latency}
  missing = network.missing_turns([slow], [case], [slow['rate']], 3)
  assert [x['turn'] for x in missing] == turns


def test_it_resumes_anywhere():
  rows = complete([])
  for count in range(0, len(rows), 7):
    assert complete(rows[:count]) == rows


def test_a_seed_that_diverges_leaves_no_time():
  rows = complete([])
  network.trained(rows, method='Muon, sign_momentum', seed=1)[0]['losses'][
    -1
  ] = math.nan
  assert (
    recipes.table(rows)
    .record()
    .cell('Muon, sign_momentum', 'Time at 10 Mbit/s')
    is None
  )


@pytest.mark.sampled
@pytest.mark.parametrize('method', [f'Muon, {x}' for x in base.METHODS])
def test_a_recipe_takes_a_traced_rate_and_sends_a_twentieth(method):
  workers = runtime.emulate(4)
  params = workers.replicate({'block_0': {'kernel': jnp.ones((64, 64))}})

  def tx(rate):
    return tasks.recipe(method, rate, axis_name='workers')

  @jax.jit
  def one_round(rate, state):
    def run(x, state):
      def step(state, _):
        gradients, grad_fn = transforms.gradients_of(lambda x: x, x)
        return tx(rate).update(gradients, state, x, grad_fn=grad_fn)[1], None

      return jax.lax.scan(step, state, length=tasks.PERIOD)[0]

    return workers.spmd(run)(params, state)

  sent = ledger.bytes_on_link(one_round(0.01, workers.init(tx(0.01), params)))
  assert 0 < sent.max() < tasks.PERIOD * 1.5 * 4 * 64 * 64 / 20


def test_the_limit_has_the_dense_steps_and_its_own_clock():
  rows = complete([])
  assert not network.trained(rows, method=tasks.LIMIT)
  for turn in network.timed(rows, method=tasks.LIMIT):
    turn['seconds'] = [0.5, 0.5]
  record = recipes.table(rows).record()
  assert record.cell(tasks.LIMIT, 'Time at 10 Mbit/s') == [5, 5.5, 6]


def test_reuse_gives_the_same_table_without_tuning_or_training_ddp():
  whole = recipes.table(complete([])).record()
  stored = recipes.reused(whole, ['DDP'])
  rows = complete([], stored)
  assert recipes.table(rows, stored).record().rows == whole.rows
  assert {(x['library'], x['seed']) for x in network.trained(rows)} == {
    (network.LIBRARY, seed) for seed in recipes.SEEDS
  }


def tuned(rows):
  return {x['method'] for x in network.select(rows, seed=recipes.TUNING_SEED)}


def test_every_row_is_tuned():
  assert tuned(complete([])) == set().union(*recipes.METHODS.values())


def test_reuse_tunes_and_trains_a_stale_row_anew():
  whole, stale = recipes.table(complete([])).record(), 'Muon, compression'
  whole.data['Learning rate'][[x[0] for x in whole.rows].index(stale)] = 1.0
  rows = complete([], recipes.reused(whole, ['DDP', 'Muon'], [stale]))
  assert tuned(rows) == {x['method'] for x in network.trained(rows)} == {stale}
  assert {x['learning_rate'] for x in network.timed(rows)} == {BEST}
