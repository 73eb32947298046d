"""Compresses a leaf in one chunk per worker.

XLA for TPU takes seconds to compile each reshape to or from a few long rows,
[workers, entries]. So long vectors are never stacked there: a loop encodes one
chunk at a time, and payloads travel in rows of 128 entries.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, compressors
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

Like = jax.ShapeDtypeStruct

LANES = 128
_BLOCK = 256  # Rows of a quantizer's usual block need no change of layout.
# The least size of a long vector, to which padding to whole rows adds less than 1 %
LONG = 1 << 14


@functools.cache
def chunk_like(shape: tuple[int, ...], workers: int, whole_axes: int) -> Like:
  """Returns the shape of a leaf's chunks, see `leaves.to_chunks`."""
  chunks = jax.eval_shape(
    lambda: leaves.to_chunks(jnp.zeros(shape), workers, whole_axes)
  )
  return Like(chunks.shape[1:], jnp.float32)


def joined(x: jax.Array, workers: int, chunk: Like) -> jax.Array:
  """Returns a leaf as its chunks, concatenated along the first axis."""
  rows, *rest = _part_shape(chunk)
  if x.size % math.prod(rest):
    x = jnp.pad(x.ravel(), (0, -x.size % math.prod(rest)))
  parts = x.reshape(-1, *rest)
  return jnp.pad(
    parts, [(0, workers * rows - len(parts))] + [(0, 0)] * len(rest)
  )


def chunk_at(parts: jax.Array, index: jax.Array, chunk: Like) -> jax.Array:
  """Returns one chunk of a leaf from `joined`."""
  rows = _part_shape(chunk)[0]
  return jax.lax.dynamic_slice_in_dim(parts, index * rows, rows).reshape(
    chunk.shape
  )


def chunk_of(
  x: jax.Array, index: jax.Array, chunk: Like, workers: int
) -> jax.Array:
  """Returns one chunk of a leaf."""
  return chunk_at(joined(x, workers, chunk), index, chunk)


def with_chunk(
  x: jax.Array, index: jax.Array, chunk: jax.Array, workers: int
) -> jax.Array:
  """Returns a leaf with one of its chunks replaced."""
  like = Like(chunk.shape, chunk.dtype)
  part = chunk.reshape(_part_shape(like))
  parts = jax.lax.dynamic_update_slice_in_dim(
    joined(x, workers, like), part, index * len(part), 0
  )
  return _unpadded(parts, x)


def through_lanes(x: jax.Array) -> jax.Array:
  """Returns x via rows of 128, through which a TPU reshapes a long vector faster."""
  if not _is_long(x) or x.size % LANES:
    return x
  rows = jax.lax.platform_dependent(
    x.reshape(-1, LANES), tpu=jax.lax.optimization_barrier, default=lambda x: x
  )
  return rows.reshape(x.shape)


