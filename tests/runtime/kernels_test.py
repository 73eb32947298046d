"""Kernels and layouts inside a worker, against the unwrapped step."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental import custom_partitioning, pallas
from jax.experimental.pallas.ops.tpu import splash_attention as splash

from jax_dsgd import runtime, transforms
from jax_dsgd.runtime._global_jit import kernels
from tests.laws.methods_test import METHODS
from tests.runtime.wrapped_step_test import AXIS, SGD, assert_close, step_of

P = jax.P
BOTH = (AXIS, 'fsdp')
RNG = np.random.default_rng(0)
PARAMS = {'kernel': np.float32(RNG.normal(0, 0.5, (4, 4)))}
BATCH = np.float32(RNG.normal(size=(4, 3, 4)))  # one example per device


def attention(x, kernel):
  return jax.nn.softmax(x @ kernel @ x.mT) @ x


def gathers(x, kernel):
  return attention(x, jax.lax.all_gather(kernel, 'fsdp', tiled=True))


def in_pallas(x, kernel):
  def sine(x, out):
    out[...] = jnp.sin(x[...])

  @jax.custom_vjp
  def call(x):
    like = jax.ShapeDtypeStruct(x.shape, x.dtype)
    return pallas.pallas_call(sine, like, interpret=True)(x)

  call.defvjp(lambda x: (call(x), x), lambda x, y: (y * call(x + np.pi / 2),))
  return call(x @ kernel)


def scanned(layer):
  def run(x, kernel):
    return jax.lax.scan(lambda x, _: (layer(x, kernel), None), x, length=2)[0]

  return run


AROUND = {
  'plain': lambda layer: layer,
  'scan': scanned,
  'remat': lambda layer: scanned(jax.checkpoint(jax.jit(layer))),
}


def both_steps(mesh, loss, **specs):
  """Returns the wrapped step and the unwrapped one, each with its state."""
  workers = runtime.on_mesh(mesh, AXIS)
  method = optax.chain(transforms.mean_over(AXIS), SGD)
  tx = workers.wrap_optimizer(method, **specs)
  return (
    (jax.jit(workers.wrap_step(step_of(tx, loss, loss))), tx.init),
    (jax.jit(step_of(SGD, loss, loss)), SGD.init),
  )


def assert_same_step(mesh, layer, batch=BATCH, params=PARAMS):
  def loss(params, batch):
    return jnp.sin(layer(batch, params['kernel'])).mean()

  wrapped, unwrapped = (
    jax.block_until_ready(step(params, init(params), batch))[::2]
    for step, init in both_steps(mesh, loss)
  )
  assert np.abs(unwrapped[0]['kernel'] - PARAMS['kernel']).max() > 1e-3
  assert_close(wrapped, unwrapped)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('body', 'specs', 'options', 'around'),
  [
    (attention, (P(BOTH), P()), {'check_vma': False}, 'scan'),
    (attention, (P(BOTH), P()), {}, 'plain'),
    (attention, (P('fsdp'), P()), {'check_vma': False}, 'plain'),
    (attention, (P('fsdp'), P()), {'check_vma': False, 'axis_names': {'fsdp'}}, 'remat'),
    (attention, (P(AXIS), P()), {'axis_names': {AXIS}}, 'scan'),
    (attention, (P(AXIS), P()), {'check_vma': False}, 'plain'),
    (gathers, (P(BOTH), P('fsdp')), {'check_vma': False}, 'remat'),
    (gathers, (P(BOTH), P('fsdp')), {}, 'scan'),
    (in_pallas, (P(BOTH), P()), {'check_vma': False}, 'remat'),
  ],
)  # fmt: skip
def test_a_shard_map_keeps_the_gradient(body, specs, options, around):
  mesh = runtime.make_mesh(workers=2, fsdp=2)
  layer = jax.shard_map(
    body, mesh=mesh, in_specs=specs, out_specs=specs[0], **options
  )
  assert_same_step(mesh, AROUND[around](layer))


@pytest.mark.slow
@pytest.mark.parametrize('name', ['gossip', 'local_steps'])
def test_a_shard_map_sees_the_model_of_its_own_worker(name):
  mesh = runtime.make_mesh(workers=2, fsdp=2)
  workers = runtime.on_mesh(mesh, AXIS)
  tx = workers.wrap_optimizer(METHODS[name](SGD))

  def run(layer):
    def loss(params, batch):
      return jnp.sin(layer(batch, params['kernel'])).mean()

    step = jax.jit(workers.wrap_step(step_of(tx, loss)))
    params, state = PARAMS, tx.init(PARAMS)
    for _ in range(3):
      params, state, _ = jax.block_until_ready(step(params, state, BATCH))
    assert np.ptp(state.offsets['kernel'], axis=0).max() > 1e-3
    return params, state.offsets

  layer = jax.shard_map(
    attention,
    mesh=mesh,
    in_specs=(P(BOTH), P()),
    out_specs=P(BOTH),
    check_vma=False,
  )
  assert_close(run(layer), run(attention))


@pytest.mark.slow
@pytest.mark.parametrize('check_vma', [False, True])
@pytest.mark.parametrize('sizes', [{AXIS: 4}, {AXIS: 4, 'fsdp': 1}])
def test_it_does_so_on_workers_of_one_device(sizes, check_vma):
  mesh = runtime.make_mesh(**sizes)
  spec = P(tuple(sizes))
  with jax.set_mesh(mesh):
    layer = jax.shard_map(
      attention, in_specs=(spec, P()), out_specs=spec, check_vma=check_vma
    )
    assert_same_step(mesh, layer)


@pytest.mark.slow
@pytest.mark.parametrize('check_vma', [False, True])
def test_it_does_so_on_explicit_axes(check_vma):
  explicit = (jax.sharding.AxisType.Explicit,) * 2
  with jax.set_mesh(mesh := jax.make_mesh((2, 2), BOTH, explicit)):
    mapped = jax.shard_map(attention, out_specs=P(BOTH), check_vma=check_vma)
    batch = jax.device_put(np.concatenate([BATCH, -BATCH[::-1] / 2]), P(BOTH))
    assert_same_step(mesh, lambda x, kernel: x + mapped(x, kernel), batch)


@pytest.mark.slow
def test_a_function_with_its_own_partitioning_keeps_the_gradient():
  sine = custom_partitioning.custom_partitioning(lambda x: jnp.sin(x))
  sine.def_partition(
    lambda mesh, args, result: (
      mesh,
      jnp.sin,
      result.sharding,
      (result.sharding,),
    ),
    sharding_rule='... -> ...',
  )
  mesh = runtime.make_mesh(workers=2, fsdp=2)
  batch = jax.device_put(BATCH, jax.NamedSharding(mesh, P(BOTH)))
  assert_same_step(mesh, lambda x, kernel: sine(x) @ kernel, batch)


@pytest.mark.slow
def test_a_result_per_device_is_that_of_the_unwrapped_step():
  mesh = runtime.make_mesh(workers=2, fsdp=2)
  means = jax.shard_map(
    lambda x: x.mean(keepdims=True),
    mesh=mesh,
    in_specs=P(BOTH),
    out_specs=P(BOTH),
  )
  assert_same_step(mesh, lambda x, kernel: means(x @ kernel))


@pytest.mark.slow
@pytest.mark.parametrize('check_vma', [False, True])
def test_all_examples_draw_their_own_numbers_inside_a_shard_map(check_vma):
  mesh = runtime.make_mesh(workers=2, fsdp=2)

  def draw(x):
    key = jax.random.fold_in(jax.random.key(0), jax.lax.axis_index('fsdp'))
    return x + jax.random.uniform(key, x.shape)

  noisy = jax.shard_map(
    draw, mesh=mesh, in_specs=P(BOTH), out_specs=P(BOTH), check_vma=check_vma
  )
  workers = runtime.on_mesh(mesh, AXIS)
  tx = workers.wrap_optimizer(transforms.mean_over(AXIS))
  step = step_of(
    tx, lambda p, x: (x @ p['kernel']).mean(), lambda p, x: noisy(0 * x)
  )
  *_, drawn = jax.jit(workers.wrap_step(step))(PARAMS, tx.init(PARAMS), BATCH)
  assert len(np.unique(drawn)) == BATCH.size


def splash_on(mesh, interpret):
  mask = splash.MultiHeadMask([splash.CausalMask((128, 128))])
  attend = splash.make_splash_mha_single_device(
    mask, block_sizes=splash.BlockSizes.get_default(), interpret=interpret
  )

  @functools.partial(
    jax.shard_map,
    mesh=mesh,
    in_specs=(P(), P(BOTH)),
    out_specs=P(BOTH),
    check_vma=False,
  )
  def mapped(attend, x):
    return jax.vmap(attend)(x, x, x)

  def layer(x, kernel):
    return mapped(attend, jnp.tile(x @ kernel, 32)[:, None] / 4)

  return layer


@pytest.mark.slow
def test_splash_keeps_the_gradient_and_lowers_for_tpus():
  mesh = runtime.make_mesh(workers=2, fsdp=2)
  batch = np.float32(RNG.normal(1, 1, (4, 128, 4)))
  assert_same_step(mesh, splash_on(mesh, interpret=True), batch)

  layer = splash_on(mesh, interpret=False)
  (step, init), _ = both_steps(mesh, lambda p, x: layer(x, p['kernel']).mean())
  traced = step.trace(PARAMS, init(PARAMS), batch)
  assert (
    'tpu_custom_call' in traced.lower(lowering_platforms=('tpu',)).as_text()
  )


@pytest.mark.slow
def test_the_devices_of_a_worker_share_the_examples_of_a_kernel():
  workers = runtime.on_mesh(runtime.make_mesh(workers=2, fsdp=2, model=2), AXIS)
  seen = []

  def kernel(x, bias, unused):
    seen.append(len(x))
    return [x * bias, x.sum(0, keepdims=True), unused]

  def split(*args):
    return kernels.on_each_device(kernel, args, kernel(*args))

  def run(function, count):
    x = np.float32(np.arange(6 * count)).reshape(2, count, 3)
    args = x, x[:, :1], x[:, :0, 0]
    return jax.jit(lambda: workers.run(function, args, check_vma=False))()

  assert_close(run(split, 8), run(kernel, 8))
  with pytest.warns(UserWarning, match='4 devices cannot share its 6 examples'):
    assert_close(run(split, 6), run(kernel, 6))
  assert seen == [8, 2, 8, 6, 3, 6]


@pytest.mark.slow
@pytest.mark.parametrize('explicit', [(), (AXIS,), BOTH], ids=str)
def test_a_worker_computes_and_sends_inside_what_the_unwrapped_step_does(
  explicit,
):
  types = jax.sharding.AxisType
  mesh = jax.make_mesh(
    (2, 4),
    BOTH,
    tuple(types.Explicit if x in explicit else types.Auto for x in BOTH),
  )
  by_rows = jax.NamedSharding(mesh, P('fsdp'))

  def loss(params, x):
    for kernel in params:
      if explicit == BOTH:
        kernel = jax.sharding.reshard(kernel, P())
      x = attention(x, kernel)
    return jnp.mean(x**2)

  def cost(step, init):
    lowered = step.lower(params, init(params), batch)
    inside = runtime.Audit.of(lowered, AXIS).inside.step
    return np.array([lowered.compile().cost_analysis()['flops'], inside])

  with jax.set_mesh(mesh):
    params = jax.device_put([np.zeros((64, 64), 'float32')] * 2, by_rows)
    batch = jax.device_put(np.zeros((16, 64, 64), 'float32'), P(BOTH))
    wrapped, unwrapped = (
      cost(*x) for x in both_steps(mesh, loss, specs=by_rows)
    )
  assert unwrapped.all() and (wrapped <= 1.1 * unwrapped).all()
