"""Compression of whole trees: each leaf with its own compressor and key, or not at all."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import compressors, ledger

TREE = {
  'dense': {
    'bias': jnp.array([3.0, 4.0]),
    'kernel': jnp.array([[1.0, -5.0], [2.0, 0.5]]),
  },
  'scale': jnp.array(7.0),
}
KEY = jax.random.key(0)


def test_a_policy_chooses_the_compressor_of_each_leaf():
  policy = compressors.by_leaf(
    ('*/bias', None), (np.int64(4), compressors.top_k(k=1))
  )
  coder = compressors.for_tree(policy, TREE, KEY)
  assert [leaf.compressor.name for leaf in coder.leaves] == [
    'unsent',
    'top_k(k=1)',
    'identity()',
  ]
  payloads = coder.encode(TREE)
  assert ledger.payload_bytes(payloads) == 0 + (2 + 4) + 4

  decoded = coder.decode(payloads)
  assert decoded['dense']['bias'].tolist() == [0, 0]  # not sent
  assert decoded['dense']['kernel'].tolist() == [[0, -5], [0, 0]]
  assert decoded['scale'] == 7

  # Payloads of three workers.
  stacked = [
    jax.tree.map(lambda x: jnp.stack([x] * 3), payload) for payload in payloads
  ]
  sums = [
    leaf.decode_sum(payload)
    for leaf, payload in zip(coder.leaves, stacked, strict=True)
  ]
  assert [x.tolist() for x in sums] == [[0, 0], [[0, -15], [0, 0]], 21]


def test_keys_differ_by_leaf_and_by_worker_unless_they_must_be_shared():
  def words(compressor, worker):
    coder = compressors.for_tree(compressor, TREE, KEY, worker=worker)
    return [
      tuple(jax.random.key_data(leaf.key).tolist()) for leaf in coder.leaves
    ]

  first, second = (
    words(compressors.qsgd(), jnp.array(worker)) for worker in (0, 1)
  )
  assert len({*first, *second}) == 6
  first, second = (
    words(compressors.random_k(0.5), jnp.array(worker)) for worker in (0, 1)
  )
  assert first == second
  assert len(set(first)) == 3


@pytest.mark.sampled
@pytest.mark.parametrize(
  'compressor',
  [
    compressors.scaled_sign(),
    compressors.qsgd(),
    compressors.natural(),
    compressors.block_top_k(0.1, block=32),
    compressors.sampled_top_k(0.1),
  ],
  ids=repr,
)
@pytest.mark.parametrize(
  ('shape', 'matrix'),
  [
    ((3201, 4), (3232, 4)),  # odd rows get others, of zeros
    ((64, 3, 8), (64, 24)),  # short rows are joined
  ],
)
def test_some_leaves_are_encoded_as_other_matrices(compressor, shape, matrix):
  x = np.random.default_rng(0).normal(size=shape).astype(np.float32)
  longer = np.zeros(matrix, np.float32)
  longer.flat[: x.size] = x.flat
  coder = compressors.for_tree(compressor, x, KEY)
  expected = compressors.for_tree(compressor, longer, KEY)

  payloads, lost = jax.jit(coder.encode_with_error)(x)
  jax.tree.map(
    np.testing.assert_array_equal, payloads, jax.jit(expected.encode)(longer)
  )
  decoded = jax.jit(coder.decode)(payloads)
  all_decoded = np.asarray(jax.jit(expected.decode)(payloads))
  np.testing.assert_array_equal(
    decoded, all_decoded.flat[: x.size].reshape(shape)
  )
  np.testing.assert_allclose(lost, x - decoded, atol=1e-6)

  (leaf,) = coder.leaves
  twice = jax.tree.map(lambda x: np.stack([x] * 2), payloads[0])
  np.testing.assert_allclose(
    jax.jit(leaf.decode_sum)(twice), 2 * decoded, rtol=1e-6
  )
  assert jax.jit(leaf.senders)(twice, jnp.ones(2)).shape == x.shape


def test_features_keep_their_axis():
  x = np.random.default_rng(0).normal(size=(64, 3, 8)).astype(np.float32)
  compressor = compressors.scaled_features(4)
  payloads = compressors.for_tree(compressor, x, KEY).encode(x)
  jax.tree.map(
    np.testing.assert_array_equal, payloads[0], compressor.encode(KEY, x)
  )