@dataclasses.dataclass(frozen=True)
class ChunkCoder:
  """The compressors of a leaf's chunks, which take the key of the leaf.

  Chunk i has that key with i folded in, so its senders and its owner agree.
  """

  compressor: compressors.Compressor
  chunk: Like
  workers: int

  @functools.cached_property
  def one(self) -> compressors.Compressor:
    """The compressor of one chunk, whose index is folded into the key already."""
    return self._compressor(
      encode=lambda key, x: self._encode(key, through_lanes(x)),
      decode=lambda payload, like, key: through_lanes(
        self._decode(payload, key)
      ),
      decode_sum=self._decode_sum,
      encode_with_error=lambda shape: self._encoder_with_error(),
      senders=self._nonzeros,
    )

  @functools.cached_property
  def all(self) -> compressors.Compressor:
    """The compressor of the whole leaf, whose payloads are [workers, ...]."""

    def with_error(shape):
      encode = self._encoder_with_error()
      if encode is None or self._needs_loop:
        return None

      def encode_leaf(key, x):
        payloads, errors = jax.vmap(encode)(self._keys(key), self._stack(x))
        return payloads, _unpadded(errors, x)

      return encode_leaf

    return self._compressor(
      encode=self._encode_all,
      decode=self._decode_all,
      encode_with_error=with_error,
    )

  def _compressor(self, **functions: Any) -> compressors.Compressor:
    return compressors.Compressor(
      name=self.compressor.name,
      summable=self.compressor.summable,
      by_feature=True,  # Leaves keep their axes.
      **functions,
    )

  def _leaf(self, key: Any) -> compressors.LeafCoder:
    return compressors.LeafCoder(self.compressor, self.chunk, key)

  @functools.cached_property
  def _payload(self) -> PyTree:
    """The shapes of a chunk's payload, before `_to_lanes`."""
    shapes = jax.eval_shape(
      lambda x: self._leaf(jax.random.key(0)).encode(x), self.chunk
    )
    return jax.tree.map(leaves.shape_of, shapes)

  @property
  def _needs_loop(self) -> bool:
    return any(map(_is_long, jax.tree.leaves((self.chunk, self._payload))))

  def _encode(self, key: jax.Array, x: jax.Array) -> PyTree:
    return jax.tree.map(_to_lanes, self._leaf(key).encode(x))

  def _encoder_with_error(self) -> Callable[..., Any] | None:
    def encode(key, x):
      function = self._leaf(key).encoder_with_error()
      assert function is not None
      payload, error = function(x)
      return jax.tree.map(_to_lanes, payload), error

    return self._leaf(None).encoder_with_error() and encode

  def _restore(self, payload: PyTree) -> PyTree:
    return jax.tree.map(_unpadded, payload, self._payload)

  def _decode(self, payload: PyTree, key: jax.Array) -> jax.Array:
    return self._leaf(key).decode(self._restore(payload))

  def _decode_sum(
    self, payloads: PyTree, like: Like, key: jax.Array
  ) -> jax.Array:
    def at_once(payloads):
      return self._leaf(key).decode_sum(jax.vmap(self._restore)(payloads))

    if self.compressor.decode_sum is not None:
      return at_once(payloads)

    def in_turn(payloads):
      part = _part_shape(self.chunk)
      total = _sum_of(lambda p: self._decode(p, key).reshape(part), payloads)
      return through_lanes(total.reshape(self.chunk.shape))

    return self._either(in_turn, at_once, payloads)

  def _nonzeros(
    self, payloads: PyTree, weights: jax.Array, like: Like, key: jax.Array
  ) -> jax.Array:
    def count(message):
      payload, weight = message
      return weight * (self._decode(payload, key) != 0)

    return _sum_of(count, (payloads, weights))

  def _keys(self, key: jax.Array) -> jax.Array:
    return jax.vmap(jax.random.fold_in, (None, 0))(
      key, jnp.arange(self.workers)
    )

  def _stack(self, x: jax.Array) -> jax.Array:
    return joined(x, self.workers, self.chunk).reshape(-1, *self.chunk.shape)

  def _either(
    self, in_turn: Callable[..., Any], at_once: Callable[..., Any], x: PyTree
  ) -> Any:
    if not self._needs_loop:
      return at_once(x)
    return jax.lax.platform_dependent(x, tpu=in_turn, default=at_once)

  def _encode_all(self, key: jax.Array, x: jax.Array) -> PyTree:
    def in_turn(x):
      parts = joined(x, self.workers, self.chunk)

      def encode(i):
        return self._encode(
          jax.random.fold_in(key, i), chunk_at(parts, i, self.chunk)
        )

      return jax.lax.map(encode, jnp.arange(self.workers))

    def at_once(x):
      return jax.vmap(self._encode)(self._keys(key), self._stack(x))

    return self._either(in_turn, at_once, x.astype(jnp.float32))

  def _decode_all(
    self, payloads: PyTree, like: Like, key: jax.Array
  ) -> jax.Array:
    rows, *rest = _part_shape(self.chunk)

    def in_turn(payloads):
      def decode(i):
        payload = jax.tree.map(lambda x: x[i], payloads)
        return self._decode(payload, jax.random.fold_in(key, i)).reshape(
          rows, *rest
        )

      def place(i, parts):
        return jax.lax.dynamic_update_slice_in_dim(
          parts, decode(i), i * rows, 0
        )

      first = decode(0)
      zeros = jnp.zeros((self.workers * rows, *rest), first.dtype)
      zeros = collectives.vary_like(zeros, first)
      return _unpadded(jax.lax.fori_loop(0, self.workers, place, zeros), like)

    def at_once(payloads):
      return _unpadded(jax.vmap(self._decode)(payloads, self._keys(key)), like)

    return self._either(in_turn, at_once, payloads)


chunk_coder = leaves.cached(ChunkCoder)


def _sum_of(function: Callable[[PyTree], jax.Array], rows: PyTree) -> jax.Array:
  """Sums a function over the leading axis, one row at a time."""
  zeros = jnp.zeros_like(function(jax.tree.map(lambda x: x[0], rows)))
  return jax.lax.scan(
    lambda total, x: (total + function(x), None), zeros, rows
  )[0]


def _part_shape(chunk: Like) -> tuple[int, ...]:
  """Returns the shape of a chunk as a vector or a matrix."""
  columns = chunk.shape[-1]
  if _is_long(chunk) and columns % _BLOCK == 0:
    columns = _BLOCK
  return (
    (columns,) if chunk.size == columns else (chunk.size // columns, columns)
  )


def _is_long(x: Any) -> bool:
  return x.size >= LONG and x.size == x.shape[-1]


def in_lanes(vectors: list[jax.Array]) -> jax.Array:
  """Concatenates vectors. A long result is padded to whole rows of 128 entries."""
  size = sum(x.size for x in vectors)
  if size < LONG:
    return jnp.concatenate(vectors)
  padding = jnp.zeros(-size % LANES, vectors[0].dtype)
  return jnp.concatenate([*vectors, padding]).reshape(-1, LANES)


def _to_lanes(x: jax.Array) -> jax.Array:
  if not _is_long(x):
    return x
  return jnp.pad(x.ravel(), (0, -x.size % LANES)).reshape(-1, LANES)


def _unpadded(x: jax.Array, like: Any) -> jax.Array:
  """Returns the first entries in the shape of `like`; whole rows are not flattened."""
  if x.shape == like.shape:
    return x
  if x.shape[-1:] != like.shape[-1:]:
    return leaves.from_rows(x, like)
  columns = x.shape[-1]
  return x.reshape(-1, columns)[: like.size // columns].reshape(like.shape)
