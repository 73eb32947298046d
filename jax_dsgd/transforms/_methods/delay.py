"""Applies the result of an exchange one step late, so that it overlaps the next gradient."""

from __future__ import annotations

import functools
import warnings
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, shards, tags
from jax_dsgd._internal.formats import stored_nodes
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd._internal.optimizers.introspection import Step, add_decay
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._base.updates import as_updates, run_if
from jax_dsgd.transforms._methods import (
  exchanges,
  shared_norm,
  statistics,
  step_gain,
)
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.pipeline import UpdatePipeline
from jax_dsgd.transforms._methods.recipe import Recipe
from jax_dsgd.transforms._methods.sender import (
  exchange_count,
  exchange_state,
  map_residual,
)


class DelayState(NamedTuple):
  """The state of `one_step_late`."""

  anchor: PyTree  # the shared model, in float32; equal on all workers
  inner: Any
  exchange: Any
  norms: Any = None  # a `NormState`; None in a pickle of 0.8.0 or earlier

  linear = ('anchor',)  # See `membership`
  optimizer_fields = ('inner',)  # See `checkpoint.from_dense`


def one_step_late(
  method: UpdatePipeline,
) -> optax.GradientTransformationExtraArgs:
  """Runs the stages of `pipeline`, but each worker uses its own step until the mean arrives.

      x_w <- a + d + g u_w + c_w;   a <- a + d + exchange(g u_w + c_w / 4)

  Here u_w is the optimizer's step for the gradient at x_w, and d its weight decay at the anchor a.
  Every step starts from the anchor, so the models differ by about one step.

  A worker's own step has the gain g too, or the mean model would lag behind the anchor. There are
  two exceptions: the vote's gain only arrives with its result, and Muon's matrices reach a lower
  loss without a gain.

  The term c_w is 0, unless the program has moved x_w further from a than a step could, as by
  loading or clamping. The anchor then follows, without a residual in those entries.
  """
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
    return DelayState(
      # A copy, since the caller may donate both the parameters and the state.
      anchor=jax.tree.map(jnp.copy, floats),
      inner=method.optimizer.init(params),
      exchange=method.init_state(params),
      norms=shared_norm.init_norms(params),
    )

  @tags.tag_axes(method.axis_name)
  @fronts.method_update
  def update(updates, state, params=None, **extra):
    _require_all_workers(params, extra)
    stored_nodes.require_current(state)
    warn_on_mesh()
    floats = leaves.communicated(params)
    agreement, exchange = method.unpack_state(state.exchange)

    # A program may load its weights after `init`, so the first step sets the anchor.
    is_first = exchanges.is_first_exchange(exchange_state(exchange))
    is_first = collectives.assume_equal(is_first)
    start = collectives.assume_equal(leaves.at_least_float32(floats))
    anchor = leaves.select(is_first, start, state.anchor)

    # The optimizer sees the anchor, so that its weight decay is equal on all workers.
    shared = leaves.merge(optax.tree.cast_like(anchor, floats), params)
    traced = method.trace_optimizer(updates, state.inner, shared, extra)
    traits = traced.traits
    grads, exchange = method.correct_gradient(traced, exchange)
    method.divide_gradients(traced, updates, state.exchange)
    sharing, _ = method.share_statistics(
      traced, grads, state.norms, exchange_count(exchange)
    )
    step = traced.step()
    anchor = leaves.merge(trained_leaves(anchor, traits), start)
    steps, signs = method.apply_gain(
      step.steps,
      updates,
      traced,
      state.exchange,
      extra,
      shared,
      is_delayed=True,
    )
    steps = method.follow_dual(steps, traced, step.state, exchange)
    own_steps = jax.tree.map(
      lambda x, u, gained: u if x.is_any_muon else gained,
      traits,
      step.steps,
      steps,
    )
    step = step._replace(steps=steps)
    change_of = functools.partial(_external_change, method.recipe)
    changes = jax.tree.map(change_of, floats, anchor, steps)
    arguments = (step, signs, sharing), traits, changes, shared, extra
    advance = functools.partial(_advance_anchor, method, *arguments)

    # A site runs a loop in the background, with all its messages and counters. The
    # condition is an array, since `run_if` makes no loop for a Python bool.
    packed = method.pack_state(agreement, exchange)
    carry = anchor, packed, sharing.take(step.state), state.norms
    new_anchor, stored, moments, norms = run_if(jnp.array(True), advance, carry)

    # Nothing below may read the loop's results, or the step would wait for them.
    start = optax.tree.add(add_decay(anchor, step.decay), changes)
    delta = optax.tree.add(optax.tree.sub(start, floats), own_steps)
    delta = leaves.merge(
      trained_leaves(delta, traits), add_decay(step.steps, step.decay)
    )
    new_state = DelayState(
      anchor=new_anchor,
      inner=statistics.put(moments, step.state),
      exchange=stored,
      norms=norms,
    )
    delta = tags.tag_final_updates(delta)
    return as_updates(delta, step.updates, params), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def _advance_anchor(
  method: UpdatePipeline,
  own: tuple[Step, step_gain.SignSample | None, statistics.Sharing],
  traits: PyTree,
  changes: PyTree,
  params: PyTree,
  extra: dict[str, Any],
  carry: tuple[Any, ...],
) -> tuple[Any, ...]:
  """Moves the anchor by stages 4 and 5, given the results of stages 2 and 3."""
  anchor, stored, moments, norms = carry
  agreement, exchange = method.unpack_state(stored)
  step, signs, sharing = own
  agreement = method.update_agreement(agreement, signs, None, exchange)
  decay, rest, exchange = method.share_decay(
    step.decay, traits, exchange, params
  )

  # A change is sent again until the anchor has followed, so a residual would count it twice.
  def with_change(u, c):
    return (u + method.recipe.change_release * c).astype(u.dtype)

  steps = jax.tree.map(with_change, add_decay(step.steps, rest), changes)
  exchange = map_residual(
    lambda c, e: jnp.where(c == 0, e, 0), changes, exchange
  )

  extra = method.attach_signs(extra, signs)
  shared = sharing, sharing.margins(moments), norms
  sent, averages = method.send_steps(
    steps, traits, exchange, params, extra, shared
  )
  anchor = optax.tree.add(add_decay(anchor, decay), sent.result)
  stored = method.pack_state(agreement, sent.state)
  return anchor, stored, sharing.fit(moments, averages), averages.norms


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
  return jnp.where(is_changed, gap - largest * jnp.sign(gap), 0)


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
