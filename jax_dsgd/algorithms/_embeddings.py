"""Methods for models whose parameters are mostly embedding tables."""

from __future__ import annotations

from typing import Any

import jax
import optax

from jax_dsgd import transforms
from jax_dsgd._internal import leaves
from jax_dsgd.transforms import Period


class ShardedTablesState(optax.PartitionState):
  """The state of `sparse_2d` if the workers of a group hold different rows of each table."""

  __slots__ = ()
  # Read by `checkpoint.resize_workers`
  partitioned = (
    'embedding tables; use parallel.join_tables, then parallel.shard_tables'
  )


def sparse_2d(
  learning_rate: optax.ScalarOrSchedule,
  period: Period = 1,
  *,
  axis_name: str,
  moment_scale: float,
  inner_axis_name: str | None = None,
  tables: str = '*tables*',
  dense: optax.GradientTransformation | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Trains embedding tables on a copy per group, and averages the copies.

      tables, every step     v <- v + mean_d(g_d^2);   w <- w - lr g / sqrt(v / s)
      tables, every period   w <- mean of w over groups;   v <- mean of v over groups
      the rest               a step along the mean gradient of all workers

  Here g is the gradient of the group's own batch, and s the scale. Use it for
  recommendation models with large tables. Lookups stay inside a group: it is one
  worker, or several that share the rows of each table, with `parallel.look_up`.

  With the gradients of `parallel.sparse_value_and_grad`, a step between averages
  touches only the rows that were looked up. The state is the same for both.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    period: steps from one average of the tables to the next: an int, or a
      schedule over rounds.
    axis_name: the axis of groups.
    moment_scale: s, the number of groups; with 1, steps are too small, see
      `transforms.scale_by_rowwise_adagrad`.
    inner_axis_name: the axis of workers in a group; None if a group is one
      worker.
    tables: the pattern of the paths of tables, as for file names.
    dense: the optimizer of the rest; None for AdaGrad.

  Returns:
    A transform that needs `params`. Sends the tables and their moments once per
    round between groups, and the rest once per step. State: one moment per row,
    and the state of `dense`.

  >>> tx = sparse_2d(1.0, 4, axis_name='workers', moment_scale=4, tables='*')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(20):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Zhang et al., "Two-dimensional Sparse Parallelism for Large Scale
    Deep Learning Recommendation Model Training", arXiv 2508.03854.
  """
  # Every group trains its copy of the tables.
  rowwise_adagrad = optax.chain(
    transforms.scale_by_rowwise_adagrad(moment_scale=moment_scale),
    optax.scale_by_learning_rate(learning_rate),
  )
  of_tables = transforms.average_copies(
    rowwise_adagrad, period, axis_name=axis_name
  )
  # All workers together train the rest.
  workers = (
    axis_name if inner_axis_name is None else (axis_name, inner_axis_name)
  )
  if dense is None:
    dense = optax.adagrad(learning_rate, initial_accumulator_value=0.0)
  of_the_rest = transforms.skip_empty(
    optax.chain(transforms.mean_over(workers), dense), axis_name=workers
  )

  def labels(params):
    return jax.tree.map_with_path(
      lambda path, _: leaves.is_named(path, tables),
      params,
    )

  tx: Any = optax.partition({True: of_tables, False: of_the_rest}, labels)
  if inner_axis_name is None:
    return tx

  def init(params):
    return ShardedTablesState(*tx.init(params))

  def update(updates, state, params=None, **extra):
    updates, state = tx.update(updates, state, params, **extra)
    return updates, ShardedTablesState(*state)

  return optax.GradientTransformationExtraArgs(init, update)
