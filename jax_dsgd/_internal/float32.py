"""Float32 states for the adaptive optimizers that the library builds. Private to it."""

from __future__ import annotations

import jax
import optax

from jax_dsgd._internal import leaves


def in_float32(
  tx: optax.GradientTransformation,
) -> optax.GradientTransformation:
  """Runs an optimizer in float32 or wider: in bfloat16, Adam's second moment cannot decay."""

  def widen(tree):
    floats = leaves.at_least_float32(leaves.communicated(tree))
    return leaves.merge(floats, tree)

  def narrow(new, old):
    return new.astype(old.dtype) if leaves.is_communicated(old) else new

  def update(updates, state, params=None):
    new_updates, state = tx.update(widen(updates), state, widen(params))
    return jax.tree.map(narrow, new_updates, updates), state

  return optax.GradientTransformation(
    lambda params: tx.init(widen(params)), update
  )
