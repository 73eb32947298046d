"""Laws on the realistic model: stacking, zeros, scale and precision do not matter."""

from __future__ import annotations

import contextlib
import functools
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  compressors,
  memories,
  parallel,
  runtime,
  servers,
  transforms,
)
from tests.laws import realistic
from tests.laws.algorithms_test import AXIS, ROWS, WORKERS, W

RATE = 2.0**-4
STEPS = 12
SMALL = 2.0**-13  # about 1e-4, and it changes no rounding


def method(name, *arguments, **options):
  make = getattr(algorithms, name)
  return functools.partial(make, *arguments, axis_name=AXIS, **options)


def robust(rule):
  return lambda: optax.chain(
    transforms.robust_mean(rule, axis_name=AXIS), optax.sgd(RATE)
  )


# Those that are defined by matrices or layers. Other compressors work per leaf.
BY_LAYER = {
  'muloco': method('muloco', RATE, 4, hidden='layers/*'),
  'dion': method('dion', RATE),
  'dion2': method('dion2', RATE),
  'distributed_muon': method('distributed_muon', RATE),
  'power_sgd': method('power_sgd', RATE, 2),
  'demo': method('demo', RATE),
  'sparse_loco': method('sparse_loco', optax.sgd(RATE), 4),
  'large_batch_sgd': method('large_batch_sgd', RATE),
}
METHODS = {
  **{
    name: functools.partial(row.make, RATE, axis_name=AXIS)
    for name, row in ROWS.items()
    # Learned steps are no function of gradients alone; the dual needs convexity.
    if name not in ('lopt_a', 'lagg_a', 'lazy_dual_ascent')
  },
  **BY_LAYER,
  'fed_opt': method('fed_opt', RATE, period=4, outer=optax.sgd(0.7, 0.5)),
  'bvr_l_sgd': method('bvr_l_sgd', RATE, period=4, stage=1),
  # Their variance needs a warm-up of about 1 / (1 - b2) steps.
  'one_bit_adam': method(
    'one_bit_adam', RATE, b2=0.9, refresh=lambda step: step < 9
  ),
  'quantized_adam': method(
    'quantized_adam', RATE, b2=0.9, refresh=lambda step: step < 9
  ),
  'geometric_median': robust(transforms.geometric_median()),
  'coordinate_median': robust(transforms.coordinate_median()),
  'norm_clipping': robust(transforms.norm_clipping()),
}


def trainer(tx):
  """Returns `(params, gradients [steps, W, ...]) -> ` how far the mean model has moved."""
  tx = optax.with_extra_args_support(tx)

  def step(x, state, gradients):
    gradients, grad_fn = transforms.gradients_of(lambda _, g=gradients: g, x)
    updates, state = tx.update(gradients, state, x, grad_fn=grad_fn)
    return optax.apply_updates(x, updates), state

  @jax.jit
  def train(params, gradients):
    rows = jax.tree.map(lambda x: jnp.broadcast_to(x, (W, *x.shape)), params)
    (rows, _), _ = jax.lax.scan(
      lambda carry, g: (WORKERS.spmd(step)(*carry, g), None),
      (rows, WORKERS.spmd(tx.init)(rows)),
      gradients,
    )
    return jax.tree.map(
      lambda x, start: (x - start[None]).mean(0), rows, params
    )

  return lambda *arguments: jax.device_get(train(*arguments))


@functools.cache
def shared_trainer(name):
  return trainer(METHODS[name]())


def gradients(steps=STEPS):
  """[steps, W, ...]. In the first step the head is zero, and the layers get no gradient."""
  by_step = [realistic.gradients(W, t, zero_head=t == 0) for t in range(steps)]
  return jax.tree.map(lambda *x: np.stack(x), *by_step)


def excerpt(tree):
  """A table and a stack. Compilation time grows with the number of leaves."""
  return {
    'embedding': tree['embedding'],
    'layers': {'mlp': tree['layers']['mlp']},
  }


def error(tree, expected):
  """The largest relative error of a leaf."""
  errors = jax.tree.map(
    lambda x, y: np.linalg.norm(x - y) / (np.linalg.norm(y) + 1e-30),
    tree,
    expected,
  )
  return np.max(jax.tree.leaves(errors))


# Stacking


def same_draws(key, shape, dtype):
  """Gives all matrices of a shape the same first Q."""
  draws = np.random.default_rng(0).normal(size=shape[-2:])
  return jnp.broadcast_to(draws.astype(dtype), shape)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', BY_LAYER)
