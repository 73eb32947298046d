"""The habits of optax, Equinox and Flax NNX work."""

import chex
import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jax_dsgd import algorithms, runtime, transforms
from jax_dsgd._internal import leaves
from tests.laws import realistic
from tests.laws.algorithms_test import AXIS, ROWS, WORKERS

# The examples of these two bind a second axis with a vmap, which needs arrays.
METHODS = [name for name in ROWS if name not in ('lsgd', 'hierarchical_dsgd')]
# `optax.partition` itself needs filtered parameters.
PARTITIONED = ('dion', 'dion2', 'muloco', 'sparse_2d')
TWO = {
  'emulated': runtime.emulate(2),
  'mesh': runtime.on_mesh(runtime.make_mesh(workers=2), AXIS),
}
X = np.linspace(-1, 1, 32, dtype=np.float32).reshape(8, 4)


def method(name):
  tx = ROWS[name].make(0.1, axis_name=AXIS, **ROWS[name].in_short)
  return optax.with_extra_args_support(tx)


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', METHODS)
def test_the_functions_of_optax_tree_take_every_state(name):
  tx = method(name)

  def is_masked(x):
    return x is None or isinstance(x, optax.MaskedNode)

  def check(params):
    state = WORKERS.init(tx, params)
    for result in (
      optax.tree.map_params(
        tx, lambda x, _: x, state, params, is_leaf=is_masked
      ),
      optax.tree.cast_like(optax.tree.zeros_like(state), state),
    ):
      assert jax.tree.structure(result) == jax.tree.structure(state)
    assert optax.tree.get_all_with_path(state, 'bytes_sent')
    reset = optax.tree.set(state, bytes_sent=None)
    # optax does not look into a chain below a field of the same name.
    left = str(jax.tree.leaves_with_path(reset)).count('bytes_sent')
    assert left == (name == 'saef_sgd')

  jax.eval_shape(check, jax.eval_shape(WORKERS.replicate, realistic.init()))


@pytest.mark.sampled
@pytest.mark.parametrize('name', METHODS)
def test_map_params_does_not_reset_a_copy_of_the_model(name):
  tx = method(name)

  def sevens(state):
    arrays = jax.tree.leaves(leaves.communicated(state))
    return sum(int((x == 7).sum()) for x in arrays)

  params = WORKERS.replicate({'kernel': jnp.full((8, 8), 7.0)})
  state = WORKERS.init(tx, params)
  reset = optax.tree.map_params(tx, jnp.zeros_like, state)
  assert sevens(reset) == sevens(state)


class Network(eqx.Module):
  """Besides weights it has a function, a rate, a flag and integers."""

  mlp: eqx.nn.MLP
  dropout: eqx.nn.Dropout
  order: jax.Array

  def __init__(self):
    self.mlp = eqx.nn.MLP(4, 4, 8, 1, key=jax.random.key(0))
    self.dropout = eqx.nn.Dropout(0.5, inference=True)
    self.order = jnp.arange(4)


def equinox_loss(model, x):
  return jnp.mean(
    model.dropout(jax.vmap(model.mlp)(jnp.take(x, model.order, 1))) ** 2
  )


def equinox_step(tx, select=lambda model: model):
  def step(carry, x):
    model, state = carry
    gradients, grad_fn = transforms.gradients_of(
      lambda model: eqx.filter_grad(equinox_loss)(model, x), model
    )
    updates, state = tx.update(gradients, state, select(model), grad_fn=grad_fn)
    return (eqx.apply_updates(model, updates), state), None

  return step


def weights(model):
  return eqx.filter(model, eqx.is_inexact_array)


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', METHODS)
def test_every_method_takes_a_whole_equinox_module(name):
  tx = method(name)
  step = equinox_step(tx, weights) if name in PARTITIONED else equinox_step(tx)

  def check():
    model = WORKERS.replicate(Network())
    carry = (model, WORKERS.init(tx, model))
    result, _ = WORKERS.spmd(step)(carry, X[:, None])
    assert jax.tree.structure(result) == jax.tree.structure(carry)

  jax.eval_shape(check)


@pytest.mark.sampled
@pytest.mark.parametrize('name', TWO)
def test_an_equinox_module_takes_the_step_of_plain_sgd(name):
  workers = TWO[name]

  @eqx.filter_jit
  def three_ways(model):
    sgd = optax.with_extra_args_support(optax.sgd(0.1))
    (expected, _), _ = equinox_step(sgd)((model, sgd.init(model)), X)

    tx = optax.chain(workers.reduce(transforms.mean_over(AXIS)), sgd)
    _, gradients = workers.value_and_grad(equinox_loss)(model, X)
    updates, _ = tx.update(gradients, tx.init(model), model)

    tx = algorithms.local_sgd(0.1, 1, axis_name=AXIS)
    rows = workers.place(workers.replicate(model))
    carry = (rows, workers.init(tx, rows))
    (rows, _), _ = workers.scan(equinox_step(tx))(carry, X.reshape(2, 1, 4, 4))
    return expected, eqx.apply_updates(model, updates), runtime.average(rows)

  models = three_ways(Network())
  chex.assert_trees_all_close(*map(weights, models), atol=1e-6)
  assert models[-1].dropout.inference is True


def test_an_nnx_step_must_return_what_it_updates():
  workers = TWO['emulated']
  model = nnx.Linear(4, 2, rngs=nnx.Rngs(0))
  optimizer = nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)
  rows = workers.replicate((model, optimizer))

  def returning(count):
    def step(model, optimizer):
      optimizer.update(model, nnx.grad(lambda model: model(X).sum())(model))
      return (model, optimizer)[:count]

    return workers.spmd(step)

  with pytest.raises(ValueError, match="updates '0/bias' .* in place"):
    returning(0)(*rows)
  with pytest.raises(ValueError, match="updates '1/.* in place"):
    jax.eval_shape(returning(1), *rows)
  np.testing.assert_allclose(returning(2)(*rows)[0].bias[...], -0.1, rtol=1e-4)


@pytest.mark.parametrize('name', TWO)
def test_each_worker_has_its_own_dropout_masks(name):
  workers = TWO[name]
  dropout = nnx.Dropout(0.5, rngs=nnx.Rngs(0))
  ones = np.ones((2, 64), np.float32)

  def loss(x, batch, dropout):
    return jnp.sum(nnx.clone(dropout)(x))

  rows, keys = workers.replicate((dropout, jax.random.key(0)))
  masks, _ = workers.spmd(lambda layer, x: (layer(x), layer))(rows, ones)
  _, gradients = jax.jit(workers.value_and_grad(loss))(ones[0], ones, dropout)
  for first, second in jax.device_get((masks, gradients)):
    assert 0.25 < np.mean(first != second) < 0.75
  # Compressors that share their random numbers need equal plain keys.
  np.testing.assert_array_equal(*np.asarray(jax.random.key_data(keys)))
