"""The mean over workers."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import checks, costs, leaves, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base import sparse
from jax_dsgd.transforms._base.control import contribution_weight, control_field
from jax_dsgd.transforms._mean.buckets import (
  Buckets,
  leaf_numbers,
  require_buckets,
)

Weights = Sequence[float] | np.ndarray | Callable[[jax.Array], jax.Array]


class MeanState(NamedTuple):
  """The state of `mean_over`."""

  count: jax.Array  # means so far, int32
  bytes_sent: jax.Array  # see `ledger.bytes_sent`

  optimizer_fields = ()  # See `checkpoint.from_dense`


def mean_over(
  axis_name: collectives.Axes,
  *,
  weights: Weights | None = None,
  inner_axis_name: str | None = None,
  program: costs.Program | None = None,
  dtype: str | None = None,
  buckets: Buckets | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages updates over workers.

      u' = sum_w weight_w u_w / sum_w weight_w

  A worker of weight zero contributes nothing, not even a NaN, but receives the
  mean. If all weights are zero, the updates are zeros, so that workers with one
  model keep one model; `skip_empty` also stops a momentum behind the mean.
  Integer, boolean and zero-size leaves are returned unchanged. With `control`,
  the weight of a worker is multiplied by `control.weight`, and is 0 if the
  worker is not active. With `control.mask` each entry is averaged over the
  workers that hold it:

      u'_i = sum_w weight_w mask_wi u_wi / sum_w weight_w mask_wi

  Args:
    axis_name: the workers' axis; or several axes of a mesh that hold the workers
      together, from the outermost.
    weights: None for a plain mean; one nonnegative number per worker, such as
      its number of examples; or a schedule from the count of means so far to
      float32 [workers].
    inner_axis_name: the axis of workers in a node, if axis_name is that of
      nodes: then the mean is over all workers, and each sends only its piece of
      the leaves to other nodes. Not together with weights.
    program: how workers on several axes are summed, such as the program of
      `planning.plan_mesh` or `planning.plan_torus`; None for one all-reduce.
      Emulated workers compute the same sum without it.
    dtype: None to send and sum each leaf in its own dtype; 'bfloat16' or
      'float16' for half of float32's bytes. The mean is divided and returned in
      the leaf's dtype. In float16, values above 65,504 become infinite.
    buckets: the leaves that are sent together, in the order of sending, so that
      the first all-reduces overlap with the backward pass. Each entry is the
      number of a communicated leaf in the order of `jax.tree.leaves`, as from
      `planning.plan_schedule`, or a pattern of paths, as for file names. None
      leaves that to XLA.

  Returns:
    A transform. Sends each communicated leaf once per step, in one all-reduce
    per dtype and bucket. With L workers in a node, it sends each leaf and an L-th
    of it inside the node, and an L-th between nodes. A program sends what its
    instructions say. With masks, `bytes_sent` counts the values that a worker
    holds, and its mask as bits; the program sends all values twice, because
    arrays have fixed shapes. State: counters.

  Raises:
    ValueError: another dtype; a negative or non-finite weight; an inner axis
      together with weights or a program; not one weight per worker, axes that
      are not the levels of the program, or a leaf that is not in exactly one
      bucket (when first called); updates that are already summed
      (see `collectives.require_varying`).

  >>> tx = optax.chain(mean_over('workers'), optax.sgd(1.0))
  >>> x = jnp.zeros((4, 2))
  >>> state = jax.vmap(tx.init)(x)
  >>> gradients = jnp.arange(4.0)[:, None] * jnp.ones((4, 2))
  >>> jax.vmap(tx.update, axis_name='workers')(gradients, state)[0][0].tolist()
  [-1.5, -1.5]
  """
  if inner_axis_name is not None:
    for name, value in (('weights', weights), ('program', program)):
      if value is not None:
        raise ValueError(
          f'mean_over: {name} must be None with an inner axis, got {value!r}'
        )
  if program is not None:
    example = 'a program, such as planning.torus(8, 4)'
    checks.instance('mean_over: program', program, costs.Program, example)
  if dtype is not None:
    checks.choice('mean_over: dtype', dtype, ('bfloat16', 'float16'))
  if buckets is not None:
    require_buckets(buckets)
  weight_at = None if weights is None else _weight_schedule(weights, axis_name)

  def init(params):
    state = MeanState(
      count=jnp.zeros((), jnp.int32), bytes_sent=ledger.new_meter()
    )
    return collectives.vary_like_any(state, params)

  @tags.tag_axes(axis_name, inner_axis_name)
  def update(updates, state, params=None, **extra):
    sent = leaves.communicated(updates, params)
    sparse.require_dense('mean_over', sent)
    collectives.require_varying(sent, axis_name, params)
    members = None if buckets is None else leaf_numbers(buckets, sent)

    # This worker's weight; None for a plain mean.
    weight = None if weight_at is None else weight_at(state.count)
    control_weight = contribution_weight(extra)
    if control_weight is not None:
      weight = control_weight if weight is None else weight * control_weight

    axes, add_up, messages = _route(
      optax.tree.cast(sent, dtype), axis_name, inner_axis_name, program, members
    )
    mask = control_field(extra, 'mask')
    if mask is not None:
      mask = _mask_of(sent, mask)
      bytes_sent = exchange.count_held(state.bytes_sent, sent, mask, axes)
      new_state = _after(state, sent, bytes_sent)
      mean = collectives.in_buckets(
        lambda x: collectives.mean_of_holders(
          x, _mask_of(x, mask), axes, weight
        ),
        sent,
        members or [range(len(jax.tree.leaves(sent)))],
      )
      return leaves.merge(mean, updates), new_state

    if weight is not None and jax.tree.leaves(sent):
      workers = collectives.worker_count(axis_name)
      messages.append(('all-reduce', 4, workers))
    bytes_sent = exchange.count_messages(state.bytes_sent, messages)
    new_state = _after(state, sent, bytes_sent)
    mean = collectives.mean(
      sent, axes, weight, add_up=add_up, own_if_empty=False, dtype=dtype
    )
    return leaves.merge(mean, updates), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def _mask_of(tree: PyTree, mask: PyTree) -> PyTree:
  """Returns the mask of the leaves of a tree, which may be some of those that the mask has."""
  by_path = dict(jax.tree_util.tree_leaves_with_path(mask))
  return jax.tree_util.tree_map_with_path(lambda path, x: by_path[path], tree)


