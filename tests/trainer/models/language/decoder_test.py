"""The options of the language models, and their loss."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import runtime
from jax_dsgd._internal import jaxprs
from jax_dsgd.trainer import models
from jax_dsgd.trainer.aot import work
from jax_dsgd.trainer.models.language import head
from tests.trainer.models.language.recorded import DATA, TOKENS


def shapes_of(model):
  return jax.eval_shape(model.init, jax.random.key(0))


def gradient_of(model):
  return jax.grad(lambda params, x: model.token_losses(params, x, x).mean())


def test_the_size_of_nanogpt():
  model = models.gpt2(
    DATA, vocabulary=65, context=64, width=128, depth=4, bias=False
  )
  assert sum(x.size for x in jax.tree.leaves(shapes_of(model))) == 804_096


@pytest.mark.slow
def test_initialization_and_dropout():
  model = models.gpt2(DATA, depth=2, lora_rank=2, dropout=0.5)
  params = jax.jit(model.init)(jax.random.key(0))
  for name, stddev in {'mlp_in': 0.02, 'mlp_out': 0.01}.items():
    layer = jax.device_get(params['blocks'][name])
    assert layer['kernel'].std() == pytest.approx(stddev, rel=0.03)
    assert not np.array_equal(*layer['kernel'])
    assert layer['lora_a'].any()
    assert not layer['lora_b'].any()

  def loss(model, key):
    return float(
      jax.jit(model.token_losses)(params, TOKENS, TOKENS, key=key).sum()
    )

  keys = (None, jax.random.key(0), jax.random.key(1))
  assert len({loss(model, key) for key in keys}) == 3
  assert loss(model, None) == loss(models.gpt2(DATA, lora_rank=2), keys[1])


@pytest.mark.parametrize('make', [models.gpt2, models.llama])
def test_flops_remat_and_master_weights(make):
  model = make(DATA, remat=True, dtype='bfloat16')
  program = jax.make_jaxpr(gradient_of(model))(shapes_of(model), TOKENS)
  assert {x.dtype.name for x in program.out_avals} == {'float32'}
  assert 'bf16[1,8,256]' in str(program)
  masked_half = 2 * 2 * 64 * 8**2
  useful = work.flops(program.jaxpr, remat=False)
  assert useful == 3 * (model.flops + masked_half)
  assert work.flops(program.jaxpr) > 1.2 * useful


@pytest.mark.parametrize('limit', [50, 1000])
def test_the_loss_in_chunks_is_that_of_optax(limit, monkeypatch):
  monkeypatch.setattr(head, '_LOGITS_PER_CHUNK', limit)
  rng = np.random.default_rng(0)
  arguments = rng.normal(size=(3, 5, 6)), rng.normal(size=(11, 6))
  targets = rng.integers(11, size=(3, 5))
  weights = rng.normal(size=(3, 5))

  def chunked(hidden, table):
    return jnp.vdot(head.cross_entropy(hidden, table, targets, 0.1), weights)

  def whole(hidden, table):
    labels = optax.smooth_labels(jax.nn.one_hot(targets, 11), 0.1)
    return jnp.vdot(
      optax.softmax_cross_entropy(hidden @ table.T, labels), weights
    )

  results = [
    jax.tree.leaves(jax.jit(jax.value_and_grad(f, (0, 1)))(*arguments))
    for f in (chunked, whole)
  ]
  for found, expected in zip(*results, strict=True):
    np.testing.assert_allclose(found, expected, atol=2e-5)
  assert ('scan' in str(jax.make_jaxpr(chunked)(*arguments))) == (limit == 50)


@pytest.mark.parametrize(
  ('logits', 'kept'), [(1000, 1000), (30, 1000), (30, 100)]
)
def test_the_loss_in_bfloat16_is_that_of_float32(logits, kept, monkeypatch):
  monkeypatch.setattr(head, '_LOGITS_PER_CHUNK', logits)
  monkeypatch.setattr(head, '_KEPT_PER_CHUNK', kept)
  rng = np.random.default_rng(0)
  hidden, table = (
    jnp.asarray(rng.normal(size=x), 'bfloat16') for x in [(3, 5, 6), (11, 6)]
  )
  # Logits near -100, as GPT-2 has them
  hidden, table = hidden.at[..., 0].set(10), table.at[:, 0].set(-10)
  table = table.astype('float32')
  targets = rng.integers(11, size=(3, 5))
  weights = rng.random(size=(3, 5))

  @functools.partial(jax.value_and_grad, argnums=(0, 1))
  def loss(hidden, table):
    return jnp.vdot(head.cross_entropy(hidden, table, targets, 0.1), weights)

  found, gradients = jax.jit(loss)(hidden, table)
  expected, exact = jax.jit(loss)(hidden.astype('float32'), table)
  np.testing.assert_allclose(found, expected, rtol=1e-5)
  for x, y in zip(gradients, exact, strict=True):
    assert np.linalg.norm(x - y) < 0.02 * np.linalg.norm(y)
  program = jax.make_jaxpr(loss)(hidden, table).jaxpr
  products = [
    x for x in jaxprs.equations(program) if x.primitive.name == 'dot_general'
  ]
  operands = {
    v.aval.dtype.name for x in products for v in x.invars if v.aval.ndim > 1
  }
  assert operands == {'bfloat16'}


def test_the_gradient_of_the_loss_does_not_hold_all_logits():
  targets = np.zeros((32, 1024), np.int32)
  gradient = jax.grad(lambda *x: head.cross_entropy(*x, targets).sum(), (0, 1))
  shapes = [
    jax.ShapeDtypeStruct(x, 'float32') for x in [(32, 1024, 8), (50257, 8)]
  ]
  memory = jax.jit(gradient).lower(*shapes).compile().memory_analysis()
  assert memory.temp_size_in_bytes < 0.2 * 4 * targets.size * 50257


@pytest.mark.parametrize('dtype', ['float32', 'bfloat16'])
def test_a_target_outside_the_vocabulary_has_no_loss(dtype):
  losses = jax.jit(head.cross_entropy)(
    jnp.ones((1, 3, 2), dtype), np.ones((4, 2)), np.array([[-100, 3, 4]])
  )
  np.testing.assert_allclose(losses, [[np.nan, np.log(4), np.nan]], rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('dtype', 'error'), [('float32', 1e-5), ('bfloat16', 0.05)]
)
def test_fsdp_has_the_gradients_of_emulated_workers(dtype, error, monkeypatch):
  monkeypatch.setattr(head, '_LOGITS_PER_CHUNK', 50)
  monkeypatch.setattr(head, '_KEPT_PER_CHUNK', 100)
  model = models.llama(DATA, width=16, dtype=dtype, remat=True)
  params = jax.jit(model.init)(jax.random.key(0))
  tokens = np.random.default_rng(0).integers(11, size=(2, 4, 7))
  exact = gradient_of(models.llama(DATA, width=16))
  expected = jax.jit(jax.vmap(exact, (None, 0)))(params, tokens)
  mesh = runtime.make_mesh(workers=2, model=2)
  workers = runtime.on_mesh(mesh, 'workers')
  rows = workers.replicate(params, runtime.fsdp_specs(params, mesh, 'model'))
  found = jax.device_get(workers.spmd(gradient_of(model))(rows, tokens))
  for x, y in zip(
    jax.tree.leaves(found), jax.tree.leaves(expected), strict=True
  ):
    assert np.linalg.norm(x - y) < error * np.linalg.norm(y)


@pytest.mark.parametrize(
  ('options', 'message'),
  [
    ({'lora_rnk': 2}, "an option must be .*did you mean 'lora_rank'"),
    ({'bias': True}, "an option must be .*got 'bias'"),
    ({'dtype': 'float16'}, "dtype must be 'float32' or 'bfloat16'"),
    ({'remat': 'no'}, 'remat must be True or False'),
    ({'lora_alpha': 8}, 'with lora_alpha, lora_rank must be'),
    ({'heads': 5}, 'heads must divide width 64'),
    ({'kv_heads': 3}, 'kv_heads must divide heads 4'),
    ({'width': 12}, 'the width of a head must be even'),
  ],
)
def test_invalid_options_raise(options, message):
  with pytest.raises(ValueError, match=f'^llama: {message}'):
    models.llama(DATA, **options)
