"""A user's function with the signature of the five methods, named in a config."""

import jax.numpy as jnp
import optax
import pytest

import jax_dsgd
from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import names

SCHEDULE = {'name': 'constant_schedule', 'value': 0.5}
SGD = {'name': 'sgd', 'learning_rate': SCHEDULE}
RECEIVED = []


def spy(optimizer, *, axis_name='', outer=None):
  RECEIVED.append((optimizer, outer))
  return optax.identity()


def mine(optimizer, *, axis_name):
  return jax_dsgd.error_feedback(optimizer, axis_name=axis_name)


def received(kind='algorithm', **arguments):
  spec = {'name': f'{__name__}:spy', **arguments}
  names.check(kind, spec, field='x')
  names.construct(kind, spec, field='x', context={})
  return RECEIVED.pop()


@pytest.mark.parametrize(
  'spec',
  [
    SGD,
    SGD | {'name': 'optax:sgd'},
    {'name': 'chain', 'args': [SGD]},
    {'name': 'optax:chain', 'args': [SGD]},
  ],
)
def test_the_optimizer_is_built(spec):
  optimizer, _ = received(optimizer=spec)
  assert optimizer.update(jnp.array(2.0), optimizer.init(0.0))[0] == -1.0


@pytest.mark.parametrize(
  'value', ['adamw', {'name': 'my_own', 'rate': 1}, {'rate': 1}, {'name': [1]}]
)
def test_other_values_arrive_unchanged(value):
  assert received(optimizer=value)[0] == value


def test_a_function_that_is_no_method_gets_the_dict():
  assert received('outer', optimizer=SGD)[0] == SGD


def test_outer_may_be_a_string():
  assert received(optimizer=SGD, outer='muon')[1] == 'muon'


def test_a_wrong_argument_of_the_optimizer_names_its_field():
  with pytest.raises(trainer.ConfigError, match=r'^x\.optimizer\.momentm: '):
    received(optimizer=SGD | {'momentm': 0.9})


@pytest.mark.slow
@pytest.mark.usefixtures('emulated_ray')
@pytest.mark.parametrize('runtime', ['mesh', 'ray'])
def test_it_replaces_one_of_the_five_with_muon_and_a_schedule(
  runtime, tmp_path
):
  losses = []
  for name in ('error_feedback', f'{__name__}:mine'):
    fields = {'algorithm.name': name, 'runtime': runtime, 'workers': 2}
    config = trainer.load_config('methods:smoke', fields)
    summary = trainer.run(config, tmp_path / str(len(losses)))
    losses.append(summary['test_loss'])
  assert losses[0] == losses[1]
