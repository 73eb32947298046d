"""`testing.check` passes right methods, and names the fault of wrong ones."""

import functools
import itertools
import re
import types
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import (
  collectives,
  compressors,
  ledger,
  planning,
  testing,
  topologies,
  transforms,
)
from jax_dsgd.testing import _methods, _parts, _problem

_BUILDS = itertools.count()
GENERAL = ['equal_data', 'influence', 'aliasing', 'extra_args']
LAWS = [*_methods.LAWS, *GENERAL, 'rest', 'margin']


class State(NamedTuple):
  correction: Any
  count: jax.Array
  bytes_sent: jax.Array


class CoupledState(State):
  coupled = ('correction',)


def prox_skip(optimizer, *, axis_name, fault='', forwards=False):
  """Averages in every second step, with a control variate. Each fault is one wrong line."""
  kind = State if fault == 'uncoupled' else CoupledState
  build = next(_BUILDS)

  def init(params):
    count = jnp.zeros((), jnp.int32)
    own = kind(optax.tree.zeros_like(params), count, ledger.new_meter())
    return collectives.vary_like_any(own, params), optimizer.init(params)

  def average(y, meter):
    workers = collectives.worker_count(axis_name)
    nbytes = ledger.payload_bytes(y)
    if fault == 'bits':
      words = jax.tree.map(lambda x: x.view(jnp.uint32), y)
      rows = collectives.gather(words, axis_name)
      return jax.tree.map(lambda x: x.view(jnp.float32).mean(0), rows), meter
    if fault == 'widened':
      narrow = optax.tree.cast(y, jnp.bfloat16)
      rows = jax.lax.all_gather(narrow, axis_name)
      mean = jax.tree.map(lambda x: x.astype(jnp.float32).mean(0), rows)
      return mean, ledger.add(meter, nbytes // 2)
    on_link = planning.link_bytes('all-reduce', nbytes, workers)
    meter = ledger.add(
      meter, nbytes, on_link=None if fault == 'link' else on_link
    )
    if fault == 'runtime' and not collectives.is_emulated(axis_name):
      y = optax.tree.scale(0.99, y)
    if fault == 'weights':
      weight = 1 + collectives.worker_index(axis_name)
      return collectives.mean(y, axis_name, weight), meter
    return collectives.mean(y, axis_name), meter

  def update(gradients, states, params, **extra):
    state, inner = states
    corrected = optax.tree.sub(gradients, state.correction)
    extra = extra if forwards else {}
    steps, inner = optimizer.update(corrected, inner, params, **extra)
    y = optax.tree.add_scale(params, 2 if fault == 'factor' else 1, steps)
    phase = build % 2 if fault == 'python' else 1
    is_due = collectives.uniform(state.count % 2 == phase, axis_name)
    mean, meter = jax.lax.cond(
      is_due, average, lambda *x: x, y, state.bytes_sent
    )
    moved = optax.tree.sub(mean, y)
    gain = -5 if fault == 'sign' else 5
    correction = optax.tree.add_scale(state.correction, gain, moved)
    count = state.count + (1.0 if fault == 'dtype' else 1)
    if fault == 'restless':
      mean = jax.tree.map(lambda x: x + 1e-4, mean)
    return optax.tree.sub(mean, params), (kind(correction, count, meter), inner)

  return optax.GradientTransformationExtraArgs(init, update)


def local_adam(optimizer, *, axis_name, periods=None, is_wrapped=False):
  outer = optax.chain(transforms.mean_over(axis_name), optax.sgd(1.0))
  average = transforms.average_state(axis_name, periods=periods)
  on_sync = (lambda *x: average(*x)) if is_wrapped else average
  return transforms.local_steps(optimizer, outer, 2, on_sync=on_sync)


def only(law, method, laws=LAWS, **options):
  return testing.check(method, skip=set(laws) - {law}, **options)


@pytest.mark.slow
def test_a_right_method_passes_every_law(capsys):
  with pytest.warns(UserWarning, match='check: extra_args: '):
    found = testing.check(prox_skip)
  assert list(found) == [x for x in LAWS if x != 'extra_args']
  assert capsys.readouterr().out.count('passed') == len(found)
  forwarding = functools.partial(prox_skip, forwards=True)
  assert only('extra_args', forwarding, strict=True)


@pytest.mark.sampled
@pytest.mark.parametrize('law', ['rest', 'margin'])
def test_a_method_may_read_its_schedule_when_it_is_built(law):
  def method(learning_rate, *, axis_name):
    first = float(learning_rate(0))
    return optax.chain(
      transforms.mean_over(axis_name),
      optax.sgd(first),
      optax.scale_by_schedule(lambda step: learning_rate(step) / first),
    )

  assert re.search(
    r'by 0e\+00|up to 1\.00', only(law, method, strict=True)[law]
  )


def test_margins_take_no_other_error_for_a_refusal():
  def method(optimizer, *, axis_name):
    def update(updates, state, params=None):
      if optax.tree.get_all_with_path(state, 'trace'):
        raise ValueError('a fault with momentum')
      return optimizer.update(updates, state, params)

    return optax.GradientTransformation(optimizer.init, update)

  with pytest.raises(ValueError, match='a fault with momentum'):
    testing.margins(method, workers=1)


FAULTS = {
  'dtype': ('state', r'state/0/count is int32\[\] after init, and float32'),
  'factor': ('one_worker', 'check the signs and the factors'),
  'runtime': ('mesh', 'away from that of emulated workers'),
  'link': ('bytes', 'pass on_link='),
  'widened': ('bytes', 'XLA may widen them'),
  'python': ('resume', 'not in Python'),
  'bits': ('derivatives', 'bitcasts'),
  'weights': ('optimum', 'away from the optimum'),
  'sign': ('optimum', 'check the signs'),
  'uncoupled': ('members', 'attribute `coupled`'),
  'restless': ('rest', 'still move by'),
}


@pytest.mark.sampled
@pytest.mark.parametrize('fault', FAULTS)
def test_a_planted_fault_breaks_its_law(fault):
  law, remedy = FAULTS[fault]
  with pytest.raises(AssertionError, match=f'^{law}: .*{remedy}'):
    strict = fault in ('factor', 'weights')
    only(law, functools.partial(prox_skip, fault=fault), strict=strict)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('law', 'fault'), [('optimum', 'weights'), ('one_worker', 'factor')]
)
def test_a_missing_property_is_noted_with_its_number(law, fault, capsys):
  assert not only(law, functools.partial(prox_skip, fault=fault))
  assert re.search(rf'noted +{law} .*ends 0\.\d+ away', capsys.readouterr().out)


