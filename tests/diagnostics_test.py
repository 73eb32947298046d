"""`diagnostics` gives the numbers of the whole state on every runtime, and only true warnings."""

import functools
import json
import os
import pathlib
import socket
import subprocess
import sys
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jax_dsgd as dsgd
from jax_dsgd._internal import diagnostics, state_metrics

slow = pytest.mark.slow
FIVE = (
  'compression',
  'error_feedback',
  'sign_momentum',
  'gossip',
  'local_steps',
)
W = 4
EMULATED = dsgd.runtime.emulate(W)
# The sample has all 512 entries.
START, *TARGETS = np.float32(
  np.random.default_rng(0).normal(size=(1 + W, 16, 32))
)
SKEWED = 10 * np.stack(TARGETS)
IID = 0 * SKEWED
ODD = SKEWED * (np.arange(W) == 2)[:, None, None]
ADAM = optax.adam(0.01)


@pytest.fixture(autouse=True)
def _no_earlier_run():
  diagnostics._monitors.clear()


def method(name, optimizer=ADAM, **options):
  return getattr(dsgd, name)(optimizer, axis_name='workers', **options)


def step_of(tx):
  def step(params, state, batch):
    grads = jax.grad(lambda x: jnp.mean((x[None] - batch) ** 2) * x.size / 2)(
      params
    )
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  return step


def watcher(tx):
  """Returns a function that trains, and gives the warnings, the metrics and the last rows."""
  step = jax.jit(EMULATED.spmd(step_of(tx)))

  def watch(targets, steps=300, start=START):
    rng, lines = np.random.default_rng(0), []
    params = EMULATED.replicate(start)
    state = EMULATED.init(tx, params)
    with warnings.catch_warnings(record=True) as caught:
      warnings.simplefilter('always')
      for i in range(1, steps + 1):
        batch = targets + rng.normal(size=targets.shape)
        params, state = step(params, state, batch[:, None])
        if i % 12 == 0:
          lines.append(dsgd.diagnostics(state, params))
    return [str(x.message) for x in caught], lines, (params, state)

  return watch


@pytest.mark.sampled
@pytest.mark.parametrize('name', FIVE)
def test_each_cause_is_named_once_per_run_and_iid_data_never(name):
  watch = watcher(method(name))
  said, lines, (params, state) = watch(IID)
  assert not said
  assert all(x.keys() == lines[0].keys() for x in lines)
  line = lines[-1]
  assert {type(x) for x in line.values()} == {float}
  assert line['bytes_on_link'] == dsgd.ledger.bytes_on_link(state).mean()
  distance = dsgd.runtime.consensus_distance(params) / START.size**0.5
  assert line['model_distance'] == pytest.approx(float(distance), 1e-3, 1e-7)
  if name not in ('gossip', 'sign_momentum'):
    residual = optax.tree.get(state, 'residual')
    assert line['residual'] == pytest.approx(
      float(np.mean(residual**2)) ** 0.5, 1e-4
    )
  if name not in ('local_steps', 'sign_momentum'):
    assert W ** (1 / 3) < line['gain'] <= W ** (1 / 2) + 1e-6

  for _ in range(2):
    said, _, _ = watch(SKEWED)
    # The other methods correct such data.
    assert len(said) == (name == 'sign_momentum')
    assert all('non-IID' in x and 'error_feedback' in x for x in said)
  (text,), _, _ = watch(ODD)
  assert 'worker 2' in text
  (text,), _, _ = watch(np.where(ODD > 20, np.nan, 0))
  assert 'not finite' in text


@slow
def test_the_worker_that_drags_the_others_along_is_the_one_named():
  watch = watcher(method('error_feedback', optax.sgd(1e-4)))
  (text,), lines, _ = watch(3 * ODD)
  assert 'worker 2' in text and lines[-1]['client_drift_worker'] != 2
  assert lines[-1]['gain'] == 1


@slow
def test_corrected_data_cause_no_warning_in_a_long_run():
  assert not watcher(method('error_feedback'))(SKEWED / 5, 900)[0]


@slow
def test_a_learning_rate_that_falls_to_zero_does_not_inflate_the_drift():
  rate = optax.piecewise_constant_schedule(0.01, {185: 1e-5})
  said, lines, _ = watcher(method('error_feedback', optax.adam(rate)))(IID)
  assert not said
  assert max(abs(x['client_drift_max']) for x in lines) < 0.2


@slow
def test_a_learning_rate_outside_the_method_lets_the_models_move_apart():
  gossip = method('gossip', optax.adam(1.0), non_iid=False)
  tx = optax.chain(gossip, optax.scale(0.003))
  said, _, _ = watcher(tx)(SKEWED, start=START / 5)
  assert sum('moving apart' in x for x in said) == 1
  # Around weights of zero, noise alone is a large share of them.
  assert not watcher(method('gossip'))(IID, start=0 * START)[0]


@pytest.mark.parametrize(
  ('drifts', 'has_dual', 'warns'),
  [
    ((0, 0.5), False, True),
    ((0.1, 0.5, 0.6, 0.7, 0.8), False, True),
    ((0.1, 0.5, 0.6, 0.6, 0.2, 0.7), False, False),
    ((0.9, 0.8, 0.7, 0.6, 0.5), True, False),
    ((0.9, 0.8, 0.7, 0.6, 0.5, 0.4), True, True),
  ],
)
def test_only_a_drift_that_stays_high_warns(drifts, has_dual, warns, recwarn):
  monitor = diagnostics.Monitor()
  for x in drifts:
    monitor.observe_skew(x, x, is_vote=not has_dual)
  assert len(recwarn) == warns


