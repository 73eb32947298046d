"""Whether a method gives each worker its own model, and which model they all share."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, jaxprs, leaves, notes
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _global_batch
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit.rows import WorkerState


class Kind(NamedTuple):
  """How the workers' models relate to the program's parameters.

  Attributes:
    own: True for each leaf in which the models may differ, and None for the others.
    follows_anchor: whether the method keeps a shared copy of all those leaves.
    has_offsets: whether `WorkerState.offsets` exists.
    has_meter: whether `WorkerState.bytes_sent` does.
  """

  own: PyTree = None
  follows_anchor: bool = False
  has_offsets: bool = False
  has_meter: bool = False


def kind_of(
  workers: WorkerAxis,
  method: optax.GradientTransformationExtraArgs,
  params: PyTree,
) -> Kind:
  """Traces a method to find its `Kind`. The five methods leave out their exchanges."""
  if workers.count == 1:
    return Kind()
  with notes.is_outline(True):
    parts, is_kept = _own_parts(workers, method, params)
  floats = leaves.communicated(params)
  own = jax.tree.map(lambda x: x or None, leaves.pruned(parts.updates, floats))
  own_paths = [path for path, _ in jax.tree.leaves_with_path(own)]
  if own_paths and not parts.communicates:
    raise ValueError(
      f'wrap_optimizer: the method must communicate over the axis {workers.axis_name!r}, as '
      'dsgd.error_feedback(optimizer, axis_name=...) does, got one that sends nothing'
    )
  is_own_anchor = _by_path(parts.state)
  follows_anchor = all(is_own_anchor.get(x) is False for x in own_paths)

  # Users store these fields, so they also exist in cases that no longer need them.
  has_offsets = any(jax.tree.leaves(parts.updates)) or is_kept
  anchors = leaves.fields(parts.state, 'anchor')
  is_whole = [jax.tree.structure(x) for x in anchors] == [
    jax.tree.structure(floats)
  ]
  is_anchored = is_whole and follows_anchor and not is_kept
  return Kind(own, follows_anchor, has_offsets, has_offsets and not is_anchored)


def anchor_of(state: Any, like: PyTree) -> PyTree:
  """Returns some leaves of the model from which a method's rounds start."""
  anchors = _by_path(state)
  return jax.tree.map_with_path(lambda path, _: anchors[path], like)


def with_changes(
  params: PyTree, state: WorkerState
) -> tuple[PyTree, WorkerState]:
  """Moves the anchor where the program has changed its parameters, as by loading or clamping."""
  by_path = dict(jax.tree.leaves_with_path(params))

  def follow(path, anchor):
    x = by_path.get(path)
    if x is None or x.shape != anchor.shape:
      return anchor
    rounding = jnp.finfo(x.dtype).eps * jnp.abs(anchor)
    is_changed = jnp.abs(x - anchor) > jnp.where(state.steps == 0, 0, rounding)
    return jnp.where(is_changed, x, anchor)

  def follow_all(node):
    return node._replace(anchor=jax.tree.map_with_path(follow, node.anchor))

  return params, leaves.map_nodes(
    follow_all, state, lambda node: 'anchor' in getattr(node, '_fields', ())
  )


def _own_parts(
  workers: WorkerAxis,
  method: optax.GradientTransformationExtraArgs,
  params: PyTree,
) -> Any:
  """Traces a method without extra arguments, or else with optax's `value`.

  Returns what differs between workers, and whether it calls `notes.keep_own_models`.
  """

  def trace(**extra):
    def update(updates, state, params=None):
      return method.update(updates, state, params, **extra)

    def check(x):
      tx = optax.GradientTransformation(method.init, update)
      parts = collectives.own_parts(tx, x, workers.axis_name)
      # This finds the trace of `own_parts` in JAX's cache.
      program = jax.make_jaxpr(update)(x, tx.init(x), x).jaxpr
      scopes = (
        str(x.source_info.name_stack) for x in jaxprs.equations(program)
      )
      return parts, any(notes.OWN_MODELS in x for x in scopes)

    return _global_batch.trace_worker(
      workers,
      check,
      params,
      check_vma=False,  # `optax.adafactor` and `optax.MultiSteps` fail with it.
    )

  try:
    try:
      return trace()
    except (TypeError, ValueError) as error:
      if 'value' not in str(error):
        raise
      return trace(value=np.float32(1))
  except (checks.NoGradFnError, checks.NoControlError) as error:
    raise ValueError(
      'wrap_optimizer: the method must not need grad_fn or control: run it with Workers.spmd'
    ) from error


def _by_path(state: Any) -> dict[Any, Any]:
  """Returns the leaves of all anchors in a state; none if two hold the same leaf."""
  anchors = leaves.fields(state, 'anchor')
  found = [x for tree in anchors for x in jax.tree.leaves_with_path(tree)]
  return dict(found) if len(dict(found)) == len(found) else {}