def _after(state: MeanState, sent: PyTree, bytes_sent: jax.Array) -> MeanState:
  with tags.tag_dense_size(sent):
    return MeanState(count=state.count + 1, bytes_sent=bytes_sent)


def _route(
  sent: PyTree,
  axis_name: collectives.Axes,
  inner_axis_name: str | None,
  program: costs.Program | None,
  buckets: list[list[int]] | None = None,
) -> tuple[
  collectives.Axes, Callable[[PyTree], PyTree] | None, list[exchange.Traffic]
]:
  """Returns the axes of all workers, how to sum over them, and what a worker sends."""
  if buckets is not None:
    levels = (axis_name, inner_axis_name, program)
    axes, add_up, messages = _route(sent, *levels)
    if add_up is None:
      add_up = functools.partial(collectives.sum, axis_name=axes)
    else:
      # Each bucket is padded by itself.
      parts = [collectives.bucket_of(sent, bucket) for bucket in buckets]
      messages = [x for part in parts for x in _route(part, *levels)[2]]
    add_up = functools.partial(collectives.in_buckets, add_up, buckets=buckets)
    return axes, add_up, messages
  if program is not None:
    add_up = functools.partial(
      collectives.sum_by_program, program=program, axis_name=axis_name
    )
    return axis_name, add_up, collectives.program_messages(sent, program)
  size = ledger.payload_bytes(sent)
  nodes = collectives.worker_count(axis_name)
  if inner_axis_name is None:
    return axis_name, None, [('all-reduce', size, nodes)]

  # An all-to-all and an all-gather inside the node, an all-reduce between.
  add_up = functools.partial(
    collectives.sum_in_layers,
    axis_name=axis_name,
    inner_axis_name=inner_axis_name,
  )
  workers = collectives.worker_count(inner_axis_name)
  piece = -(-size // workers)
  messages = [
    ('all-to-all', size, workers),
    ('all-reduce', piece, nodes),
    ('all-gather', piece, workers),
  ]
  axes = (*collectives.axis_names(axis_name), inner_axis_name)
  return axes, add_up, messages


def _weight_schedule(
  weights: Weights, axis_name: collectives.Axes
) -> Callable[[jax.Array], jax.Array | float]:
  """Returns this worker's weight as a function of the count of means."""
  if callable(weights):
    return lambda count: weights(count)[collectives.worker_index(axis_name)]
  table = np.asarray(weights, np.float64)
  if table.ndim != 1 or not np.isfinite(table).all() or (table < 0).any():
    raise ValueError(
      f'mean_over: weights must be one finite number >= 0 per worker, got {weights!r}'
    )
  return lambda count: collectives.worker_entry(table, axis_name)
