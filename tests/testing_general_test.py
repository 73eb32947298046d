"""The laws of `testing.check` that hold at any period and sparsity."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
import pytest

from jax_dsgd import algorithms, collectives, ledger, testing
from tests.testing_test import GENERAL, LAWS


class State(NamedTuple):
  count: jax.Array
  start: Any
  inner: Any
  bytes_sent: jax.Array


def round_robin(optimizer, *, axis_name, kind=''):
  """Averages one entry of each leaf per step. Each `kind` changes one line."""

  def init(params):
    start = params if kind == 'no_copy' else jax.tree.map(jnp.copy, params)
    return State(
      jnp.int32(0), start, optimizer.init(params), ledger.new_meter()
    )

  def average(y, count):
    if kind == 'personal' and y.ndim == 2:
      return y
    worker = collectives.worker_index(axis_name)
    index = {'stuck': 0, 'own_index': count + 37 * worker}.get(
      kind, count
    ) % y.size
    values = collectives.gather(y.ravel()[index], axis_name)
    if kind == 'islands':
      values = values.reshape(2, 2)[worker // 2]
    mean = jnp.median(values) if kind == 'median' else values.mean()
    mean *= 0.5 if kind == 'shrinks' else 1
    return y.ravel().at[index].set(mean).reshape(y.shape)

  def update(gradients, state, params, **extra):
    extra = {} if kind == 'drops' else extra
    steps, inner = optimizer.update(gradients, state.inner, params, **extra)
    y = optax.apply_updates(params, steps)
    x = jax.tree.map(lambda y: average(y, state.count), y)
    meter = ledger.add(state.bytes_sent, 8)
    return optax.tree.sub(x, params), State(
      state.count + 1, state.start, inner, meter
    )

  if kind == 'plain':
    return optax.GradientTransformation(init, lambda *args: update(*args))
  return optax.GradientTransformationExtraArgs(init, update)


def check(kind, laws=GENERAL, **arguments):
  method = functools.partial(round_robin, kind=kind)
  return testing.check(method, skip=set(LAWS) - set(laws), **arguments)


FAULTS = {
  'own_index': 'equal_data: .* average different entries',
  'shrinks': 'equal_data: .* weights sum to 1',
  'stuck': 'influence: .* never advances',
  'islands': 'influence: .* never moves worker 2; .* not connected',
  'no_copy': 'aliasing: state/start/bias, .*jnp.copy',
  'drops': r'extra_args: .*\*\*extra',
}
WARNED = ('no_copy', 'drops')


@pytest.mark.parametrize('fault', FAULTS)
def test_a_fault_breaks_one_law_which_names_its_cause(fault):
  laws = [*GENERAL, 'optimum'] if fault == 'shrinks' else GENERAL
  with pytest.raises(AssertionError, match=f'^{FAULTS[fault]}.*\nPass'):
    check(fault, laws, strict=fault in WARNED)


@pytest.mark.parametrize('fault', WARNED)
def test_a_fault_that_most_programs_bear_only_warns(fault):
  with pytest.warns(UserWarning, match=FAULTS[fault]):
    assert len(check(fault, ['aliasing', 'extra_args'])) == 1


@pytest.mark.parametrize(
  ('kind', 'arguments', 'noted'),
  [
    ('', {}, set()),
    ('median', {}, set()),
    ('personal', {}, {'influence'}),
    ('plain', {}, {'extra_args'}),
    ('', {'steps': 20}, {'equal_data', 'influence'}),
    ('', {'optimizer': optax.adamw(0.05, weight_decay=1)}, {'equal_data'}),
  ],
)
def test_a_correct_method_gets_at_most_a_note(kind, arguments, noted):
  assert set(check(kind, **arguments)) == set(GENERAL) - noted


def test_an_alias_of_the_optimizer_is_no_fault_of_the_method():
  keeps_params = optax.sgd(0.1)._replace(init=lambda params: params)
  assert check('', ['aliasing'], optimizer=keeps_params)


@pytest.mark.slow
def test_a_run_that_ends_before_the_first_exchange_is_no_fault():
  method = functools.partial(algorithms.local_sgd, period=1000)
  assert not testing.check(method, skip=set(LAWS) - {'influence'})


@pytest.mark.slow
def test_an_outer_momentum_gets_the_time_to_come_to_rest():
  method = functools.partial(algorithms.diloco, period=30)
  assert testing.check(method, skip=set(LAWS) - {'rest'})
