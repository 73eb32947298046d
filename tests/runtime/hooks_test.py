"""Only a step with a `shard_map` needs JAX's private names, and only while it is traced."""

import concurrent.futures
import importlib
import sys
import types

import jax
import jax.numpy as jnp
import pytest

from jax_dsgd import runtime
from jax_dsgd.runtime._global_jit import hooks
from tests.runtime import kernels_test
from tests.runtime.kernels_test import BATCH, BOTH, PARAMS, attention

CORE, SHARD_MAP = (
  importlib.import_module(f'jax._src.{x}') for x in ('core', 'shard_map')
)
NAMES = {
  'add_spmd_axis_names': CORE,
  'shard_map_p': SHARD_MAP,
  '_check_specs_vs_args': SHARD_MAP,
  '_spec_to_vma': SHARD_MAP,
}
PARAMETERS = ('newly_manual_axes', 'subfuns', 'in_specs', 'mesh')


def mesh():
  return runtime.make_mesh(workers=2, fsdp=2)


def mapped(body=attention):
  specs = jax.P(BOTH), jax.P()
  return jax.shard_map(body, mesh=mesh(), in_specs=specs, out_specs=specs[0])


def trace(layer):
  def loss(params, batch):
    return layer(batch, params['kernel']).mean()

  (step, init), _ = kernels_test.both_steps(mesh(), loss)
  return step.trace(PARAMS, jax.eval_shape(init, PARAMS), BATCH)


def hooked():
  return (
    vars(SHARD_MAP.shard_map_p).get('bind'),
    SHARD_MAP._check_specs_vs_args,
    SHARD_MAP._spec_to_vma,
  )


@pytest.fixture
def remove(monkeypatch):
  """`remove(name)` acts as a later JAX, which works but has another name for a hook."""

  def stand_in(module):
    copy = types.ModuleType(module.__name__)
    vars(copy).update(vars(module))
    monkeypatch.setitem(sys.modules, module.__name__, copy)
    return copy

  def remove(name):
    if name in NAMES:
      delattr(stand_in(NAMES[name]), name)
      return

    def renamed(old, new, bind):
      def call(*args, **params):
        params[new] = params.pop(old)
        return bind(*args, **params)

      return call

    # JAX's call passes through the hook with the other name.
    primitive = SHARD_MAP.shard_map_p
    seen = types.SimpleNamespace(bind=renamed('other', name, primitive.bind))
    stand_in(SHARD_MAP).shard_map_p = seen
    call = renamed(name, 'other', lambda *x, **y: seen.bind(*x, **y))
    monkeypatch.setitem(vars(primitive), 'bind', call)

  return remove


@pytest.mark.sampled
@pytest.mark.parametrize('name', [*NAMES, *PARAMETERS])
def test_without_a_hook_only_a_step_with_a_shard_map_gets_one_line(
  remove, name
):
  remove(name)
  with pytest.raises(RuntimeError) as caught:
    trace(mapped())
  (line,) = str(caught.value).splitlines()
  assert 'needs JAX 0.10.2 to 0.12.2' in line and name in line
  assert mapped()(BATCH, PARAMS['kernel']).shape == BATCH.shape
  kernels_test.assert_same_step(mesh(), attention)


def test_without_a_hook_an_error_of_the_step_stays_its_own(remove):
  remove('shard_map_p')
  with pytest.raises(ZeroDivisionError):
    trace(lambda x, kernel: 1 / 0)


def test_a_step_without_a_shard_map_replaces_nothing():
  before, seen = hooked(), set()

  def layer(x, kernel):
    seen.add(hooked())
    return attention(x, kernel)

  trace(layer)
  assert seen == {before}


def test_the_hooks_are_gone_after_a_trace_also_if_it_fails():
  before = hooked()
  trace(mapped())
  with pytest.raises(ZeroDivisionError):
    trace(mapped(lambda x, kernel: 1 / 0))
  assert hooked() == before


def test_another_thread_passes_through_a_hook_that_reads_nothing(remove):
  remove('newly_manual_axes')
  total = mapped(lambda x, kernel: jax.lax.psum(x, 'workers'))
  with hooks.without_axes(['workers'], 1):
    with concurrent.futures.ThreadPoolExecutor() as pool:
      found = pool.submit(total, jnp.ones(4), 0.0).result()
  assert found.tolist() == [2, 2, 2, 2]
