"""`muon_adamw`, and how it finds the hidden matrices."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import transforms
from jax_dsgd._internal import matrices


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
