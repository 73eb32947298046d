"""One worker's gradient, with padding and micro-batches."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _modules, _rows


def value_and_grad(
  loss: Callable[..., Any],
  *,
  axis_name: collectives.Axes | None,
  has_aux: bool = False,
  weighted: bool = False,
  micro_batches: int = 1,
) -> Callable[..., Any]:
  """Returns one worker's loss and gradient, whose means are those of the global batch.

      loss_w = total_w / mean_v(count_v)        if weighted

  Use it in the step of `Workers.spmd`. Unlike `jax.value_and_grad`, it is also
  right on a mesh for a loss that ends in a `psum` or `pmean`.

  Args:
    loss: `loss(params, batch, *others)`, the mean over a batch.
    axis_name: the workers' axis. With None, each worker divides by its own
      count, and nothing is sent: use that between the synchronizations of
      local steps.
    has_aux: whether the loss returns `(loss, aux)`.
    weighted: whether the loss is a pair `(total, count)`: the sum over real
      tokens, and their number. This costs an all-reduce of 4 bytes, which
      `ledger.bytes_sent` does not count. Only padding gives zeros.
    micro_batches: gradient accumulation: the batch is cut along its first axis,
      and the parts are summed in float32. With more than one, aux has a row per
      part, and each part folds its index into the typed keys of `others`.

  Returns:
    A function of the same arguments, with the results of `jax.value_and_grad`.

  >>> def loss(x, batch):
  ...   return jnp.sum(x * batch), jnp.sum(batch != 0)
  >>> gradient = value_and_grad(loss, axis_name='workers', weighted=True)
  >>> batch = jnp.array([[1.0, 1.0, 1.0], [5.0, 0.0, 0.0]])
  >>> jax.vmap(gradient, axis_name='workers')(jnp.ones(2), batch)[1].mean().tolist()
  2.0
  """
  micro_batches = checks.integer('value_and_grad: micro_batches', micro_batches)

  def sums_of(params, batch, others, named):
    def total_of(trained):
      result = loss(leaves.merge(trained, params), batch, *others, **named)
      value, aux = result if has_aux else (result, None)
      total, count = _total_and_count(value) if weighted else (value, 1.0)
      # After a psum, a mesh would differentiate one loss, not one per worker.
      return collectives.vary(total, axis_name or ()), (count, aux)

    (total, (count, aux)), gradients = jax.value_and_grad(
      total_of, has_aux=True
    )(_modules.trained(params))
    return (total, gradients, jnp.asarray(count, jnp.float32)), aux

  def run(params, batch, *others, **named):
    (value, gradients, count), aux = _accumulate(
      functools.partial(sums_of, params), batch, (others, named), micro_batches
    )
    if weighted and axis_name is not None:
      count = collectives.mean(collectives.vary(count, axis_name), axis_name)
    if weighted or micro_batches > 1:
      count = jnp.where(count == 0, 1, count)
      value, gradients = jax.tree.map(lambda x: x / count, (value, gradients))
      like = jax.tree.map(jnp.asarray, _modules.trained(params))
      gradients = optax.tree.cast_like(gradients, like)
    return ((value, aux) if has_aux else value), gradients

  return run


def _total_and_count(value: Any) -> tuple[Any, Any]:
  """Checks the result of a weighted loss."""
  shapes = jax.tree.map(jnp.shape, value)
  if shapes not in (((), ()), [(), ()]):
    raise ValueError(
      'value_and_grad: with weighted=True the loss must be two scalars (total, count), '
      f'got shapes {shapes}'
    )
  return value


def _accumulate(
  sums_of: Callable[..., Any], batch: PyTree, shared: PyTree, count: int
) -> tuple[PyTree, PyTree]:
  """Adds up the first results of `sums_of` over micro-batches, and stacks the second."""
  if count == 1:
    return sums_of(batch, *shared)
  parts = _rows.cut(batch, count, 'micro-batches')

  @jax.jit
  def sums_at(index):
    part = jax.tree.map(lambda x: jnp.asarray(x)[index], parts)
    sums, aux = sums_of(part, *_modules.fold_in(shared, index))
    return leaves.at_least_float32(sums), aux

  def add(totals, index):
    sums, aux = sums_at(index)
    return jax.tree.map(jnp.add, totals, sums), aux

  # Only the types of this call are used, so a compiler removes it.
  indices = jnp.arange(count)
  zeros = leaves.zeros(sums_at(indices[0])[0])
  return jax.lax.scan(add, zeros, indices)
