"""Applies the result of an exchange one step late, so that it overlaps the next gradient."""

from __future__ import annotations

import dataclasses
import functools
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import buffers, leaves, shards, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.branches import run_if
from jax_dsgd._internal.optimizers.introspection import add_decay
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._base.updates import as_updates
from jax_dsgd.transforms._methods import states, statistics
from jax_dsgd.transforms._methods.communicate import communicate
from jax_dsgd.transforms._methods.every_step import share_decay
from jax_dsgd.transforms._methods.exchanges import Message
from jax_dsgd.transforms._methods.local_step import Local, local_step
from jax_dsgd.transforms._methods.method import Extra, Method
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.recipe import Recipe
from jax_dsgd.transforms._methods.states import (
  DelayState,  # noqa: F401 (Pickled states name their classes by this path.)
  Working,
)


def one_step_late(method: Method) -> optax.GradientTransformationExtraArgs:
  """Returns the transform in which each worker uses its own step until the mean arrives.

      x_w <- a + d + g u_w + c_w;   a <- a + d + exchange(g u_w + c_w / 4)

  Here u_w is the optimizer's step for the gradient at x_w, and d its weight decay at the anchor a.
  Every step starts from the anchor, so the models differ by about one step.

  A worker's own step has the gain g too, or the mean model would lag behind the anchor. There are
  two exceptions: the vote's gain only arrives with its result, and Muon's matrices reach a lower
  loss without a gain.

  The term c_w is 0, unless the program has moved x_w further from a than a step could, as by
  loading or clamping. The anchor then follows, without a residual in those entries.
  """
  method = dataclasses.replace(method, limits_gain=True)
  has_warned = False

  def warn_on_mesh():
    nonlocal has_warned
    if _is_on_mesh(method.axis_name) and not has_warned:
      warnings.warn(
        f'{method.name}: on a mesh, delay=1 overlaps nothing, but still costs steps and a copy of '
        'the model; use delay=0, unless you train across sites',
        stacklevel=3,
      )
      has_warned = True

  def init(params):
    floats = leaves.at_least_float32(leaves.communicated(params))
    return method.init(params)._replace(anchor=leaves.model_copy(floats))

  def update(updates, working, params, extra):
    _require_all_workers(params, extra)
    warn_on_mesh()
    floats = leaves.communicated(params)

    # A program may load its weights after `init`, so the first step sets the anchor.
    is_first = collectives.assume_equal(working.is_first_exchange)
    start = collectives.assume_equal(leaves.at_least_float32(floats))
    anchor = leaves.select(is_first, start, working.anchor)

    # The optimizer sees the anchor, so that its weight decay is equal on all workers.
    shared = leaves.merge(optax.tree.cast_like(anchor, floats), params)
    local, working = local_step(method, updates, working, shared, extra)
    traits, plain = local.traced.traits, local.plain
    anchor = leaves.merge(trained_leaves(anchor, traits), start)
    change_of = functools.partial(_external_change, method.recipe)
    changes = jax.tree.map(change_of, floats, anchor, local.steps)

    # A site runs a loop in the background, with all its messages and counters. The
    # condition is an array, since `run_if` makes no loop for a Python bool.
    args = method, local, changes, shared, extra
    moments = local.sharing.take(working.optimizer)
    new = working._replace(anchor=anchor, optimizer=moments)
    new = run_if(jnp.array(True), functools.partial(_advance, *args), new)
    new = new._replace(optimizer=statistics.put(new.optimizer, plain.state))

    # Nothing below may read the loop's results, or the step would wait for them.
    own_steps = jax.tree.map(
      lambda x, u, gained: u if x.is_any_muon else gained,
      traits,
      plain.steps,
      local.steps,
    )
    start = optax.tree.add(add_decay(anchor, plain.decay), changes)
    delta = optax.tree.add(optax.tree.sub(start, floats), own_steps)
    delta = leaves.merge(
      trained_leaves(delta, traits), add_decay(local.steps, plain.decay)
    )
    delta = tags.tag_final_updates(delta)
    return as_updates(delta, plain.updates, params), new

  return method.transform(init, update, states.DELAYED)


def _advance(
  method: Method,
  local: Local,
  changes: PyTree,
  params: PyTree,
  extra: Extra,
  working: Working,
) -> Working:
  """Moves the anchor by the exchange. Of the optimizer, `working` has only the shared moments."""
  steps, decay, working = share_decay(method, local, working, params)

  # A change is sent again until the anchor has followed, so a residual would count it twice.
  def with_change(u, c):
    return (u + method.recipe.change_release * c).astype(u.dtype)

  steps = jax.tree.map(with_change, steps, changes)
  is_same = jax.tree.map(lambda c: c == buffers.ZERO, changes)
  working = working.map_residual(
    lambda x, e: jnp.where(x, e, buffers.ZERO), is_same
  )

  message = Message(steps, local.traced.traits, params, extra, local.signs)
  sharing, moments = local.sharing, working.optimizer
  mean, averages, working = communicate(
    method, message, working, sharing, sharing.margins(moments)
  )
  return working._replace(
    anchor=optax.tree.add(add_decay(working.anchor, decay), mean),
    optimizer=sharing.fit(moments, averages),
    norms=averages.norms,
  )


@shards.part_of_exchange
def _external_change(
  recipe: Recipe, x: jax.Array, anchor: jax.Array, step: jax.Array
) -> jax.Array:
  """Returns x - a where neither the last exchange nor rounding explains it, less one step.

  Subtracting a step brings back a worker that was merely left far away, as by a falling learning
  rate. At a learning rate of 0, a share of the largest weight takes the place of the step.
  """
  largest = jnp.abs(step).max().astype(anchor.dtype)
  at_rest = recipe.change_in_weights * jnp.abs(anchor).max()
  largest = jnp.where(largest > 0, largest, at_rest / recipe.change_in_steps)
  explained = recipe.change_in_steps * largest
  gap = x - anchor
  is_changed = abs(gap) > explained + jnp.finfo(x.dtype).eps * abs(anchor)
  return jnp.where(is_changed, gap - largest * jnp.sign(gap), buffers.ZERO)


def _is_on_mesh(axis_name: str) -> bool:
  """Whether several workers share a mesh. Emulated ones are analyzed on a mesh without devices."""
  return (
    collectives.worker_count(axis_name) > 1
    and not collectives.is_emulated(axis_name)
    and jax.sharding.get_abstract_mesh().abstract_device is not None
  )


def _require_all_workers(params: PyTree, extra: dict[str, Any]) -> None:
  require_params('delay=1', params)
  if control_field(extra, 'active') is not None:
    raise ValueError(
      'delay must be 0 with control.active, as under a policy, got 1: a delayed '
      'exchange needs every worker in every step'
    )
