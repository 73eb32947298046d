"""The recipes that run an optimizer on each worker first, and the Muon that they use."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  compressors,
  ledger,
  runtime,
  topologies,
  transforms,
)
from jax_dsgd._internal import matrices

W = 4
AXIS = {'axis_name': 'workers'}
WORKERS = runtime.emulate(W)
RING = topologies.ring(W)
SIGNS = compressors.scaled_sign()


def train(tx, size=6, steps=4):
  """Worker w minimizes |x - target_w|^2 / 2 from 0. Returns targets, models and states."""
  targets = np.random.default_rng(0).normal(size=(W, size)).astype(np.float32)
  tx = optax.with_extra_args_support(tx)

  @WORKERS.spmd
  def step(x, state, target):
    gradients, grad_fn = transforms.gradients_of(lambda x: x - target, x)
    updates, state = tx.update(gradients, state, x, grad_fn=grad_fn)
    return x + updates, state

  x = jnp.zeros((W, size))
  state = WORKERS.init(tx, x)
  for _ in range(steps):
    x, state = step(x, state, targets)
  return targets, np.asarray(x), state


def adagrad():
  """Returns a function that takes the steps of `ADAGRAD` in NumPy, for all workers."""
  squares = []

  def step(gradients):
    squares.append(gradients**2)
    return -0.1 * gradients / np.sqrt(0.1 + sum(squares))

  return step


ADAGRAD = optax.adagrad(0.1, eps=0.0)


def test_compressed_updates_follow_their_recurrence():
  targets, result, _ = train(algorithms.compressed_updates(ADAGRAD, **AXIS))
  step, x, residual = adagrad(), 0, 0
  for _ in range(4):
    wanted = step(x - targets) + residual
    sent = np.abs(wanted).mean(1, keepdims=True) * np.sign(wanted)
    residual = wanted - sent
    x = x + sent.mean(0)
  np.testing.assert_allclose(result, np.tile(x, (W, 1)), atol=1e-6)


def test_sparse_updates_follow_their_recurrence():
  sparse = compressors.then(
    compressors.block_top_k(0.01), compressors.scaled_blocks(4)
  )

  @jax.jit
  @jax.vmap
  def compress(x):
    key = jax.random.key(0)
    return sparse.decode(sparse.encode(key, x), jax.typeof(x), key)

  tx = algorithms.sparse_updates(optax.sgd(0.3), **AXIS)
  targets, result, state = train(tx, size=4096)
  x = residual = np.zeros_like(targets)
  for _ in range(4):
    wanted = -0.3 * (x + residual - targets) + 0.99 * residual
    sent = np.asarray(compress(wanted))
    residual = wanted - sent
    x = x + 0.5 * sent.sum(0) / np.maximum((sent != 0).sum(0), 1)
  assert 100 < np.count_nonzero(x[0]) < 4 * W * 50
  np.testing.assert_allclose(result, x, atol=1e-5)
  assert ledger.bytes_sent(state)[0] < 4 * (4 * 4096) / 100


def test_the_vote_follows_its_recurrence():
  targets, result, _ = train(algorithms.majority_vote(ADAGRAD, 0.3, **AXIS))
  step, x = adagrad(), 0
  for _ in range(4):
    x = x + 0.3 * np.sign(np.sign(step(x - targets)).sum(0))
  np.testing.assert_allclose(result, np.tile(x, (W, 1)), atol=1e-6)


def test_gossip_follows_its_recurrence():
  targets, result, _ = train(algorithms.gossip(ADAGRAD, RING, **AXIS))
  step, x = adagrad(), 0
  for _ in range(4):
    x = RING.matrix() @ (x + step(x - targets))
  np.testing.assert_allclose(result, x, atol=1e-6)


def test_compressed_gossip_with_sgd_is_choco():
  arguments = {'consensus_rate': 0.8, **AXIS}
  ours = algorithms.gossip(optax.sgd(0.1), RING, SIGNS, **arguments)
  choco = algorithms.choco_sgd(0.1, RING, SIGNS, **arguments)
  np.testing.assert_array_equal(train(ours)[1], train(choco)[1])


@pytest.mark.parametrize(
  'alone', [{'compressor': SIGNS}, {'consensus_rate': 0.5}]
)
def test_gossip_needs_a_compressor_with_its_consensus_rate(alone):
  with pytest.raises(ValueError, match='must be given together'):
    algorithms.gossip(ADAGRAD, RING, **alone, **AXIS)


@pytest.mark.parametrize(
  ('hidden', 'others'),
  [
    # Flax Linen's own names, where the output layer is just `Dense_0`
    (
      'Block_0/Dense_0/kernel Block_1/Dense_0/kernel',
      'Embed_0/embedding Dense_0/kernel',
    ),
    # GPT-2, Llama, BERT and T5 of transformers
    (
      'transformer/h/0/attn/c_attn/kernel transformer/h/0/mlp/c_fc/kernel',
      'transformer/wte/embedding transformer/wpe/weight lm_head/kernel',
    ),
    (
      'model/layers/0/self_attn/q_proj/kernel',
      'model/embed_tokens/weight lm_head/kernel',
    ),
    (
      'encoder/layer/0/output/dense/kernel',
      'embeddings/word_embeddings/embedding pooler/dense/kernel',
    ),
    (
      'encoder/block/0/layer/0/SelfAttention/q/kernel',
      'encoder/block/0/layer/0/SelfAttention/relative_attention_bias/embedding '
      'shared/embedding',
    ),
    # No repeated blocks
    ('first/kernel second/kernel', 'token_embedding classifier/kernel'),
  ],
)
def test_hidden_matrices_are_found_by_their_names(hidden, others):
  tree = dict.fromkeys(f'{hidden} {others}'.split(), jnp.zeros((3, 5)))
  found = matrices.hidden(matrices.layout(tree), None)
  assert found.keys() == set(hidden.split())


def test_muon_takes_each_layer_and_all_heads_as_one_matrix():
  rng = np.random.default_rng(0)
  shapes = {
    'embedding': (7, 6),
    'head': (6, 7),
    'layers/scale': (2, 6),
    'layers/query/kernel': (2, 6, 2, 4),
  }
  gradients = {k: rng.normal(size=x).astype('f') for k, x in shapes.items()}
  tx = transforms.muon_adamw(0.1, weight_decay=0.5)
  updates, _ = jax.jit(lambda x: tx.update(x, tx.init(x), x))(gradients)

  plain = optax.contrib.muon(
    0.1, beta=0.9, weight_decay=0.5, consistent_rms=0.2
  )
  step = jax.jit(lambda x: plain.update(x, plain.init(x), x)[0])
  name = 'layers/query/kernel'
  for layer, update in zip(gradients.pop(name), updates[name], strict=True):
    expected = step(layer.reshape(6, 8))
    np.testing.assert_allclose(update.reshape(6, 8), expected, atol=1e-5)
  # AdamW's first step has the same length in every entry.
  for name, gradient in gradients.items():
    lengths = -updates[name] * np.sign(gradient)
    np.testing.assert_allclose(lengths, lengths[0, 0], rtol=1e-3)
    assert lengths[0, 0] > 0.1


def test_newton_schulz_in_bfloat16_keeps_the_state_and_nearly_the_step():
  rng = np.random.default_rng(0)
  shapes = {'kernel': (2, 16, 48), 'bias': (2, 48)}
  params, gradients = (
    {
      'blocks': {x: rng.normal(size=y).astype('f') for x, y in shapes.items()},
      'embedding': rng.normal(size=(9, 16)).astype('f'),
    }
    for _ in range(2)
  )
  gradients = optax.tree.scale(1e-5, gradients)
  wide, narrow = (
    transforms.muon_adamw(
      optax.constant_schedule(0.1), weight_decay=0.1, newton_schulz_dtype=dtype
    )
    for dtype in ('float32', 'bfloat16')
  )
  _, state = jax.jit(wide.update)(gradients, wide.init(params), params)
  (expected, expected_state), (found, found_state) = (
    jax.jit(tx.update)(gradients, state, params) for tx in (wide, narrow)
  )
  jax.tree.map(np.testing.assert_array_equal, found_state, expected_state)
  kernel, exact = (x['blocks'].pop('kernel') for x in (found, expected))
  assert 1e-4 < np.linalg.norm(kernel - exact) / np.linalg.norm(exact) < 0.05
  jax.tree.map(np.testing.assert_allclose, found, expected)
