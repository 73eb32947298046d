"""Padding does not matter: the workers' mean gradient is that of the real tokens.

Every method starts from these gradients, so the law holds for each mean.
"""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import runtime
from tests.laws import realistic

W = 4
AXIS = 'workers'
WORKERS = {
  'emulated': runtime.emulate(W),
  'mesh': runtime.on_mesh(runtime.make_mesh(workers=W), AXIS),
  'explicit': runtime.on_mesh(jax.make_mesh((W,), (AXIS,)), AXIS),
}
PARAMS = realistic.init(zero_head=False)
ROWS = realistic.batches(W)
BATCH = jax.tree.map(np.concatenate, ROWS)


@functools.cache
def expected():
  return jax.jit(jax.value_and_grad(realistic.loss))(PARAMS, BATCH)


def global_batch(workers, loss=realistic.sum_and_count, **arguments):
  value, rows = workers.value_and_grad(loss, **arguments)(PARAMS, BATCH)
  return value, runtime.average(rows)


def psum_loss(params, batch):
  total, count = jax.lax.psum(realistic.sum_and_count(params, batch), AXIS)
  return total / count


def in_backward_pass(workers):
  def loss(params, batch):
    return realistic.sum_and_count(workers.mean_gradient(params), batch)

  gradient = workers.value_and_grad(
    loss, weighted=True, averaged=True, micro_batches=2
  )
  return gradient(PARAMS, BATCH)


def model_per_worker(workers):
  gradient = runtime.value_and_grad(
    realistic.sum_and_count, axis_name=AXIS, weighted=True
  )
  return runtime.average(
    workers.spmd(gradient)(workers.replicate(PARAMS), ROWS)
  )


FORMS = {
  'accumulated': functools.partial(
    global_batch, weighted=True, micro_batches=2
  ),
  'psum': functools.partial(global_batch, loss=psum_loss),
  'backward': in_backward_pass,
  'spmd': model_per_worker,
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  ('form', 'workers'),
  [
    *((form, 'mesh') for form in FORMS),
    ('accumulated', 'emulated'),
    ('accumulated', 'explicit'),
    ('psum', 'emulated'),
  ],
)
def test_loss_and_gradient_are_those_of_the_global_batch(form, workers):
  result = jax.jit(lambda: FORMS[form](WORKERS[workers]))()
  chex.assert_trees_all_close(result, expected(), rtol=1e-4, atol=1e-6)


def linear(x, batch):
  return jnp.sum(x * batch), jnp.sum(batch != 0)


def test_only_padding_gives_zeros():
  gradient = WORKERS['emulated'].value_and_grad(linear, weighted=True)
  value, rows = jax.jit(gradient)(1.0, np.zeros(W))
  assert (value, rows.tolist()) == (0, [0] * W)


@pytest.mark.parametrize('workers', ['emulated', 'mesh'])
def test_without_an_axis_each_worker_has_its_own_mean(workers):
  gradient = runtime.value_and_grad(linear, axis_name=None, weighted=True)
  batch = np.array([[1.0, 3], [5, 0], [0, 0], [0, 1]])
  _, rows = WORKERS[workers].spmd(gradient)(np.ones(W), batch)
  assert rows.tolist() == [2, 5, 0, 1]


def test_micro_batches_are_summed_in_float32_and_have_their_own_keys():
  def loss(x, batch, key):
    return jnp.mean(x * batch), jax.random.bits(key)

  gradient = runtime.value_and_grad(
    loss, axis_name=None, has_aux=True, micro_batches=512
  )
  ones = np.ones(512, jnp.bfloat16)
  (_, bits), result = jax.jit(gradient)(ones[0], ones, jax.random.key(0))
  assert (result, result.dtype) == (1, jnp.bfloat16)
  assert len(set(bits.tolist())) == 512


@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    ({'weighted': True}, r'must be two scalars \(total, count\)'),
    ({'micro_batches': 3}, 'multiple of 3 micro-batches'),
    ({'micro_batches': 0}, 'micro_batches must be an integer'),
  ],
)
def test_bad_input_raises(arguments, message):
  with pytest.raises(ValueError, match=message):
    runtime.value_and_grad(jnp.vdot, axis_name=None, **arguments)(
      np.ones(4), np.ones(4)
    )
