"""The five methods do not depend on JAX's global settings, wherever dense AdamW runs."""

import contextlib
import enum
import functools
import os
import pathlib
import pickle
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import actors

AXIS = 'workers'
# With the usual epsilon, all entries of the first step would tie.
ADAMW = optax.adamw(0.1, eps=0.01)
_RNG = np.random.default_rng(0)
# The kernel is large enough for top-k, and the bias is pooled.
PARAMS = {
  'kernel': np.float32(_RNG.normal(size=(64, 64)) / 8),
  'bias': np.float32(_RNG.normal(size=64)),
}
BATCH = np.float32(_RNG.normal(size=(8, 64)))
METHODS = {
  'compression': dsgd.compression,
  'error_feedback': dsgd.error_feedback,
  'sign_momentum': dsgd.sign_momentum,
  'quantized_all_reduce': dsgd.quantized_all_reduce,
  'gossip': dsgd.gossip,
  'local_steps': functools.partial(dsgd.local_steps, period=1),
}
# Coming defaults. `jax_scan3` is one too, but gives wrong sums in JAX 0.12.
UPGRADES = ('jax_remat3', 'jax_custom_vjp3', 'jax_custom_jvp3')


def other_values(name):
  """Returns the values that a switch or a choice may have instead of today's."""
  kind, _, options = jax.config.meta[name]
  value = jax.config.values[name]
  if kind is bool:
    return [not value]
  if name == 'jax_default_matmul_precision':
    return [
      'bfloat16',
      'highest',
    ]  # The others name algorithms of accelerators.
  if isinstance(value, enum.Enum):
    return [x.name.lower() for x in type(value) if x != value]
  return [x for x in options.get('enum_values', ()) if x != value]


# Names without the prefix are JAX's internal state. No public function reads the errors that
# the next collect, and the level of logs cannot be restored.
_LEFT_OUT = ('jax_error_checking_behavior', 'jax_logging_level')
SETTINGS = [
  (name, value)
  for name in sorted(jax.config.meta)
  if name.startswith('jax_') and not name.startswith(_LEFT_OUT)
  for value in other_values(name)
]


@contextlib.contextmanager
def configured(settings):
  with contextlib.ExitStack() as stack:
    stack.callback(jax.clear_caches)
    for name, value in settings.items():
      stack.callback(jax.config.update, name, jax.config.values[name])
      jax.config.update(name, value)
    jax.clear_caches()
    yield


def step_of(tx):
  def loss(params, batch):
    outputs = jax.nn.relu(batch @ params['kernel'] + params['bias'][None])
    return jnp.mean((outputs - batch) ** 2)

  def step(params, state, batch):
    updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
    return optax.apply_updates(params, updates), state

  return step


def one_step(tx, wrap=lambda step: step, sharding=None):
  """Returns the first state, and the parameters and the state after a step."""
  params, batch = jax.device_put((PARAMS, BATCH), sharding)
  state = jax.jit(tx.init)(params)
  results = jax.jit(wrap(step_of(tx)))(params, state, batch)
  return jax.block_until_ready((state, results))


def outcome(name):
  workers = dsgd.runtime.on_mesh(dsgd.runtime.make_mesh(workers=4), AXIS)
  tx = workers.wrap_optimizer(METHODS[name](ADAMW, axis_name=AXIS))
  return one_step(tx, workers.wrap_step, workers.replicated)


usual_outcome = functools.cache(outcome)


def assert_usual(name, found):
  def assert_close(path, x, y):
    message = f'{name}: {jax.tree_util.keystr(path)}'
    np.testing.assert_allclose(x, y, 1e-4, 1e-5, False, message, strict=True)

  jax.tree.map_with_path(assert_close, found, usual_outcome(name))


def dense_runs():
  try:
    one_step(ADAMW)
  except Exception:  # Under pytest also a warning
    return False
  return True


def scan_is_right():
  count = jax.jit(lambda: jax.lax.scan(lambda x, _: (x + 1, None), 0, length=2))
  return count()[0] == 2


def assert_no_change(settings):
  with configured(settings):
    if not dense_runs():
      pytest.skip('dense AdamW does not run either')
    if settings.get('jax_scan3') and not scan_is_right():
      for name in METHODS:
        with pytest.raises(ValueError, match=f'{name}: jax_scan3 must be off'):
          outcome(name)
      return
    found = {name: outcome(name) for name in METHODS}
  for name in METHODS:
    assert_usual(name, found[name])


@pytest.mark.slow
@pytest.mark.parametrize(('setting', 'value'), SETTINGS)
def test_a_setting_changes_no_state_and_no_step(setting, value):
  assert_no_change({setting: value})


@pytest.mark.slow
def test_the_settings_that_once_did_change_nothing_together():
  assert_no_change(
    {
      'jax_check_tracer_leaks': True,
      'jax_debug_key_reuse': True,
      'jax_default_prng_impl': 'rbg',
      'jax_disable_jit': True,
      'jax_enable_x64': True,
      'jax_threefry_partitionable': False,
    }
  )


def across_sites():
  """The cut takes a method's program apart in its own way."""
  job = actors.Job(
    method=dsgd.error_feedback(ADAMW, axis_name=AXIS),
    params=PARAMS['bias'],
    loss=lambda x, batch, key: jnp.mean((x[None] - batch) ** 2),
    read=lambda shard, step, examples: BATCH[shard::2],
    workers=2,
    batch_size=4,
  )
  return actors.train_across_sites(job, steps=2, pool=actors.Emulated()).params


def store_outcomes(path):
  found = {name: outcome(name) for name in METHODS}, across_sites()
  pathlib.Path(path).write_bytes(pickle.dumps(jax.device_get(found)))


@pytest.mark.slow
def test_upgrade_flags_that_are_set_before_the_import_change_nothing(tmp_path):
  """They then also apply to the functions that JAX and this library decorate."""
  path = tmp_path / 'outcomes.pickle'
  code = (
    'from tests import conftest; from tests.laws import settings_test; '
    f'settings_test.store_outcomes({str(path)!r})'
  )
  flags = {name.upper(): '1' for name in UPGRADES}
  subprocess.run(
    [sys.executable, '-c', code], env=os.environ | flags, check=True
  )
  outcomes, of_sites = pickle.loads(path.read_bytes())
  for name, found in outcomes.items():
    assert_usual(name, found)
  np.testing.assert_allclose(of_sites, across_sites(), 1e-5)
