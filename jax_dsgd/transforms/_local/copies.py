"""Local steps that end in a plain average of parameters and state."""

from __future__ import annotations

import dataclasses
import functools

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import custom_rules, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.branches import run_if
from jax_dsgd.transforms._base import sparse
from jax_dsgd.transforms._base.active import only_when_active
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import contribution_weight
from jax_dsgd.transforms._base.schedule import Period, Schedule
from jax_dsgd.transforms._base.updates import apply_updates
from jax_dsgd.transforms._local.steps import LocalStepsState, local_step
from jax_dsgd.transforms._mean.dense import MeanState

# Tables with sparse updates are averaged in chunks of at most this size.
_CHUNK_BYTES = 1 << 22


def average_copies(
  inner: optax.GradientTransformation,
  period: Period,
  *,
  axis_name: str,
) -> optax.GradientTransformationExtraArgs:
  """Takes local steps, and averages parameters and optimizer state after each round.

      every step        u, s = inner.update(g, s, x);   y = x + u
      end of a round    x' = mean_w y_w;   s' = mean_w s_w

  It equals `local_steps` with a mean and `sgd(1.0)` as outer transform, and with
  `average_state`, but keeps no second copy of the parameters. Use it for
  parameters that fill the memory, such as embedding tables; use `local_steps` for
  everything that needs the displacement of a round.

  With `control`, inactive workers take no steps, and the mean is over the others.

  A table whose updates are `SparseRows` is averaged when they are applied, so
  no transform can follow this one. The table and the inner state are then
  averaged in place, with one all-reduce per chunk of 4 MiB.

  Args:
    inner: the local optimizer.
    period: steps per round: an integer >= 1, or a schedule from the round
      (int32, from 0) to its number of steps.
    axis_name: the workers' axis.

  Returns:
    A transform that needs `params`. Sends parameters and the floats of the inner
    state once per round, in one all-reduce per dtype. State: that of inner.

  Raises:
    ValueError: a period below 1; no params.

  >>> tx = average_copies(optax.sgd(0.5), 2, axis_name='workers')
  >>> params = jnp.zeros(2)
  >>> state = jax.vmap(tx.init)(params)
  >>> for _ in range(2):  # worker w minimizes (x - w)^2 / 2 from 0
  ...   gradients = params - jnp.arange(2.0)
  ...   updates, state = jax.vmap(tx.update, axis_name='workers')(gradients, state, params)
  ...   params = params + updates
  >>> params.tolist()
  [0.375, 0.375]
  """
  inner = only_when_active(inner)
  schedule = Schedule(period, delay=0, phases=None)

  def init(params):
    count = jnp.zeros((), jnp.int32)
    state = LocalStepsState(
      step=count,
      round=count,
      anchor=(),
      pending=(),
      inner=inner.init(params),
      outer=MeanState(count=count, bytes_sent=ledger.new_meter()),
    )
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None, *, round_step=None, **extra):
    require_params('average_copies', params)
    x = leaves.communicated(params)
    collectives.require_varying(sparse.values_of(updates), axis_name, x)
    weight = contribution_weight(extra)

    # Local step.
    updates, inner_state = local_step(inner, updates, state, params, extra)
    u = leaves.communicated(updates, params)

    # End of the round. If that is every step, the program needs no loop.
    step = schedule.step_of(round_step, state.step, params)
    round_ends = period == 1 or schedule.round_ends(step, state.round)
    is_sparse = any(map(sparse.is_sparse, jax.tree.leaves(u)))
    average = _average_sparse if is_sparse else _average_dense
    u, inner_state = average(x, u, inner_state, round_ends, axis_name, weight)
    values = schedule.nan_if_misaligned(
      sparse.values_of(u), round_step, state.step, state.round
    )
    u = sparse.with_values(u, values)

    sent = (x, leaves.communicated(inner_state), weight)
    counted = MeanState(
      count=state.outer.count + 1,
      bytes_sent=exchange.count_all_reduce(
        state.outer.bytes_sent, sent, axis_name
      ),
    )
    new_state = LocalStepsState(
      step=jnp.where(round_ends, 0, state.step + 1),
      round=state.round + round_ends,
      anchor=(),
      pending=(),
      inner=inner_state,
      outer=leaves.select(round_ends, counted, state.outer),
    )
    return leaves.merge(u, updates), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def _average_dense(
  params: PyTree,
  updates: PyTree,
  state: PyTree,
  is_due: jax.Array | bool,
  axis_name: str,
  weight: jax.Array | None,
) -> tuple[PyTree, PyTree]:
  """Returns the updates that lead to the mean parameters, and the mean state, if due."""
  updates = jax.tree.map(
    lambda u, x: u.astype(jnp.promote_types(u.dtype, x.dtype)), updates, params
  )
  means, state = run_if(
    is_due,
    lambda copies: collectives.mean(copies, axis_name, weight),
    (apply_updates(params, updates), state),
  )
  updates = jax.tree.map(
    lambda u, x, y: jnp.where(is_due, (y - x).astype(u.dtype), u),
    updates,
    params,
    means,
  )
  return updates, state


