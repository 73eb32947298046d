"""Argument checks: NumPy numbers pass, booleans do not, and every message has one form."""

import jax
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  clusters,
  codes,
  compressors,
  memories,
  runtime,
  simulation,
  topologies,
  transforms,
)
from jax_dsgd._internal import checks


@pytest.mark.parametrize('value', [3, np.int64(3), np.uint8(3)], ids=repr)
def test_an_integer_is_returned_as_int(value):
  checked = checks.integer('ring: n', value)
  assert checked == 3
  assert type(checked) is int


@pytest.mark.parametrize(
  'value', [0, 3.0, np.float32(3), True, np.True_, '3', None], ids=repr
)
def test_other_values_are_no_integers(value):
  with pytest.raises(ValueError) as error:
    checks.integer('ring: n', value)
  assert str(error.value) == f'ring: n must be an integer >= 1, got {value!r}'


def test_an_integer_has_bounds():
  assert checks.integer('stages: index', 0, at_least=0, at_most=2) == 0
  assert checks.integer('stages: index', 2, at_least=0, at_most=2) == 2
  with pytest.raises(ValueError) as error:
    checks.integer('stages: index', 3, at_least=0, at_most=2)
  assert (
    str(error.value) == 'stages: index must be an integer from 0 to 2, got 3'
  )


@pytest.mark.parametrize(
  'value', [1, 1.0, np.float32(1), np.int32(1), np.float16(1)], ids=repr
)
def test_a_number_is_returned_as_float(value):
  checked = checks.number('sgd: momentum', value)
  assert checked == 1
  assert type(checked) is float


@pytest.mark.parametrize(
  ('bounds', 'inside', 'outside', 'rule'),
  [
    ({}, -5, np.inf, 'a finite number'),
    ({'at_least': 0}, 0, -1, 'a number >= 0'),
    ({'above': 0}, 0.5, 0, 'a number > 0'),
    ({'at_most': 1}, 1, 2, 'a number <= 1'),
    ({'below': 1}, 0.5, 1, 'a number < 1'),
    ({'above': 0, 'at_most': 1}, 1, 0, 'a number in (0, 1]'),
    ({'at_least': 0, 'below': 0.5}, 0, 0.5, 'a number in [0, 0.5)'),
  ],
  ids=str,
)
def test_a_number_has_bounds(bounds, inside, outside, rule):
  assert checks.number('f: x', inside, **bounds) == inside
  for value in (outside, np.nan, True, np.False_, '0.5', None, np.ones(1)):
    with pytest.raises(ValueError) as error:
      checks.number('f: x', value, **bounds)
    assert str(error.value) == f'f: x must be {rule}, got {value!r}'


def test_an_array_is_broadcast_and_read_only():
  for value in (2, np.int64(2), [2, 2], np.full(2, 2, np.float32)):
    checked = checks.array('Cluster: speeds', value, (2,))
    assert checked.dtype == np.float64
    assert checked.tolist() == [2, 2]
    assert not checked.flags.writeable


@pytest.mark.parametrize(
  ('value', 'message'),
  [
    ([1, 0], 'speeds[1] must be finite and > 0, got 0.0'),
    ([np.nan, 1], 'speeds[0] must be finite and > 0, got nan'),
    ([1, 2, 3], 'speeds must be numbers of shape [2], got [1, 2, 3]'),
    ('fast', "speeds must be numbers of shape [2], got 'fast'"),
    ([True, True], 'speeds must be numbers of shape [2], got [True, True]'),
  ],
  ids=str,
)
def test_other_arrays_are_refused(value, message):
  with pytest.raises(ValueError) as error:
    checks.array('speeds', value, (2,))
  assert str(error.value) == message


def test_a_choice_is_listed_and_the_nearest_name_suggested():
  checks.choice('cast: dtype', 'bfloat16', ['bfloat16'])
  checks.choice('scaled_blocks: bits', np.int64(4), (2, 4, 8))
  names = ['ring', 'torus', 'star', 'complete']
  for value, choices, message in (
    (1, (2, 4, 8), 'f: x must be 2, 4 or 8, got 1'),
    (True, (1, 2), 'f: x must be 1 or 2, got True'),
    ('a', ['b'], "f: x must be 'b', got 'a'"),
    (
      'rings',
      names,
      "f: x must be 'ring', 'torus', 'star' or 'complete', got 'rings' (did you mean 'ring'?)",
    ),
  ):
    with pytest.raises(ValueError) as error:
      checks.choice('f: x', value, choices)
    assert str(error.value) == message


