"""Applies updates to parameters, and turns differences of parameters into updates."""

from __future__ import annotations

import jax
import jax.numpy as jnp

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree


def apply_in_float32(params: PyTree, updates: PyTree) -> PyTree:
  """Returns the communicated parameters after the updates, in float32 or wider; None elsewhere."""

  def apply(param, update):
    if not leaves.is_communicated(param):
      return None
    return param.astype(jnp.promote_types(param.dtype, jnp.float32)) + update

  return jax.tree.map(apply, params, updates)


def as_updates(
  displacements: PyTree, updates: PyTree, params: PyTree
) -> PyTree:
  """Casts displacements of the communicated parameters to updates, and completes them.

  Updates are at least as precise as the parameters, so that the mean over
  workers is preserved.
  """

  def cast(update, param, displacement):
    return displacement.astype(jnp.promote_types(update.dtype, param.dtype))

  cast_displacements = jax.tree.map(
    cast,
    leaves.communicated(updates, params),
    leaves.communicated(params),
    displacements,
  )
  return leaves.merge(cast_displacements, updates)


def apply_updates(params: PyTree, updates: PyTree) -> PyTree:
  """Adds the updates to communicated leaves, and returns the others unchanged."""
  return jax.tree.map(
    lambda x, u: (x + u).astype(x.dtype) if leaves.is_communicated(x) else x,
    params,
    updates,
  )