def test_a_scanned_layer_with_heads_moves_as_plain_matrices_do(name):
  def layer(tree):
    return {'layers': realistic.unstack(tree)['layers'][1:2]}

  params = {'layers': realistic.init()['layers']}
  grads = {'layers': gradients(4)['layers']}
  tx = plain = BY_LAYER[name]()
  if name == 'distributed_muon':
    plain = optax.chain(
      transforms.mean_over(AXIS),
      optax.partition(
        {1: optax.adam(RATE), 2: optax.contrib.muon(RATE)},
        lambda tree: jax.tree.map(jnp.ndim, tree),
      ),
    )
  with mock.patch('jax.random.normal', same_draws):
    moved = trainer(tx)(params, grads)
    expected = trainer(plain)(layer(params), jax.vmap(jax.vmap(layer))(grads))
  assert all(x.any() for x in jax.tree.leaves(expected))
  assert error(layer(moved), expected) < 1e-3


# Zeros

# One bit has no zero, and a cosine spreads over its tile.
NO_EXACT_ZERO = ('ef_sign_sgd', 'geo_mesh', 'cd_adam', 'demo')


@pytest.mark.sampled
@pytest.mark.pairs('shared_trainer')
@pytest.mark.parametrize('name', METHODS)
def test_what_has_no_gradient_stays_and_the_rest_trains(name):
  grads = excerpt(gradients())
  grads['embedding'][0] = 0  # as after a batch of only padding
  moved = shared_trainer(name)(excerpt(realistic.init()), grads)
  unused, used = np.split(np.abs(moved['embedding']), [realistic.UNUSED])
  assert all(np.abs(x).max() < 100 for x in jax.tree.leaves(moved))
  assert used.mean() > 1e-4
  assert np.abs(moved['layers']['mlp']).mean() > 1e-4
  if name in NO_EXACT_ZERO:
    assert unused.mean() < 2 * used.mean()
  else:
    assert unused.max() < 1e-5 + RATE * (name == 'signum')

  grads['layers']['mlp'][:] = 0  # frozen
  moved = shared_trainer(name)(excerpt(realistic.init()), grads)
  assert np.abs(moved['layers']['mlp']).max() < 1e-5


def test_sparse_loco_moves_only_the_row_that_has_a_gradient():
  grads = np.zeros((4, W, 128, 64), np.float32)
  grads[:, :, 0] = np.random.default_rng(0).normal(size=64)
  moved = shared_trainer('sparse_loco')(np.zeros((128, 64), np.float32), grads)
  assert np.flatnonzero(moved.any(1)).tolist() == [0]


# Scale


@pytest.mark.sampled
@pytest.mark.pairs('shared_trainer')
@pytest.mark.parametrize('name', METHODS)
def test_steps_shrink_with_the_problem_or_keep_their_size(name):
  def of_norm_1(x):
    return x / max(np.linalg.norm(x[-1].mean(0)), 1e-9)

  def shrink(tree):
    return jax.tree.map(lambda x: SMALL * x, tree)

  params = excerpt(realistic.init())
  grads = jax.tree.map(of_norm_1, excerpt(gradients()))
  if name.endswith(('median', 'clipping')):
    grads['embedding'][:, 0] *= -100  # a Byzantine worker
  moved = shared_trainer(name)(params, grads)
  small = shared_trainer(name)(shrink(params), shrink(grads))
  # The usual eps of Adam (1e-8) and of LARS (1e-6) make a few percent.
  assert min(error(small, moved), error(small, shrink(moved))) < 0.1


# Precision


@contextlib.contextmanager
def rounded_products():
  """Rounds the operands of matrix products to bfloat16 as a TPU does, unless they forbid it."""
  bind = jax.lax.dot_general_p.bind

  def round_and_bind(*operands, precision, **options):
    if 'HIGHEST' not in str(precision):
      operands = [jax.lax.reduce_precision(x, 8, 7) for x in operands]
    return bind(*operands, precision=precision, **options)

  # The setting keeps these traces apart from all others in JAX's caches.
  with (
    jax.default_matmul_precision('bfloat16'),
    mock.patch.object(jax.lax.dot_general_p, 'bind', round_and_bind),
  ):
    yield


def test_products_are_rounded_only_by_default_and_inside():
  x = np.full((1, 1), 1.001, np.float32)
  with rounded_products():
    assert jnp.matmul(x, x) == 1 < jnp.matmul(x, x, precision='highest')
  assert jnp.matmul(x, x) > 1


# Muon's iteration is left out, since it multiplies at the default precision.
@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', ['dion', 'power_sgd', 'demo', 'dsgd', 'geometric_median']
)
def test_rounded_products_do_not_change_steps_on_gradients_of_low_rank(name):
  def of_rank_2(x):
    u, s, vt = np.linalg.svd(x[-1, 0], full_matrices=False)
    low = (u * s[..., None, :])[..., :2] @ vt[..., :2, :]
    return np.broadcast_to(low, x.shape)

  params = excerpt(realistic.init())
  grads = jax.tree.map(of_rank_2, excerpt(gradients()))
  with rounded_products():
    moved = trainer(METHODS[name]())(params, grads)
  assert error(moved, shared_trainer(name)(params, grads)) < 1e-4