MEAN = transforms.mean_over('w')


@pytest.mark.parametrize(
  ('make', 'message'),
  [
    (
      lambda: transforms.local_steps(optax.adam, MEAN, 4),
      'local_steps: inner must be an optax transform, .* got <function adam',
    ),
    (
      lambda: transforms.local_steps(optax.sgd(0.1), 0.7, 4),
      'local_steps: outer must be an optax transform, .* got 0.7',
    ),
    (
      lambda: runtime.emulate(4).reduce(0.1),
      'reduce: tx must be an optax transform, .* got 0.1',
    ),
    (
      lambda: runtime.on_mesh(jax.devices(), 'w'),
      r'on_mesh: mesh must be a mesh, such as jax.make_mesh.* got \[',
    ),
    (
      lambda: transforms.mix_neighbors('ring', axis_name='w'),
      "mix_neighbors: topology must be a topology, .* got 'ring'",
    ),
    (
      lambda: transforms.mix_push_sum(topologies.ring, axis_name='w'),
      'mix_push_sum: topology must be a topology, .* got <function ring',
    ),
    (
      lambda: transforms.compressed_mean(
        compressors.top_k(0.1), axis_name='w', memory=memories.residual
      ),
      'compressed_mean: memory must be a memory, .* got <function residual',
    ),
    *(
      (
        lambda value=value: transforms.compressed_mean(
          value, axis_name='w', memory=memories.residual()
        ),
        f'compressor must be one, such as compressors.top_k.* got {shown}',
      )
      for value, shown in [
        (compressors.top_k, '<function top_k'),
        (compressors.scaled_sign, '<function scaled_sign'),
        ('top_k', "'top_k'"),
        (None, 'None'),
      ]
    ),
    (
      lambda: transforms.mix_compressed(
        topologies.ring(4),
        compressors.scaled_sign,
        axis_name='w',
        consensus_rate=0.1,
      ),
      'compressor must be one, such as .* got <function scaled_sign',
    ),
    (
      lambda: compressors.then(compressors.top_k, compressors.scaled_sign()),
      'then: first must be a compressor, .* got <function top_k',
    ),
    (
      lambda: algorithms.diloco(
        optax.adam(0.1), axis_name='w', mean=compressors.scaled_sign()
      ),
      r'diloco: mean must be an optax transform, .* got scaled_sign\(',
    ),
    (
      lambda: transforms.robust_mean('median', axis_name='w'),
      "robust_mean: rule must be a rule, .* got 'median'",
    ),
    (
      lambda: transforms.mean_over('w', program='ring'),
      "mean_over: program must be a program, .* got 'ring'",
    ),
    (
      lambda: transforms.coded_sum(codes.gradient_code, axis_name='w'),
      'decode_table: code must be a code, .* got <function gradient_code',
    ),
    (
      lambda: runtime.emulate(2, axis_name='w').spmd(
        lambda x: MEAN.update(x, MEAN.init(x), control={'active': x > 0})
      )(np.ones(2, np.float32)),
      'control must be one, such as .* got {',
    ),
    (
      lambda: simulation.simulate_rounds(
        clusters.uniform(2), simulation.bulk, rounds=1
      ),
      'simulate_rounds: policy must be a policy, .* got <function bulk',
    ),
    (
      lambda: simulation.simulate_events(
        clusters.uniform, simulation.asp(), events=1
      ),
      'simulate_events: cluster must be a cluster, .* got <function uniform',
    ),
  ],
)
def test_an_argument_of_another_kind_is_named(make, message):
  """A function without its parentheses, a name, or a rate in place of an optimizer."""
  with pytest.raises(ValueError, match=message) as error:
    make()
  assert '\n' not in str(error.value)
