"""The law of ordinary trouble: in drawn situations, a method trains what dense training does."""

import functools

import optax
import pytest

import jax_dsgd as dsgd
from experiments.workloads import situations, training
from experiments.workloads.situations import Situation

# How many of the first hundred situations each method may fail. Lower a bound once you can.
MOST_FAILED = {
  'quantized_all_reduce': 0,
  'error_feedback': 0,
  'local_steps': 1,
  'compression': 2,
  'gossip': 1,
}


def failed(name, seeds, **options):
  method = functools.partial(getattr(dsgd, name), **options)
  found = {}
  for setup, situation in map(situations.draw, seeds):
    if faults := situations.faults(method, setup, situation):
      found[f'{setup}, {situation}'] = faults
  return found


@pytest.mark.sampled
@pytest.mark.parametrize('name', list(MOST_FAILED)[:3])
def test_a_taught_method_passes_a_few_situations(name):
  assert not failed(name, [0, 4, 8])  # These share the program of one setup.


@pytest.mark.slow
@pytest.mark.parametrize('name', MOST_FAILED)
def test_a_method_passes_nearly_all_of_a_hundred_situations(name):
  found = failed(name, range(100))
  assert len(found) <= MOST_FAILED[name], found


@pytest.mark.slow
@pytest.mark.parametrize('name', list(MOST_FAILED)[:3])
def test_states_in_bfloat16_pass_as_many(name):
  found = failed(name, range(100), state_dtype='bfloat16')
  assert len(found) <= MOST_FAILED[name], found


@pytest.mark.slow
def test_local_steps_with_a_flat_outer_step_passes_as_many():
  found = failed('local_steps', range(100), outer='flat')
  assert len(found) <= MOST_FAILED['local_steps'], found


@pytest.mark.slow
@pytest.mark.parametrize(
  ('change', 'situation', 'fault'),
  [
    (lambda x: x | {'table': x['table'] / 10}, Situation(0), 'table moves by'),
    (lambda x: optax.tree.scale(0.2, x), Situation(0), 'the loss is'),
    (
      lambda x: x | {'head': x['head'] + 5e-5},
      Situation(0, idle='head'),
      'head moves late',
    ),
  ],
)
def test_the_law_finds_a_planted_fault(change, situation, fault):
  def faulty(optimizer, *, axis_name):
    dense = training.dense(optimizer, axis_name=axis_name)
    return optax.chain(dense, optax.stateless(lambda x, _: change(x)))

  assert fault in str(situations.faults(faulty, 'Adam', situation))


def test_every_trouble_is_drawn_and_they_combine():
  drawn = [situations.draw(seed)[1] for seed in range(100)]
  defaults = Situation._field_defaults
  changed = [
    {k for k in defaults if getattr(x, k) != defaults[k]} for x in drawn
  ]
  assert all(sum(k in x for x in changed) >= 20 for k in defaults)
  assert any({'skew', 'idle', 'spike'} <= x for x in changed)
