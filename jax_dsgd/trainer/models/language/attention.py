"""Causal attention."""

from __future__ import annotations

import jax


def plain(query: jax.Array, key: jax.Array, value: jax.Array) -> jax.Array:
  """Returns causal attention by XLA's own operations, which hold all T x T scores."""
  return jax.nn.dot_product_attention(query, key, value, is_causal=True)


fused = plain
