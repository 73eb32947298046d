"""Compression of a whole tree: each leaf with its own compressor and its own key."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp

from jax_dsgd._internal import custom_rules, devices, leaves, shards
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.compressors import _one_pass, _tiles
from jax_dsgd.compressors._compressor import Compressor, Like, Payload, Scatter
from jax_dsgd.compressors._policy import CompressorOrPolicy

_LARGE = 1 << 20  # entries of a leaf that a GPU encodes in its own kernels


def _once_per_shape(method: shards.Function) -> shards.Function:
  """Traces and lowers a method of `LeafCoder` once per compressor and shape."""

  def run(compressor, shape, key, *args, **kwargs):
    return method(LeafCoder(compressor, shape, key), *args, **kwargs)

  run.__name__ = method.__name__
  cached = jax.jit(shards.part_of_exchange(run), static_argnums=(0, 1))

  @functools.wraps(method)
  def call(self, *args, **kwargs):
    if not leaves.is_hashable((self.compressor, self.shape)):
      return method(self, *args, **kwargs)
    return cached(*self, *args, **kwargs)

  return shards.part_of_exchange(cast(shards.Function, call))


class LeafCoder(NamedTuple):
  """A compressor with the shape and the key of the leaf that it compresses.

  Some leaves are compressed in another shape, see `_tiles.as_matrix`. If the rows
  of a large matrix are not a multiple of 32, such as those of 50,257 tokens, it
  gets up to 1 % more rows, of zeros.
  """

  compressor: Compressor
  shape: Like
  key: jax.Array

  @_once_per_shape
  def encode(self, x: jax.Array) -> Payload:
    """Returns the payload of the leaf."""
    if not self.compressor.summable:  # A payload that can be summed is linear.
      x = custom_rules.to_be_packed(x, self.compressor.name)
    return self.compressor.encode(self.key, self._to_matrix(x))

  def encoder_with_error(
    self,
  ) -> Callable[[jax.Array], tuple[Payload, jax.Array]] | None:
    """Returns `Compressor.encode_with_error` for this leaf, or None if it has none."""
    encode = self.compressor.encode_with_error(self._encoded.shape)
    return None if encode is None else self._encode_with_error

  @_once_per_shape
  def _encode_with_error(self, x: jax.Array) -> tuple[Payload, jax.Array]:
    encode = self.compressor.encode_with_error(self._encoded.shape)
    assert encode is not None
    if isinstance(encode, _one_pass.PadsRows) and x.ndim == 2:
      return encode(self.key, x)
    payload, error = encode(self.key, self._to_matrix(x))
    return payload, self._to_leaf(error)

  @_once_per_shape
  def decode(self, payload: Payload) -> jax.Array:
    """Returns the leaf that a payload stands for."""
    decoded = self.compressor.decode(payload, self._encoded, self.key)
    return self._to_leaf(decoded)

  @_once_per_shape
  def error(self, x: jax.Array, payload: Payload) -> jax.Array:
    """Returns x - C(x). Sparse entries are subtracted in place."""
    if not self._scatters(payload) or x.dtype != jnp.float32:
      return x - self.decode(payload)
    negative = payload | {'values': -payload['values']}
    add = cast(Scatter, self.compressor.decode).add
    return self._to_leaf(add(negative, self._to_matrix(x)))

  def sends_any(self, payload: Payload) -> jax.Array:
    """Returns whether C(x) has an entry that is not zero."""
    sent = (
      payload['values'] if self._scatters(payload) else self.decode(payload)
    )
    return leaves.squared_norm(sent) > 0

  def _scatters(self, payload: Payload) -> bool:
    return isinstance(self.compressor.decode, Scatter) and 'indices' in payload

  @_once_per_shape
  def decode_sum(self, payloads: Payload) -> jax.Array:
    """Returns the sum of the leaves that the payloads [workers, ...] stand for.

    It never holds a dense copy per worker.
    """
    if self.compressor.decode_sum is not None:
      total = self.compressor.decode_sum(payloads, self._encoded, self.key)
      return self._to_leaf(total)

    in_one_pass = self.compressor.sum_in_one_pass(self._encoded.shape)
    if in_one_pass is None:
      return self._to_leaf(self._sum_one_by_one(payloads))
    total = jax.lax.platform_dependent(
      payloads, tpu=in_one_pass, default=self._sum_one_by_one
    )
    return self._to_leaf(total)

  def _sum_one_by_one(self, payloads: Payload) -> jax.Array:
    # Sum tiles, if payloads have them, and restore the matrix only once.
    shape = self._encoded.shape
    has_shape = any(p.shape[1:] == shape for p in jax.tree.leaves(payloads))
    if _tiles.are_tiled(shape) and not has_shape:
      shape = _tiles.tiles_of(shape)
    like = jax.ShapeDtypeStruct(shape, self.shape.dtype)

    def decode(payload):
      return self.compressor.decode(payload, like, self.key)

    def add(total, payload):
      return total + decode(payload), None

    workers = jax.tree.leaves(payloads)[0].shape[0]
    first = decode(jax.tree.map(lambda x: x[0], payloads))
    total, _ = jax.lax.scan(
      add, jnp.zeros_like(first), payloads, unroll=min(workers, 8)
    )
    return _tiles.unsplit(total, self._encoded.shape)

  @_once_per_shape
  def senders(self, payloads: Payload, weights: jax.Array) -> jax.Array:
    """Returns for each entry the total weight of the payloads [workers, ...] that send it."""
    if self.compressor.senders is None:
      return jnp.full(self.shape.shape, weights.sum())
    total = self.compressor.senders(payloads, weights, self._encoded, self.key)
    return self._to_leaf(total)

  @property
  def _encoded(self) -> Like:
    """What the compressor sees: the leaf, or a matrix with its entries."""
    if self.compressor.summable or self.compressor.by_feature:
      return self.shape
    shape = _tiles.as_matrix(self.shape.shape)
    return jax.ShapeDtypeStruct(shape, self.shape.dtype)

  def _to_matrix(self, x: jax.Array) -> jax.Array:
    shape = self._encoded.shape
    if x.shape == shape:
      return x
    rows = _tiles.keep_apart_on_tpu(x.reshape(-1, shape[-1]))
    return jnp.pad(rows, ((0, shape[0] - len(rows)), (0, 0)))

  def _to_leaf(self, x: jax.Array) -> jax.Array:
    if x.shape == self.shape.shape:
      return x
    rows = self.shape.size // x.shape[-1]
    return x[:rows].reshape(self.shape.shape)


class TreeCoder(NamedTuple):
  """Encodes and decodes trees of one structure; made by `for_tree`."""

  leaves: tuple[LeafCoder, ...]
  structure: Any

  @shards.part_of_exchange
  def encode(self, tree: PyTree) -> list[Payload]:
    """Returns the payload of every leaf.

    What is rounded is computed once, so that a sender and its receivers decode
    the same.
    """
    arrays = map(jnp.asarray, jax.tree.leaves(tree))
    if devices.platform() == 'gpu':
      return self._encode_last_first(list(arrays))[0]
    payloads = [
      leaf.encode(x) for leaf, x in zip(self.leaves, arrays, strict=True)
    ]
    summable = [leaf.compressor.summable for leaf in self.leaves]
    rounded = jax.lax.platform_dependent(
      [None if adds else p for p, adds in zip(payloads, summable, strict=True)],
      cpu=_tiles.store_on_cpu,
      default=jax.lax.optimization_barrier,
    )
    return [
      p if adds else once
      for p, once, adds in zip(payloads, rounded, summable, strict=True)
    ]

  @shards.part_of_exchange
  def encode_with_error(self, tree: PyTree) -> tuple[list[Payload], PyTree]:
    """Returns the payload of every leaf, and what is lost: tree - C(tree)."""
    arrays = [jnp.asarray(x) for x in jax.tree.leaves(tree)]
    if devices.platform() == 'gpu':
      payloads, arrays = self._encode_last_first(arrays)
      errors = map(LeafCoder.error, self.leaves, arrays, payloads)
      return payloads, self.unflatten(list(errors))
    fast = [
      leaf.encoder_with_error() if x.dtype == jnp.float32 else None
      for leaf, x in zip(self.leaves, arrays, strict=True)
    ]

    is_fast = [function is not None for function in fast]

    def in_turn(chosen, arrays):
      coders = tuple(itertools.compress(self.leaves, chosen))
      coder = TreeCoder(coders, jax.tree.structure(arrays))
      payloads = coder.encode(arrays)
      errors = map(jnp.subtract, arrays, coder.decode(payloads))
      return list(zip(payloads, errors, strict=True))

    def at_once(arrays):
      return [f(x) for f, x in zip(filter(None, fast), arrays, strict=True)]

    # Only leaves with a fast function are traced for two platforms.
    is_slow = [not flag for flag in is_fast]
    results = in_turn(is_slow, list(itertools.compress(arrays, is_slow)))
    if any(is_fast):
      others = jax.lax.platform_dependent(
        list(itertools.compress(arrays, is_fast)),
        tpu=at_once,
        default=functools.partial(in_turn, is_fast),
      )
      indices = itertools.compress(itertools.count(), is_fast)
      for i, result in zip(indices, others, strict=True):
        results.insert(i, result)
    payloads = [payload for payload, _ in results]
    return payloads, self.unflatten([error for _, error in results])

  def _encode_last_first(
    self, arrays: Sequence[jax.Array]
  ) -> tuple[list[Payload], list[jax.Array]]:
    """Returns the payloads and the leaves, in kernels that do not wait for later gradients.

    XLA for GPUs fuses the kernels of several leaves, unless one depends on the other.
    """
    payloads, inputs = [], []
    previous = None
    for leaf, x in reversed(list(zip(self.leaves, arrays, strict=True))):
      if x.size >= _LARGE and isinstance(leaf.compressor.decode, Scatter):
        corner = (0,) * x.ndim  # Such a leaf is stored anyway.
        x = x.at[corner].set(devices.after(previous, x[corner]))
      elif x.size >= _LARGE:
        x = devices.after(previous, x)
      payload = leaf.encode(x)
      if not leaf.compressor.summable:
        payload = jax.lax.optimization_barrier(payload)
      previous = payload if x.size >= _LARGE else previous
      payloads.append(payload)
      inputs.append(x)
    return payloads[::-1], inputs[::-1]

  def decode(self, payloads: Sequence[Payload]) -> PyTree:
    """Returns the tree that the payloads stand for."""
    decoded = [
      leaf.decode(p) for leaf, p in zip(self.leaves, payloads, strict=True)
    ]
    return self.unflatten(decoded)

  def unflatten(self, arrays: Sequence[jax.Array]) -> PyTree:
    """Returns a tree of this structure with the given leaves."""
    return self.structure.unflatten(arrays)


def for_tree(
  compressor: CompressorOrPolicy,
  tree: PyTree,
  key: jax.Array,
  *,
  worker: jax.Array | None = None,
) -> TreeCoder:
  """Returns the coder of trees like the given one.

  Args:
    compressor: the compressor of all leaves, or a policy (`by_leaf`). A leaf
      without a compressor has an empty payload, and decodes to zeros.
    tree: arrays or their shapes.
    key: equal on all workers; each leaf gets its own key from it.
    worker: this worker's index. Then compressors that do not need a shared key
      draw from a key of this worker.

  >>> from jax_dsgd import compressors
  >>> tree = {'kernel': jnp.array([1.0, -5.0, 2.0]), 'bias': jnp.array([3.0])}
  >>> policy = compressors.by_leaf(('kernel', compressors.top_k(k=1)))
  >>> coder = for_tree(policy, tree, jax.random.key(0))
  >>> payloads = coder.encode(tree)
  >>> {name: x.tolist() for name, x in coder.decode(payloads).items()}
  {'bias': [3.0], 'kernel': [0.0, -5.0, 0.0]}
  """
  with_paths, structure = jax.tree_util.tree_flatten_with_path(tree)
  coders = []
  for i, (path, x) in enumerate(with_paths):
    shape = leaves.shape_of(x)
    chosen = compressor_of(compressor, leaves.leaf_name(path), shape) or _UNSENT
    leaf_key = _leaf_key(key, i, None if chosen.shared_key else worker)
    coders.append(LeafCoder(chosen, shape, leaf_key))
  return TreeCoder(tuple(coders), structure)


@jax.jit
def _leaf_key(key: jax.Array, leaf: int, worker: jax.Array | None) -> jax.Array:
  key = jax.random.fold_in(key, leaf)
  return key if worker is None else jax.random.fold_in(key, worker)


def compressor_of(
  compressor: CompressorOrPolicy, path: str, shape: Like
) -> Compressor | None:
  """Returns the compressor of one leaf; None if a policy leaves it unsent."""
  return (
    compressor
    if isinstance(compressor, Compressor)
    else compressor(path, shape)
  )


def _decode_zeros(payload: Payload, like: Like, key: jax.Array) -> jax.Array:
  return jnp.zeros(like.shape, like.dtype)


_UNSENT = Compressor(
  name='unsent',
  encode=lambda key, x: (),
  decode=_decode_zeros,
  decode_sum=_decode_zeros,
)
