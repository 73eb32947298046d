"""`verify` compares in true float32, also where products are TF32 by default."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd._internal import jaxprs
from tests import rounding

HIGHEST = (jax.lax.Precision.HIGHEST,) * 2


def in_branch(x, y):
  return jax.lax.cond(y.sum() > 0, jnp.matmul, lambda x, y: -x @ y, x, y)


def in_loop(x, y):
  return jax.lax.scan(lambda x, _: (x @ y, None), x, length=2)[0]


def in_context(x, y):
  with jax.default_matmul_precision('tensorfloat32'):
    return x @ y


def in_solver(x, y):
  return jax.scipy.sparse.linalg.cg(lambda x: x @ y, x)[0]


def convolved(x, y):
  return jax.lax.conv(x[..., None], y[..., None], (1,), 'SAME')


PRODUCTS = {
  'plain': jnp.matmul,
  'jit': jax.jit(lambda x, y: x @ y),
  'checkpoint': jax.checkpoint(jnp.matmul),
  'explicit': functools.partial(jnp.matmul, precision='default'),
  'algorithm': functools.partial(jnp.matmul, precision='BF16_BF16_F32'),
  'mixed': lambda x, y: x @ y.astype(jnp.bfloat16),
  'branch': in_branch,
  'loop': in_loop,
  'context': in_context,
  'solver': in_solver,
  'convolution': convolved,
}


def precisions(function, x):
  precise = functools.partial(jaxprs.at_highest_precision, function)
  eqns = jaxprs.equations(jax.make_jaxpr(precise)(x, x).jaxpr)
  return {
    x.params['precision'] for x in eqns if x.primitive.name in jaxprs.PRODUCTS
  }


@pytest.mark.parametrize('name', PRODUCTS)
def test_every_product_of_float32_gets_the_highest_precision(name):
  gradient = jax.value_and_grad(lambda x, y: PRODUCTS[name](x, y).sum())
  assert precisions(gradient, np.eye(4, dtype='f')) == {HIGHEST}


def test_products_of_bfloat16_stay_as_they_are():
  assert precisions(jnp.matmul, jnp.eye(4, dtype=jnp.bfloat16)) == {None}


@pytest.mark.parametrize(
  'name', ['jit', pytest.param('explicit', marks=pytest.mark.slow)]
)
def test_verify_accepts_an_exact_step_in_tf32(name):
  # With a power of two, both sides would round their cotangents alike.
  workers = dsgd.runtime.emulate(6, axis_name='data')
  method = dsgd.algorithms.allreduce_sgd(0.1, axis_name='data')
  tx = workers.wrap_optimizer(method)
  rng = np.random.default_rng(0)
  params = list(rng.standard_normal((4, 64, 64), np.float32) / 8)

  def loss(params, x):
    y = x
    for kernel in params:
      y = jnp.tanh(PRODUCTS[name](y, kernel))
    return ((y - x) ** 2).mean()

  @workers.wrap_step
  def step(params, state, batch):
    updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
    return optax.apply_updates(params, updates), state

  batch = rng.standard_normal((96, 64), np.float32)
  with rounding.tf32():
    report = dsgd.verify(step, params, tx.init(params), batch)
  assert not report.differences
  assert report.largest and report.largest.error < 1e-5
