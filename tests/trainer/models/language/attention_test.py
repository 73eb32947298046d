"""Fused attention: splash in Pallas's interpreter, and cuDNN as far as its lowering."""

import functools
import importlib.util
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax._src.cudnn import fused_attention_stablehlo as cudnn

from jax_dsgd import runtime
from jax_dsgd._internal import devices
from jax_dsgd.trainer.aot import pods
from jax_dsgd.trainer.models.language import attention

KINDS = ('emulate', 'mesh', 'fsdp')


def workers_of(kind, devices=None):
  if kind == 'emulate':
    return runtime.emulate(2)
  inner = {'model': 2} if kind == 'fsdp' else {}
  mesh = runtime.make_mesh(devices=devices, workers=2, **inner)
  make = functools.partial(runtime.emulate, 2, mesh=mesh)
  return (
    make() if kind == 'emulate_on_mesh' else runtime.on_mesh(mesh, 'workers')
  )


def shapes(batch=2, length=128, width=64, dtype='bfloat16'):
  return [
    jax.ShapeDtypeStruct((2, batch, length, heads, width), dtype)
    for heads in (4, 2, 2)
  ]


def gradient_of(attend):
  return jax.grad(lambda *x: jnp.sum(attend(*x) ** 2), (0, 1, 2))


def trace(workers, **sizes):
  step = workers.spmd(gradient_of(attention.fused))
  return step.trace(*workers.place(shapes(**sizes)))


@pytest.fixture
def tpu(monkeypatch):
  monkeypatch.setattr(devices, 'platform', lambda mesh=None: 'tpu')
  interpreted = functools.partial(attention._splash, interpret=True)
  monkeypatch.setattr(attention, '_splash', interpreted)


@pytest.fixture
def gpu(monkeypatch):
  device = types.SimpleNamespace(compute_capability='8.0')
  monkeypatch.setattr(devices, 'platform', lambda mesh=None: 'gpu')
  monkeypatch.setattr(jax, 'local_devices', lambda: [device])
  monkeypatch.setattr(cudnn, 'check_cudnn_version', lambda: 91000)
  return device


@pytest.mark.slow
@pytest.mark.parametrize('kind', KINDS)
def test_splash_gives_each_worker_its_own_gradient(kind, tpu):
  rng = np.random.default_rng(0)
  arguments = [rng.normal(size=x.shape) for x in shapes(length=384)]
  step = workers_of(kind).spmd(gradient_of(attention.fused))
  assert 'pallas_call' in str(step.trace(*arguments).jaxpr)
  expected = jax.jit(jax.vmap(gradient_of(attention.plain)))(*arguments)
  for x, y in zip(step(*arguments), expected, strict=True):
    np.testing.assert_allclose(x, y, atol=2e-4)


@pytest.mark.parametrize(
  'sizes', [{'length': 100}, {'width': 20}, {'batch': 3}]
)
def test_other_shapes_fall_back_on_a_tpu(sizes, tpu):
  assert 'pallas_call' not in str(trace(workers_of('fsdp'), **sizes).jaxpr)


@pytest.mark.parametrize('kind', KINDS)
def test_cudnn_is_lowered_without_a_sum_over_workers(kind, gpu):
  traced = trace(workers_of(kind))
  assert 'dot_product_attention_bwd' in str(traced.jaxpr)
  text = traced.lower(lowering_platforms=('cuda',)).as_text()
  assert 'all_reduce' not in text


@pytest.mark.parametrize(
  ('capability', 'sizes'),
  [('7.5', {}), ('8.0', {'width': 20}), ('8.0', {'dtype': 'float32'})],
)
def test_what_cudnn_lacks_falls_back(capability, sizes, gpu):
  gpu.compute_capability = capability
  program = trace(workers_of('emulate'), **sizes).jaxpr
  assert 'dot_product_attention_fwd' not in str(program)


@pytest.mark.aot
@pytest.mark.slow
@pytest.mark.skipif(
  importlib.util.find_spec('libtpu') is None, reason='libtpu is missing'
)
@pytest.mark.parametrize('kind', ['mesh', 'fsdp', 'emulate_on_mesh'])
def test_attention_compiles_for_tpus(kind):
  workers = workers_of(kind, pods.devices('v5e:2x2', 1))
  text = trace(workers).lower().compile().as_text()
  assert ('tpu_custom_call' in text) == (kind != 'emulate_on_mesh')
  assert 'all-reduce' not in text
