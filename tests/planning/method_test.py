"""`plan_method`, with the built methods and the stored results as its referees."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from experiments import records
from experiments.workloads import summary
from jax_dsgd import ledger, planning, runtime, transforms
from jax_dsgd.planning._methods import candidates, steps
from jax_dsgd.trainer.config import base

PARAMS = {'block': {'kernel': jnp.ones((256, 512)), 'bias': jnp.ones(512)}}
RUN = {'step_seconds': 0.6, 'steps': 20_000, 'bandwidth': 1.25e9}
DENSE = 'dense, bfloat16'


def plan(params=1e9, workers=4, **changes):
  return planning.plan_method(params, workers, **RUN | changes)


def by_name(*args, **changes):
  return {x.name: x for x in plan(*args, **changes).methods}


def test_the_table_of_costs_is_that_of_the_stored_results():
  """`python -m experiments.workloads.summary` writes it."""
  assert steps.measured() == summary.table()


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'count', 'non_iid'),
  [
    (DENSE, 4, True),
    ('error_feedback', 4, True),
    ('error_feedback, four bits', 2, False),
    ('compression', 4, False),
    ('compression', 64, False),
    ('sign_momentum', 4, False),
    ('quantized_all_reduce', 4, True),
    ('gossip', 2, False),
    ('gossip', 12, False),
    ('local_steps, period 4', 4, False),
  ],
)
def test_a_built_method_sends_the_predicted_bytes(name, count, non_iid):
  planned = by_name(PARAMS, count, steps=4, non_iid=non_iid)[name]
  workers = runtime.emulate(count)
  method = planned.build(optax.adam(0.1), axis_name=workers.axis_name)
  tx = workers.wrap_optimizer(method)

  @jax.jit
  @workers.wrap_step
  def step(params, state, batch):
    grads = jax.grad(lambda x: jnp.mean(batch * optax.tree.sum(x)))(params)
    return tx.update(grads, state, params)[1]

  state = tx.init(PARAMS)
  for _ in range(planned.steps):
    state = step(PARAMS, state, jnp.ones(count))
  sent = np.max(ledger.bytes_on_link(state)) / planned.steps
  assert planned.link_bytes == pytest.approx(sent, rel=0.02)


def test_the_memory_is_what_the_compiler_adds_to_the_dense_peak():
  stored = records.read('peak_memory')
  planned = by_name(1e9)
  for name in base.CALLS:
    added = stored.cell(name, 'Peak') - stored.cell('dense', 'Peak')
    assert planned[name].memory / 4e9 == pytest.approx(added, abs=0.1), name


def test_around_muon_it_grows_as_the_state_does():
  def added(optimizer):
    planned = by_name(PARAMS, optimizer=optimizer)['local_steps']
    states = (
      x.init for x in (planned.build(optimizer, axis_name='w'), optimizer)
    )
    own, plain = (
      ledger.payload_bytes(jax.eval_shape(x, PARAMS)) for x in states
    )
    return planned.memory - (own - plain)

  assert added(transforms.muon_adamw(0.1)) == pytest.approx(
    added(optax.adam(0.1))
  )


def test_a_time_is_computation_bytes_and_round_trips():
  dense = by_name(1e6, bandwidth=1e7, round_trip=0.05, overlap=0)[DENSE]
  assert dense.seconds == pytest.approx(20_000 * (0.6 + 0.3 + 7 * 0.05))
  assert dense.low == pytest.approx(dense.seconds - 20_000 * 0.4)


def test_local_steps_wait_for_the_loss_in_every_step():
  loud, quiet = (
    by_name(1e6, round_trip=0.05, **x)['local_steps']
    for x in ({}, {'step_round_trips': 0})
  )
  assert loud.seconds - quiet.seconds == pytest.approx(0.05 * loud.steps)


@pytest.mark.parametrize('workers', [2, 8, 256])
@pytest.mark.parametrize('length', [1, 100, 100_000])
def test_a_slower_link_never_gets_more_bytes(workers, length):
  plans = [
    plan(workers=workers, steps=length, bandwidth=x)
    for x in np.logspace(13, 4, 19)
  ]
  assert plans[0].best.name == DENSE != plans[-1].best.name
  assert (np.diff([x.best.link_bytes * x.best.steps for x in plans]) <= 0).all()
  for each in plans:
    assert each.seconds <= 1.03 * min(x.seconds for x in each.methods)
    for x in each.methods:
      assert each.limit * (1 - 1e-9) <= x.low <= x.seconds <= x.high, x.name


def test_latency_asks_for_local_steps_and_one_worker_for_none():
  assert plan(1e6, round_trip=2).best.name.startswith('local_steps')
  alone = plan(workers=1, bandwidth=1, round_trip=1)
  assert (alone.best.name, alone.seconds) == (DENSE, alone.limit)


def test_local_steps_cost_less_in_a_long_run_and_more_with_a_long_period():
  names = [x for x in candidates.ALL if x.startswith('local_steps')]
  short, long = (
    np.array([by_name(steps=n)[x].steps / n for x in names])
    for n in (256, 20_000)
  )
  assert (long < short).all() and (np.diff(long) > 0).all()


def test_the_optimizer_decides_the_bytes_of_quantized_all_reduce():
  adam, muon, unknown = (
    by_name(optimizer=x)['quantized_all_reduce'].link_bytes
    for x in (optax.adam(0.1), optax.contrib.muon(0.1), None)
  )
  assert adam == unknown and muon / adam == pytest.approx(8.25 / 4.25)


def test_memory_and_non_iid_data_rule_methods_out():
  assert set(by_name(memory=3.9e9)) == {DENSE, 'sign_momentum'}
  assert 'error_feedback' in by_name(memory=11e9)
  assert set(by_name(memory=5e9, non_iid=True)) == {
    DENSE,
    'quantized_all_reduce',
  }
  skewed = by_name(non_iid=True)
  assert set(by_name()) - set(skewed) == {'sign_momentum'}
  assert skewed['local_steps'].seconds == skewed['local_steps'].high


def test_a_model_counts_by_its_floats():
  model = nnx.state(nnx.Linear(99, 1000, rngs=nnx.Rngs(0)))
  tree = {'model': model, 'ids': jnp.arange(5), 'activation': jnp.tanh}
  assert by_name(tree)[DENSE] == by_name(np.int64(100_000))[DENSE]


@pytest.mark.parametrize(
  ('name', 'value'),
  [
    ('params', '8B'),
    ('params', 0),
    ('workers', 0),
    ('steps', 2.5),
    ('step_seconds', 0),
    ('bandwidth', float('nan')),
    ('round_trip', -1),
    ('memory', '8 GB'),
    ('non_iid', 'no'),
    ('overlap', 50),
  ],
)
def test_a_wrong_argument_is_named(name, value):
  with pytest.raises(ValueError, match=f'^plan_method: {name} must .*$'):
    plan(**{name: value})


def test_each_method_has_its_own_factor_for_the_workers():
  few, many = (by_name(workers=n) for n in (8, 32))
  growth = {name: many[name].steps / x.steps for name, x in few.items()}
  assert growth['error_feedback'] > 1.05 > 1 > growth['sign_momentum']
  assert growth['local_steps'] > growth['local_steps, period 2'] > 1


@pytest.mark.parametrize(('overlap', 'exposed'), [(0.25, 0.15), (1, 0)])
def test_only_dense_training_hides_its_messages(overlap, exposed):
  plain, found = (by_name(1e6, bandwidth=1e7, overlap=x) for x in (0, overlap))
  assert found.pop(DENSE).seconds == pytest.approx(20_000 * (0.6 + exposed))
  assert found.items() < plain.items()


def test_a_near_tie_goes_to_dense_training():
  plans = [plan(bandwidth=x) for x in np.geomspace(5e9, 1e10, 40)]
  for each in plans:
    times = {x.name: x.seconds for x in each.methods}
    assert (each.best.name == DENSE) == (
      times[DENSE] <= 1.03 * min(times.values())
    )
    assert list(times.values()) == sorted(times.values())
    is_named = f'The choice is {each.best.name},' in str(each)
    assert is_named == (each.best != each.methods[0])
  assert any(x.seconds > x.methods[0].seconds for x in plans)
