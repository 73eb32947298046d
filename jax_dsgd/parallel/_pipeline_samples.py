"""One remembered activation per training sample, in full or in few bits."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.compressors import Compressor

# For compressors that need none
_KEY = 0


class Visit(NamedTuple):
  """The samples of a micro-batch.

  Attributes:
    ids: which samples, int32 [batch]; None without a memory.
    is_real: False while the pipeline fills or drains. What is sent then does
      not change the references.
  """

  ids: Any
  is_real: jax.Array


def zeros(store: Compressor, samples: int, like: PyTree) -> PyTree:
  """Returns the payloads of zeros for all samples, each array [samples, ...]."""

  def of_leaf(leaf):
    payload = store.encode(jax.random.key(_KEY), jnp.zeros(leaf.shape))
    return jax.tree.map(
      lambda x: jnp.broadcast_to(x, (samples, *x.shape)), payload
    )

  return jax.tree.map(of_leaf, like)


def require_room(
  store: Compressor, payloads: PyTree, ids: jax.Array, x: PyTree
) -> None:
  """Raises `ValueError` unless the payloads were made for samples like those of x."""
  for path, leaf in jax.tree_util.tree_leaves_with_path(x):
    if leaf.shape[:1] != ids.shape:
      raise ValueError(
        f'compressed_boundary: leaf {leaves.leaf_name(path)!r} of the activation must have a '
        f'first axis of {len(ids)} samples to be remembered, got shape {leaf.shape}'
      )

  def sample_shapes(tree):
    return jax.tree.map(lambda x: x.shape[1:], tree)

  one = jax.eval_shape(lambda: jax.tree.map(lambda x: x[0], x))
  needed = jax.eval_shape(lambda: zeros(store, 1, one))
  if sample_shapes(needed) != sample_shapes(payloads):
    raise ValueError(
      "compressed_boundary: init must get the shapes of one sample's activation, whose floats "
      f'are {sample_shapes(x)}, got a state for other shapes'
    )


def read(
  store: Compressor, payloads: PyTree, ids: jax.Array, like: PyTree
) -> PyTree:
  """Returns the arrays of some samples, each [batch, ...] as in `like`; NaN for an unknown id."""

  def look_up(x):
    return x.at[ids].get(mode='fill', wrap_negative_indices=False)

  def read_leaf(leaf, stored):
    one = jax.ShapeDtypeStruct(leaf.shape[1:], jnp.float32)

    def decode(payload):
      return store.decode(payload, one, jax.random.key(_KEY))

    return jax.vmap(decode)(jax.tree.map(look_up, stored))

  return jax.tree.map(read_leaf, like, payloads)


def write(
  store: Compressor, payloads: PyTree, visit: Visit, values: PyTree
) -> PyTree:
  """Returns the payloads with new ones for the samples of a visit, if it is real."""
  # Of equal ids only the first is written: a scatter may keep any of them, and
  # sender and receiver must keep the same.
  is_repeated = jnp.tril(visit.ids[:, None] == visit.ids[None], -1).any(1)

  def write_leaf(old, new):
    # An index outside of the array writes nothing.
    places = jnp.where(visit.is_real & ~is_repeated, visit.ids, len(old))
    return old.at[places].set(new, mode='drop', wrap_negative_indices=False)

  def encode(value):
    return store.encode(jax.random.key(_KEY), value)

  encoded = jax.tree.map(jax.vmap(encode), values)
  return jax.tree.map(write_leaf, payloads, encoded)
