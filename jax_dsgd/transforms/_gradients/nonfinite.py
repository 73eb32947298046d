"""Skips steps with NaN or infinite updates, on all workers together."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd.transforms._base import sparse
from jax_dsgd.transforms._base.arguments import with_extra_args


class SkipState(NamedTuple):
  """The state of `skip_nonfinite`."""

  skipped: jax.Array  # steps skipped so far, int32
  consecutive: jax.Array  # steps skipped since the last good one, int32
  inner: Any  # the state of the wrapped transform

  optimizer_fields = ('inner',)  # See `checkpoint.from_dense`


def skip_nonfinite(
  inner: optax.GradientTransformation, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Skips a step on all workers if a NaN or an infinity appears on any of them.

  It looks at the gradients, and at the updates and the state that `inner` makes
  of them, since some methods take further gradients themselves. In a skipped
  step the updates are zeros, and the inner state, with its memories, counters
  and keys, does not change. It never accepts a bad step, however many there are
  in a row: read `consecutive`, and stop the run.

  Use it instead of `optax.apply_if_finite`, of `should_skip_update_fn` in
  `optax.MultiSteps`, and of other wrappers that decide from the values of one
  worker. Around a transform that communicates, these run forever or abort on a
  mesh after one NaN on one worker, and `runtime` refuses them there. What it
  cannot find is listed in `collectives.require_uniform_branches`; emulated
  workers always run, but the others receive the NaN.

  Args:
    inner: the transform of good steps. Wrap the whole chain, communication
      included, so that no NaN enters a memory.
    axis_name: the workers' axis.

  Returns:
    A transform. Sends 4 bytes per step to all workers, so with it even gossip
    and local steps wait for every worker. If that costs too much, wrap the
    local part of the chain in `optax.apply_if_finite` instead. A skipped step
    sends as much as any other, which `ledger.bytes_sent` does not count. During
    a step it needs memory for a second copy of the inner state.

  >>> tx = skip_nonfinite(optax.sgd(1.0), axis_name='workers')
  >>> gradients = jnp.array([1.0, jnp.nan])
  >>> state = jax.vmap(tx.init)(jnp.zeros(2))
  >>> updates, state = jax.vmap(tx.update, axis_name='workers')(gradients, state)
  >>> updates.tolist(), state.skipped.tolist()
  ([0.0, 0.0], [1, 1])
  """
  inner = fronts.clipping_inside(
    with_extra_args('skip_nonfinite: inner', inner)
  )

  def init(params):
    state = SkipState(
      skipped=jnp.zeros((), jnp.int32),
      consecutive=jnp.zeros((), jnp.int32),
      inner=inner.init(params),
    )
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None, **extra):
    new_updates, inner_state = inner.update(
      updates, state.inner, params, **extra
    )

    # All workers agree, and always after the same communication.
    own_vote = (
      _is_finite(updates)
      & _is_finite(new_updates)
      & _stays_finite(state.inner, inner_state)
    )
    is_good = collectives.all_agree(own_vote, axis_name)

    new_updates, inner_state = sparse.step_if(
      is_good, new_updates, inner_state, state.inner
    )
    is_bad = 1 - is_good.astype(jnp.int32)
    new_state = SkipState(
      skipped=state.skipped + is_bad,
      consecutive=(state.consecutive + 1) * is_bad,
      inner=inner_state,
    )
    return new_updates, new_state

  return optax.GradientTransformationExtraArgs(init, update)


def _is_finite(tree: PyTree) -> jax.Array:
  """Whether all floats of a tree are finite."""
  arrays = jax.tree.leaves(leaves.communicated(sparse.values_of(tree)))
  return jnp.array([jnp.isfinite(x).all() for x in arrays], bool).all()


def _stays_finite(state: PyTree, new_state: PyTree) -> jax.Array:
  """Whether all floats that were finite still are; some states start at infinity."""
  was_finite = jax.tree.map(jnp.isfinite, leaves.communicated(state))
  return _is_finite(
    jax.tree.map(
      lambda x, finite: jnp.where(finite, x, 0),
      leaves.communicated(new_state),
      was_finite,
    )
  )