def wrapped_state(name, workers):
  tx = workers.wrap_optimizer(method(name))
  step, rows = jax.jit(workers.wrap_step(step_of(tx))), (START, tx.init(START))
  for _ in range(197):
    rows = jax.block_until_ready(step(*rows, ODD))
  return rows[1]


def pmapped_rows(name):
  tx = method(name)
  batch = np.split(ODD[:, None], jax.process_count())[jax.process_index()]
  params = np.stack([START] * len(batch))
  step, state = jax.pmap(step_of(tx), 'workers'), jax.pmap(tx.init)(params)
  for _ in range(197):
    params, state = jax.block_until_ready(step(params, state, batch))
  return state, params


def on_mesh(**axes):
  return dsgd.runtime.on_mesh(
    dsgd.runtime.make_mesh(workers=W, **axes), 'workers'
  )


def of_odd_run(*args):
  diagnostics._monitors.clear()
  with pytest.warns(UserWarning, match='worker 2'):
    line = dsgd.diagnostics(*args)
  return {name: x for name, x in line.items() if 'bytes' not in name}


@functools.cache
def expected(name):
  return pytest.approx(of_odd_run(*pmapped_rows(name)), rel=0.15, abs=1e-7)


@slow
@pytest.mark.parametrize(
  ('name', 'is_explicit'), [('gossip', False), ('local_steps', True)]
)
def test_wrapped_shards_give_the_numbers_of_pmap_without_a_collective(
  name, is_explicit, monkeypatch
):
  workers = on_mesh(model=2)
  if is_explicit:
    workers = dsgd.runtime.on_mesh(
      jax.make_mesh((W, 2), ('workers', 'model')), 'workers'
    )
  reduced, found = state_metrics._reduced, []

  def spy(*args):
    found.append(
      dsgd.ledger.collectives(reduced.lower(*args).compile().as_text())
    )
    return reduced(*args)

  reference = expected(name)
  monkeypatch.setattr(state_metrics, '_reduced', spy)
  with jax.set_mesh(workers.mesh):
    state = wrapped_state(name, workers)
  assert of_odd_run({'opt_state': state}) == reference
  assert found == [[]]


PROCESS = """
import json, sys, jax_dsgd
jax_dsgd.processes.start(sys.argv[1], 2, int(sys.argv[2]))
from tests.diagnostics_test import *
states = [wrapped_state('gossip', on_mesh())], pmapped_rows('gossip')
print(json.dumps([of_odd_run(*x) for x in states]))
"""


@slow
def test_each_of_two_processes_sees_all_workers():
  with socket.create_server(('127.0.0.1', 0)) as free:
    address = f'localhost:{free.getsockname()[1]}'
  both = [
    subprocess.Popen(
      [sys.executable, '-c', PROCESS, address, i],
      env=os.environ | {'JAX_NUM_CPU_DEVICES': '2'},
      cwd=pathlib.Path(__file__).parents[1],
      stdout=subprocess.PIPE,
    )
    for i in '01'
  ]
  try:
    printed = [x.communicate(timeout=300)[0].splitlines()[-1] for x in both]
  finally:
    for x in both:
      x.kill()
  assert printed[0] == printed[1]
  assert json.loads(printed[0]) == [expected('gossip')] * 2


def test_an_nnx_optimizer_is_read_and_an_infinite_best_loss_is_no_fault():
  plateau = optax.chain(ADAM, optax.contrib.reduce_on_plateau())
  tx = EMULATED.wrap_optimizer(method('error_feedback', plateau))
  optimizer = nnx.Optimizer(
    nnx.Linear(2, 2, rngs=nnx.Rngs(0)), tx, wrt=nnx.Param
  )
  assert dsgd.diagnostics(optimizer)['gain'] == 1
  with pytest.raises(ValueError, match='with its types'):
    dsgd.diagnostics(nnx.state(optimizer))


def test_other_transforms_give_their_bytes_and_bad_input_one_line():
  rows = EMULATED.replicate(START)
  state = EMULATED.init(dsgd.transforms.mean_over('workers'), rows)
  assert dsgd.diagnostics(state) == {'bytes_sent': 0, 'bytes_on_link': 0}
  state = EMULATED.init(method('gossip'), rows)
  for call, text in [
    (lambda: dsgd.diagnostics(ADAM.init(START)), "a method's state"),
    (lambda: dsgd.diagnostics(jax.tree.leaves(state)), 'unflatten'),
    (lambda: jax.jit(dsgd.diagnostics)(state), 'outside of jit'),
    (lambda: dsgd.diagnostics(state, START), 'each of 4 workers'),
  ]:
    with pytest.raises(ValueError, match=text):
      call()


def test_a_mean_of_gradients_needs_no_warning_of_skewed_data():
  watch = watcher(method('quantized_all_reduce'))
  said, lines, _ = watch(SKEWED)
  assert not said and lines[-1]['client_drift'] > 0.5
  assert lines[-1]['residual'] > 0 == lines[-1]['model_distance']
  (text,), _, _ = watch(np.where(ODD > 20, np.nan, 0), 12)
  assert 'not finite' in text


@slow
def test_a_delayed_run_that_diverges_is_told_of_its_lower_limit():
  for delay, count in enumerate([0, 1]):  # Dense SGD is stable up to 2.
    exact = dsgd.compressors.identity()
    said, _, _ = watcher(
      method('error_feedback', optax.sgd(1.8), delay=delay, compressor=exact)
    )(IID)
    assert (
      sum('not finite' in x and 'delay=1 halves' in x for x in said) == count
    )
