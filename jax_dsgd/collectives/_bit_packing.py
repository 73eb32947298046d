"""The words in which numbers of different types share a buffer."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp


def as_words(x: jax.Array, word: Any, row_axes: int) -> jax.Array:
  """Returns the bits of a leaf, [*rows, words]; the last word may end with zeros."""
  flat = x.reshape(*x.shape[:row_axes], -1)
  if word.itemsize > x.dtype.itemsize:
    missing = -flat.shape[-1] % (word.itemsize // x.dtype.itemsize)
    flat = jnp.pad(flat, [(0, 0)] * row_axes + [(0, missing)])
  return flat.view(word)


_WORDS = {bits: jnp.dtype(f'uint{bits}') for bits in (8, 16, 32)}


def word_of(dtype: Any) -> Any:
  """Returns the unsigned integer of a number's size; dtypes that are no plain numbers as is."""
  is_plain = jnp.issubdtype(dtype, jnp.floating) or jnp.issubdtype(
    dtype, jnp.integer
  )
  return (
    _WORDS.get(jax.dtypes.itemsize_bits(dtype), dtype) if is_plain else dtype
  )


def with_shared_word(words: list[Any], arrays: list[jax.Array]) -> list[Any]:
  """Returns for all numbers the word that most bytes have.

  Gloo sends one buffer after the other, and each costs its latency.
  """
  sizes = dict.fromkeys(_WORDS.values(), 0)
  for word, x in zip(words, arrays, strict=True):
    if word in sizes:
      sizes[word] += x.nbytes
  shared = max(sizes, key=lambda word: sizes[word])
  return [shared if word in sizes else word for word in words]