@pytest.mark.slow
def test_averaged_moments_must_be_counted():
  des_loc = functools.partial(local_adam, periods={'mu': 3, 'nu': 6})
  # 144 floats in every second step, and half as many again; 1.5 times that on a link
  assert only('bytes', des_loc)['bytes'].startswith('648.0 link bytes')
  assert only('bytes', local_adam)['bytes'].startswith('1,296.0 link bytes')
  with pytest.raises(
    (AssertionError, ValueError), match='on_sync communicates'
  ):
    only('bytes', functools.partial(local_adam, is_wrapped=True))


@pytest.mark.slow
def test_a_slow_method_gets_more_steps():
  testing.check(prox_skip, skip=set(LAWS) - {'equal_data', 'optimum'}, steps=40)


@pytest.mark.slow
@pytest.mark.parametrize(
  'errors', [{600: 0.07, 1200: 0.02, 2400: 0.005}, {600: 0.07, 1200: 0.07}]
)
def test_an_absence_fails_only_if_more_steps_do_not_help(errors, monkeypatch):
  def across_sites(problem, method, steps, outages):
    best = _problem.optimum(*problem.terms)
    return types.SimpleNamespace(params=best * (1 + errors[steps]))

  monkeypatch.setattr(_problem.Quadratics, 'across_sites', across_sites)
  if len(errors) == 3:
    assert 'ends 5e-03 away' in only('members', prox_skip)['members']
  else:
    with pytest.raises(AssertionError, match=r'^members: .*`coupled`'):
      only('members', prox_skip)


@pytest.mark.slow
def test_a_function_of_the_workers_gets_their_number():
  def tracking(learning_rate, *, axis_name, workers):
    ring = topologies.ring(workers)
    return dsgd.algorithms.gradient_tracking(
      learning_rate, ring, axis_name=axis_name
    )

  assert 'after an absence' in only('members', tracking)['members']


