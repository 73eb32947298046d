"""Helpers for pytrees: which leaves workers exchange, and how they are cut, cast and compared."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jax_dsgd._internal import leaves


def mixed_tree():
  return {
    'kernel': jnp.ones((2, 3), jnp.bfloat16),
    'step': jnp.array(7),
    'mask': jnp.array([True]),
    'key': jax.random.key(0),
    'empty': jnp.zeros((0, 3)),
    'none': None,
  }


def test_only_floats_with_entries_are_communicated():
  tree = mixed_tree()
  communicated = leaves.communicated(tree)
  assert [name for name, leaf in communicated.items() if leaf is not None] == [
    'kernel'
  ]
  merged = leaves.merge(jax.tree.map(lambda x: 2 * x, communicated), tree)
  assert (merged['kernel'] == 2).all()
  for name in tree.keys() - {'kernel'}:
    assert merged[name] is tree[name]


def test_parameters_of_flax_nnx_have_the_names_of_their_modules():
  state = nnx.state(nnx.Linear(2, 3, rngs=nnx.Rngs(0)), nnx.Param)
  paths = [path for path, _ in jax.tree_util.tree_leaves_with_path(state)]
  assert list(map(leaves.leaf_name, paths)) == ['bias', 'kernel']


def test_memories_are_at_least_float32():
  tree = {
    'half': jnp.ones(2, jnp.float16),
    'single': jnp.ones(2),
    'complex': jnp.ones(2, complex),
  }
  expected = {
    'half': jnp.float32,
    'single': jnp.float32,
    'complex': jnp.complex64,
  }
  for result in (leaves.at_least_float32(tree), leaves.zeros(tree)):
    assert {name: x.dtype for name, x in result.items()} == expected
  assert not any(x.any() for x in leaves.zeros(tree).values())


def test_the_squared_norm_does_not_overflow_in_float16():
  assert (
    leaves.squared_norm(
      {'a': jnp.full(2, 300.0, jnp.float16), 'b': jnp.ones(1)}
    )
    == 180_001
  )
  assert leaves.squared_norm({}) == 0


@pytest.mark.parametrize('shape', [(), (1,), (7,), (2, 5)], ids=str)
@pytest.mark.parametrize('count', [1, 3, 8])
def test_rows_are_equally_long_and_give_the_leaf_back(shape, count):
  x = jnp.arange(1.0, 1 + np.prod(shape)).reshape(shape)
  rows = leaves.to_rows(x, count)
  assert rows.shape == (count, -(-x.size // count))
  assert rows.sum() == x.sum()
  np.testing.assert_array_equal(leaves.from_rows(rows, x), x)


@pytest.mark.parametrize(
  ('tree', 'message'),
  [
    (
      {'a': {'x': jnp.ones(2)}},
      "leaf 'a/x' must be an array of shape (3,), as in the memory, got an array of shape (2,)",
    ),
    (
      {'a': {}},
      "leaf 'a/x' must be an array of shape (3,), as in the memory, got absent",
    ),
    (
      {'a': {'x': jnp.ones(3)}, 'b': jnp.ones(())},
      "leaf 'b' must be absent, as in the memory, got an array of shape ()",
    ),
  ],
  ids=['reshaped', 'missing', 'new'],
)
def test_other_leaves_than_before_are_refused_by_name(tree, message):
  remembered = {'a': {'x': jnp.ones(3)}}
  leaves.require_same_leaves(
    {'a': {'x': jnp.zeros(3, jnp.bfloat16)}}, remembered, 'memory'
  )
  with pytest.raises(ValueError) as error:
    leaves.require_same_leaves(tree, remembered, 'memory')
  assert str(error.value) == f'leaves must not change between calls: {message}'


@pytest.mark.sampled
@pytest.mark.parametrize('whole_axes', [0, 2])
@pytest.mark.parametrize('shape', [(), (1,), (7,), (2, 5), (3, 2, 2)], ids=str)
def test_a_state_of_chunks_is_cut_again_as_its_leaf_would_be(shape, whole_axes):
  x = jnp.arange(1.0, 1 + np.prod(shape)).reshape(shape)

  def init(chunk):
    return {'moment': chunk, 'numbers': jnp.ones(3), 'count': jnp.zeros(())}

  for old, new in [(1, 4), (4, 1), (4, 3), (2, 9)]:
    chunks = leaves.to_chunks(x, old, whole_axes)
    state = leaves.init_chunks(init, chunks[0], x, whole_axes)
    cuts = leaves.cuts_of((state, x))
    assert [cut is None for cut in cuts] == [True, False, True, True]
    np.testing.assert_array_equal(
      leaves.cut_again(chunks, cuts[1], new),
      leaves.to_chunks(x, new, whole_axes),
    )