def _average_sparse(
  params: PyTree,
  updates: PyTree,
  state: PyTree,
  is_due: jax.Array | bool,
  axis_name: str,
  weight: jax.Array | None,
) -> tuple[PyTree, PyTree]:
  """Like `_average_dense`, without an array of the size of a table or of its state."""
  in_place = functools.partial(
    _average_in_place, axis_name=axis_name, weight=weight
  )

  def of_parameter(x, u):
    if not sparse.is_sparse(u):
      return _average_dense(x, u, (), is_due, axis_name, weight)[0]
    if u.average is not None:
      raise ValueError(
        'average_copies: with sparse updates, inner must not contain another average_copies'
      )
    average = sparse.PendingAverage(table=x, is_due=is_due, run=in_place)
    return dataclasses.replace(u, average=average)

  means = jax.tree.map(
    lambda x: in_place(jnp.atleast_1d(x), is_due).reshape(x.shape),
    leaves.communicated(state),
  )
  return jax.tree.map(of_parameter, params, updates), leaves.merge(means, state)


def _average_in_place(
  x: jax.Array,
  is_due: jax.Array | bool,
  *,
  axis_name: str,
  weight: jax.Array | None,
) -> jax.Array:
  """Averages an array over workers if that is due, one chunk of rows after the other."""
  if is_due is False or collectives.worker_count(axis_name) == 1:
    return x

  def average_chunks(x, axis, first, size, count):
    def average_chunk(i, x):
      start = first + i * size
      chunk = jax.lax.dynamic_slice_in_dim(x, start, size, axis)
      mean = collectives.mean(chunk, axis_name, weight)
      chunk = jnp.where(is_due, mean, chunk)
      return jax.lax.dynamic_update_slice_in_dim(x, chunk, start, axis)

    if not size or not count:
      return x
    iterations = count
    if is_due is not True:
      iterations = count * custom_rules.any_in_batch(is_due)
    return jax.lax.fori_loop(0, iterations, average_chunk, x)

  # A power of two keeps the chunks aligned with the tiles of a TPU.
  most = max(_CHUNK_BYTES * len(x) // (x.size * x.dtype.itemsize), 1)
  size = 1 << (most.bit_length() - 1)
  count, rest = divmod(len(x), size)

  def in_chunks(x, axis=0):
    x = average_chunks(x, axis, 0, size, count)
    return average_chunks(x, axis, count * size, rest, 1)

  special = {}
  if x.dtype.itemsize < 4:
    # XLA would widen the whole array to replace each chunk.
    special['cpu'] = lambda x: average_chunks(x, 0, 0, len(x), 1)
  if x.ndim == 2 and x.shape[1] % 128:
    # Such a table is stored by columns, and a loop would transpose it.
    special['tpu'] = lambda x: in_chunks(x.T, axis=1).T
  if not special or not count:
    return in_chunks(x)
  return jax.lax.platform_dependent(x, default=in_chunks, **special)