@pytest.mark.slow
@pytest.mark.parametrize(
  'name',
  [
    'compression',
    'error_feedback',
    'sign_momentum',
    'gossip',
    'local_steps',
    'quantized_all_reduce',
  ],
  ids='the_{}'.format,
)
def test_the_five_methods_pass(name):
  method = getattr(dsgd, name)
  if name == 'sign_momentum':  # A vote finds the median of the workers' optima.
    skip = ('optimum', 'members')
    found = testing.check(method, optimizer=optax.sgd(0.01, 0.9), skip=skip)
  else:
    options = {} if name == 'quantized_all_reduce' else {'non_iid': True}
    found = testing.check(functools.partial(method, **options))
    assert 'optimum' in found
  assert {'one_worker', 'bytes', 'influence', 'extra_args'} <= set(found)


@pytest.mark.slow
def test_a_learning_rate_may_be_a_number_of_any_optimizer():
  def plain(learning_rate, *, axis_name):
    return optax.chain(
      transforms.mean_over(axis_name),
      optax.scale_by_adam(),
      optax.scale(-learning_rate),
    )

  others = set(LAWS) - {'one_worker'}
  assert testing.check(plain, skip=others, optimizer=optax.adam)
  assert not testing.check(plain, skip=others)
  with pytest.raises(AssertionError, match='pass the `optimizer`'):
    testing.check(plain, skip=others, strict=True)


@pytest.mark.slow
def test_a_transform_for_four_workers_waits_for_the_absent_one():
  tx = dsgd.algorithms.gradient_tracking(
    0.02, topologies.ring(4), axis_name='workers'
  )
  assert set(testing.check(tx)) == set(LAWS) - {
    'one_worker',
    'extra_args',
    'rest',
    'margin',
  }


top_k = compressors.top_k(0.25)
WRONG_PARTS = {
  'constants': top_k._replace(delta=lambda n: 0.9),
  'sums': top_k._replace(summable=True),
  'keys': compressors.random_k(0.25)._replace(shared_key=False),
  'round_trip': compressors.Compressor(
    'normalized', lambda key, x: x / jnp.abs(x).max(), lambda x, like, key: x
  ),
  'optimum': top_k._replace(decode=lambda x, like, key: jnp.zeros(like.shape)),
  'mixing': topologies.from_matrix([[0.9, 0.1], [0.5, 0.5]]),
}


@pytest.mark.sampled
@pytest.mark.parametrize('law', WRONG_PARTS)
def test_a_wrong_part_breaks_its_law(law):
  own = _parts.OF_TOPOLOGIES if law == 'mixing' else _parts.OF_COMPRESSORS
  with pytest.raises(AssertionError, match=f'^{law}: (?!raises)'):
    only(law, WRONG_PARTS[law], [*own, 'mesh', 'sites', 'bytes', 'optimum'])


@pytest.mark.slow
@pytest.mark.parametrize(
  'part',
  [
    top_k,
    compressors.qsgd(3),
    topologies.one_peer_exponential(6),
    topologies.star(5),
    topologies.ring(10),  # More workers than devices
  ],
  ids=repr,
)
def test_a_right_part_passes(part):
  assert 'optimum' in testing.check(part)


@pytest.mark.slow
def test_push_sum_converges_and_has_messages_that_are_not_counted(capsys):
  directed = topologies.from_arrows(3, [(0, 1), (1, 2), (2, 0), (0, 2)])
  with pytest.raises(AssertionError, match='^bytes: 1 of 5 messages .*\nPass'):
    testing.check(directed)
  assert 'passed   optimum' in capsys.readouterr().out


def test_an_error_of_the_method_keeps_its_traceback():
  def broken(optimizer, *, axis_name):
    return optax.stateless(lambda *_: np.ones(2)[3])

  with pytest.raises(AssertionError, match='^state: raises IndexError') as info:
    testing.check(broken)
  assert isinstance(info.value.__cause__, IndexError)


@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    ({'method': optax.sgd}, r'method must be a function \(optimizer'),
    ({'method': prox_skip, 'skip': 'optimun'}, "skip must be .*'optimun'"),
  ],
)
def test_bad_arguments_raise(arguments, message):
  with pytest.raises(ValueError, match=f'^check: {message}'):
    testing.check(**arguments)
