"""Applies updates to parameters, and turns differences of parameters into updates."""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jax_dsgd import collectives
from jax_dsgd._internal import custom_rules, leaves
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


def run_if(
  condition: jax.Array | bool, step: Callable[[PyTree], PyTree], carry: PyTree
) -> PyTree:
  """Returns `step(carry)` if the condition holds, else `carry`.

  It is a loop of at most one iteration. A loop changes its buffers in place,
  where `lax.cond` would copy them; and under `vmap` the step is not computed if
  no worker needs it. If Python knows the condition, there is no loop.
  """
  if isinstance(condition, bool):
    return collectives.vary_like(step(carry), carry) if condition else carry

  def iterate(loop_state):
    running, carry = loop_state
    return running & False, collectives.vary_like(step(carry), carry)

  def loop(condition, carry):
    return jax.lax.while_loop(lambda x: x[0], iterate, (condition, carry))[1]

  if collectives.cut_axis.value is not None:  # The cut looks for the bare loop.
    return loop(condition, carry)
  return custom_rules.as_branch(
    loop, condition, carry, axis_size=lambda x: collectives.worker_count([x])
  )
