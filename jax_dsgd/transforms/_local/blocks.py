"""Models for data that arrives in cyclic blocks: one averaged model per block."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.branches import run_if
from jax_dsgd.transforms._base.arguments import with_extra_args
from jax_dsgd.transforms._base.grad_fn import require_grad_fn
from jax_dsgd.transforms._base.updates import apply_updates
from jax_dsgd.transforms._local.steps import LocalStepsState

Block = Callable[[jax.Array], jax.Array]


class BlockAverageState(NamedTuple):
  """The state of `average_by_block`.

  Attributes:
    models: the mean model of each block, float32 [blocks, ...].
    counts: the number of rounds in each mean, int32 [blocks].
    inner: the state of the wrapped transform.
  """

  models: PyTree
  counts: jax.Array
  inner: Any


def average_by_block(
  local: optax.GradientTransformation, block: Block, *, blocks: int
) -> optax.GradientTransformationExtraArgs:
  """Averages, for each block of data, the models at the end of its rounds.

      at the end of a round of block m
          model_m <- r_m / (r_m + 1) model_m + params' / (r_m + 1);   r_m <- r_m + 1

  Training is that of `local`. Use `models` of the state for predictions on each
  block.

  Args:
    local: a `local_steps` transform.
    block: from the round (int32, from 0) to the index of its block.
    blocks: the number of blocks.

  Returns:
    A transform that needs `params`. Sends what `local` does. State: 4 bytes per
    entry and block, and the state of `local`.

  Raises:
    ValueError: blocks that is not an integer >= 1; a `local` that is not
      `local_steps` (at init).

  >>> from jax_dsgd import transforms
  >>> local = transforms.local_steps(optax.sgd(1.0), optax.sgd(1.0), 1)  # a single worker
  >>> tx = average_by_block(local, lambda round_: round_ % 2, blocks=2)
  >>> params = jnp.zeros(())
  >>> state = tx.init(params)
  >>> for _ in range(4):  # the rounds end at 1, 2, 3, 4
  ...   updates, state = tx.update(-jnp.ones(()), state, params)
  ...   params = params + updates
  >>> state.models.tolist()  # the means of 1 and 3, and of 2 and 4
  [2.0, 3.0]
  """
  blocks = checks.integer('average_by_block: blocks', blocks)
  checks.constant('average_by_block: block', block, 'function')
  local = with_extra_args('average_by_block: local', local)

  def init(params):
    return BlockAverageState(
      models=leaves.model_copy(_zero_models(params, blocks)),
      counts=collectives.vary_like_any(jnp.zeros(blocks, jnp.int32), params),
      inner=_init_local(local, params),
    )

  def update(updates, state, params=None, **extra):
    updates, inner = local.update(updates, state.inner, params, **extra)

    # At the end of a round, the new parameters enter the mean of the block.
    model = jax.tree.map(
      jnp.add,
      leaves.communicated(params),
      leaves.communicated(updates, params),
    )
    models, counts = run_if(
      _round_ends(state.inner, inner),
      lambda means: _average(means, model, block=block(state.inner.round)),
      (state.models, state.counts),
    )
    return updates, BlockAverageState(models=models, counts=counts, inner=inner)

  return optax.GradientTransformationExtraArgs(init, update)


class ChainsState(NamedTuple):
  """The state of `choose_chain_by_block`.

  Attributes:
    models: the mean of the better models of each block, float32 [blocks, ...].
    counts: the number of rounds in each mean, int32 [blocks].
    chains: the parameters of each block's own chain, [blocks, ...].
    mixed: the state of `local` on the chain through all blocks.
    separate: the states of `local` on the blocks' own chains, [blocks, ...].
  """

  models: PyTree
  counts: jax.Array
  chains: PyTree
  mixed: Any
  separate: Any


def choose_chain_by_block(
  local: optax.GradientTransformation,
  block: Block,
  *,
  blocks: int,
  axis_name: str,
) -> optax.GradientTransformationExtraArgs:
  """Trains one chain of models through all blocks and one per block, and keeps the better one.

  At the end of a round of block m, the chain with the lower loss over all
  workers enters the mean model of the block. The difference of the losses at x
  and y is estimated from gradients on the batch of this step, `mean_w <(g_w(x)
  + g_w(y)) / 2, x - y>`. This is exact for quadratics, and otherwise correct up
  to third order.

  Args:
    local: a `local_steps` transform, which runs on both chains.
    block: from the round (int32, from 0) to the index of its block.
    blocks: the number of blocks.
    axis_name: the workers' axis.

  Returns:
    A transform that needs `grad_fn` and `params`, the chain through all blocks.
    Sends twice what `local` does, and 4 bytes per round. Computes a second
    gradient per step, and two more per round. State: three copies of the model
    per block, and one more.

  Raises:
    ValueError: blocks that is not an integer >= 1; a `local` that is not
      `local_steps` (at init); no params, no grad_fn.
  """
  blocks = checks.integer('choose_chain_by_block: blocks', blocks)
  checks.constant('choose_chain_by_block: block', block, 'function')
  local = with_extra_args('choose_chain_by_block: local', local)

  def init(params):
    if leaves.is_placeholder(params):  # See `leaves.model_copy`.
      return leaves.opaque()
    state = _init_local(local, params)
    return ChainsState(
      models=_zero_models(params, blocks),
      counts=collectives.vary_like_any(jnp.zeros(blocks, jnp.int32), params),
      chains=leaves.repeated(params, blocks),
      mixed=state,
      separate=leaves.repeated(state, blocks),
    )

  def update(updates, state, params=None, *, grad_fn=None, **extra):
    grad_fn = require_grad_fn('choose_chain_by_block', updates, params, grad_fn)
    extra = {**extra, 'grad_fn': grad_fn}
    m = block(state.mixed.round)

    # One step of the chain through all blocks, which is params.
    updates, mixed = local.update(updates, state.mixed, params, **extra)
    x = apply_updates(params, updates)

    # One step of the block's own chain.
    chain = leaves.row_at(state.chains, m)
    gradients, chain_grad_fn = grad_fn.at(chain)
    chain_updates, separate = local.update(
      gradients,
      leaves.row_at(state.separate, m),
      chain,
      **{**extra, 'grad_fn': chain_grad_fn},
    )
    y = apply_updates(chain, chain_updates)

    # At the end of a round, the chain with the lower loss enters the mean of
    # the block.
    def add_better(means):
      difference = _loss_difference(x, y, grad_fn, axis_name)
      better = leaves.select(
        difference > 0, leaves.communicated(y), leaves.communicated(x)
      )
      return _average(means, better, block=m)

    models, counts = run_if(
      _round_ends(state.mixed, mixed),
      add_better,
      (state.models, state.counts),
    )
    new_state = ChainsState(
      models=models,
      counts=counts,
      chains=leaves.with_row(state.chains, m, y),
      mixed=mixed,
      separate=leaves.with_row(state.separate, m, separate),
    )
    return updates, new_state

  return optax.GradientTransformationExtraArgs(init, update)


def _loss_difference(
  x: PyTree, y: PyTree, grad_fn: Callable, axis_name: str
) -> jax.Array:
  """Estimates f(x) - f(y), the mean over workers, from the gradients at both points."""
  products = jax.tree.map(
    lambda g, h, x, y: jnp.sum((g + h) / 2 * (x - y)),
    leaves.communicated(grad_fn(x), x),
    leaves.communicated(grad_fn(y), y),
    leaves.communicated(x),
    leaves.communicated(y),
  )
  return collectives.mean(
    sum(jax.tree.leaves(products), jnp.zeros(())), axis_name
  )


def _average(
  means: tuple[PyTree, jax.Array], model: PyTree, *, block: jax.Array
) -> tuple[PyTree, jax.Array]:
  """Adds a model to the mean of its block, in `(models, counts)`."""
  models, counts = means
  count = counts[block] + 1

  def add(rows, x):
    return rows.at[block].add((x - rows[block]) / count)

  return jax.tree.map(add, models, model), counts.at[block].set(count)


def _init_local(
  local: optax.GradientTransformation, params: PyTree
) -> LocalStepsState:
  state = local.init(params)
  if not isinstance(state, LocalStepsState):
    raise ValueError(
      f'local must be a local_steps transform, got one with {type(state).__name__}'
    )
  return state


def _round_ends(state: LocalStepsState, new_state: Any) -> jax.Array:
  """Returns whether the step between two states of `local_steps` was the last of its round."""
  return new_state.round > state.round


def _zero_models(params: PyTree, blocks: int) -> PyTree:
  """Returns float32 zeros [blocks, ...] for each communicated leaf."""
  return leaves.repeated(leaves.zeros(leaves.communicated(params)), blocks)