def test_rounded_products_leave_gradients_orthogonal():
  grads = realistic.gradients(W)['head'][:2]
  with rounded_products():
    total, _ = jax.jit(transforms.orthogonalize().update)(grads, ())
  assert np.vdot(total, grads[0]) == pytest.approx(np.sum(grads[0] ** 2), 1e-6)


@pytest.mark.parametrize('name', METHODS)
def test_sums_and_second_moments_of_a_bfloat16_model_are_float32(name):
  """Momenta and copies of parameters may have the parameters' dtype, as in optax."""
  rows = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct((W, *x.shape), x.dtype),
    {'layers': realistic.init(jnp.bfloat16)['layers']},
  )
  state = jax.eval_shape(WORKERS.spmd(METHODS[name]().init), rows)
  narrow = {
    [key.name for key in path if hasattr(key, 'name')][-1]
    for path, x in jax.tree.leaves_with_path(state)
    if x.dtype == jnp.bfloat16
  }
  copies = 'anchor buffer chains pending previous stale start'.split()
  assert narrow <= {'trace', 'ema', *copies}


@pytest.mark.sampled
@pytest.mark.parametrize('schedule', ['gpipe', 'one_forward_one_backward'])
def test_pipelines_sum_512_micro_batches_in_float32(schedule):
  model = parallel.StagedModel(
    first=lambda embedding, tokens: embedding[tokens],
    layer=lambda kernel, x: x + x @ kernel,
    last=lambda _, x, tokens: jnp.mean(x.astype(jnp.float32) ** 2),
  )
  exact = compressors.identity()
  boundary = parallel.compressed_boundary(
    exact, exact, axis_name='stage', memory=memories.none()
  )
  run = getattr(parallel, schedule)(
    model, [2, 1], boundary=boundary, micro_batches=512, axis_name='stage'
  )
  tokens = realistic.batches(1, rows=512)['tokens'][0]

  def gradient(params):
    state = boundary.init(0, jax.ShapeDtypeStruct((), jnp.float32))
    if schedule == 'gpipe':
      return jax.grad(lambda x: run(x, state, jnp.asarray(tokens))[0].mean())(
        params
      )
    return run(params, state, jnp.asarray(tokens))[1]

  def loss(params):
    x = functools.reduce(
      lambda x, w: model.layer(w, x), params['layers'], params['first'][tokens]
    )
    return model.last((), x, tokens)

  whole = realistic.init(jnp.bfloat16)
  params = {
    'first': whole['embedding'],
    'layers': whole['layers']['mlp'],
    'last': (),
  }
  stages = runtime.emulate(2, axis_name='stage')
  rows = jax.jit(stages.spmd(gradient))(parallel.split_stages(params, [2, 1]))
  expected = jax.jit(jax.grad(loss))(optax.tree.cast(params, jnp.float32))
  assert rows['layers'].dtype == jnp.bfloat16
  assert error(parallel.join_stages(rows, [2, 1]), expected) < 0.01


def test_a_lookup_sums_the_gradients_of_a_frequent_row_in_float32():
  def total(table, ids):
    return parallel.look_up(table, ids, axis_name=AXIS).sum()

  table = realistic.init(jnp.bfloat16)['embedding'][None]
  gradient = jax.jit(jax.vmap(jax.grad(total), axis_name=AXIS))
  assert gradient(table, np.zeros((1, 1024), int))[0, 0, 0] == 1024


@pytest.mark.parametrize(('pushes', 'steps'), [(1024, 1), (1, 1024)])
def test_small_steps_add_up_on_a_server(pushes, steps):
  sgd = servers.async_sgd(2.0**-11)
  scale = realistic.init(jnp.bfloat16)['layers']['scale']
  work = servers.Work(worker=0, shard=0, count=0, examples=1)

  def push_and_pull(_, carry):
    server, worker, shard = carry
    payload, worker, shard = servers.compute(
      sgd, lambda x, work: jnp.ones_like(x), worker, shard, work, steps
    )
    assert jax.tree.leaves(payload)[0].dtype == jnp.bfloat16
    server = servers.apply(sgd, server, worker, 0, payload)
    return server, servers.answer(sgd, server, worker, 0)[1], shard

  inits = servers.init_server, servers.init_worker, servers.init_shard
  start = tuple(init(sgd, scale) for init in inits)
  _, worker, _ = jax.lax.fori_loop(0, pushes, push_and_pull, start)
  np.testing.assert_allclose(np.float32(scale - worker.view), 0.5, atol=0.01)
