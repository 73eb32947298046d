"""The compressed mean of updates over workers."""

from __future__ import annotations

import warnings
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, compressors, exchange, memories
from jax_dsgd._internal import checks, leaves, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base import first_row
from jax_dsgd.transforms._base.control import control_field


def compressed_mean(
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  memory: memories.Memory,
  server: memories.Memory | None = None,
  server_compressor: compressors.CompressorOrPolicy | None = None,
  whole_axes: int = 0,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Averages updates over workers, compressed with error feedback or another memory.

      p = u + e;   u' = mean_w C(p_w);   e' = p - C(p)

  These are the formulas with `memories.residual()`; with any memory, u' is its
  `received`. Use this transform where `mean_over` would send too much.

  After the learning rate, the memory holds updates: a change of the rate does
  not affect what is held back. Before the learning rate, it holds gradients,
  which are scaled by the rate at which they are finally sent.

  With `control`, a worker that is not active sends nothing, its memory does not
  change, and the mean is that of the active workers. With a reference memory it
  is the mean of all workers' references. If no worker is active, the updates are
  zeros, and nothing changes.

  Args:
    compressor: the compressor of all leaves, or a policy
      (`compressors.by_leaf`).
    axis_name: the workers' axis.
    memory: `memories.none()`, `memories.residual()` or `memories.reference()`;
      with a sparsifier also `memories.momentum_residual(momentum)` or
      `memories.momentum_correction(momentum)`.
    server: None, or the memory (none or residual) with which the mean is
      compressed a second time before it is sent back. Then `init` must run
      where the axis is bound, as in `Workers.spmd(tx.init)`. A reference memory
      needs a residual server, and that needs a contractive compressor.
    server_compressor: the compressor or policy of the server; None for
      `compressor`.
    whole_axes: how many of a leaf's last axes the server's chunks keep whole.
      With 1, matrices are cut along rows; chunks of a multiple of 32 rows are
      then compressed as matrices, which is faster on TPU.
    seed: the seed of random compressors.

  Returns:
    A transform whose updates keep their dtype. Sends each payload once per
    step. Payloads that can be summed need one all-reduce per dtype; the others
    are gathered (see `collectives`), which puts W - 1 times their bytes on a
    link. With a server, each worker sends the payload of each chunk to the
    worker that owns the chunk, which sends its own payload to all (an
    all-to-all and an all-gather): about twice the bytes of the payload
    on a link, however many workers there are. State: that of the memory.
    Temporary memory: at most twice the gathered payloads, and up to six buffers
    of a leaf's size; never a dense buffer per worker.

  Raises:
    ValueError: a complex leaf, a tree that changed between calls, updates that
      are already summed; a residual memory with a compressor that is unbiased
      and not contractive.

  Warns:
    UserWarning: a biased compressor that drops more than 1 % without memory; a
      gather that puts more on a link than the dense mean would, for a tree of
      64 KiB or more (when first called).

  >>> from jax_dsgd import compressors, memories
  >>> tx = compressed_mean(compressors.top_k(k=1), axis_name='workers', memory=memories.residual())
  >>> state = jax.vmap(tx.init)(jnp.zeros((2, 3)))
  >>> gradients = jnp.array([[1.0, 2.0, 0.0], [4.0, 0.0, 3.0]])
  >>> updates, state = jax.vmap(tx.update, axis_name='workers')(gradients, state)
  >>> updates[0].tolist(), state.memory.residual.tolist()
  ([2.0, 1.0, 0.0], [[1.0, 0.0, 0.0], [0.0, 0.0, 3.0]])
  """
  checked = with_memory('compressed_mean', compressor, memory)
  whole_axes = checks.integer(
    'compressed_mean: whole_axes', whole_axes, at_least=0
  )
  if server is None and (server_compressor is not None or whole_axes):
    raise ValueError(
      'compressed_mean: server must be given with server_compressor or whole_axes, got None'
    )
  channel = mean_channel(
    checked,
    server,
    axis_name=axis_name,
    server_compressor=server_compressor,
    whole_axes=whole_axes,
  )
  return mean_through(channel, memory, axis_name=axis_name, seed=seed)


def mean_channel(
  compressor: compressors.CompressorOrPolicy,
  server: memories.Memory | None,
  *,
  axis_name: str,
  server_compressor: compressors.CompressorOrPolicy | None = None,
  whole_axes: int = 0,
) -> exchange.Channel:
  """Returns the channel of a mean, which is compressed both ways if there is a server."""
  if server is None:
    return exchange.mean_channel(compressor, axis_name=axis_name)
  memories.require_memory('server', server)
  return exchange.two_phase_mean_channel(
    compressor,
    axis_name=axis_name,
    server=server,
    server_compressor=server_compressor,
    whole_axes=whole_axes,
  )


def mean_of_senders(
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  memory: memories.Memory,
  server: memories.Memory | None = None,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Averages each entry over the workers that sent it, compressed with a memory.

      u'_i = sum_w C(p_w)_i / (number of workers that sent entry i)

  With few entries, workers rarely choose the same ones, and a mean over all
  workers (`compressed_mean`) makes each of them W times smaller. Use this one if
  a step shall not depend on W, as in SparseLoCo. If all workers send all
  entries, both are equal.

  Args:
    compressor: the compressor of all leaves, or a policy; sparse ones are
      `top_k`, `block_top_k`, and `then` with one of them.
    axis_name: the workers' axis.
    memory: `memories.none()` or `memories.residual()`.
    server: None, or the memory of a mean in two phases, see `compressed_mean`.
      C(p) and the mean are then sent dense, in 4 bits per entry each way, for any
      number of workers. An entry that rounds to zero counts as not sent.
    seed: the seed of random compressors.

  Returns:
    A transform. Sends each payload and 4 bytes once per step, to all other
    workers. A worker whose whole message is zero does not count. State:
    that of the memory.

  Raises:
    ValueError: as `compressed_mean`; a reference memory.

  >>> from jax_dsgd import compressors, memories
  >>> tx = mean_of_senders(compressors.top_k(k=1), axis_name='workers', memory=memories.residual())
  >>> gradients = jnp.array([[0.0, 2.0, 1.0], [0.0, 4.0, 3.0], [6.0, 0.0, 1.0]])
  >>> state = jax.vmap(tx.init)(gradients)
  >>> jax.vmap(tx.update, axis_name='workers')(gradients, state)[0][0].tolist()
  [6.0, 3.0, 0.0]

  Reference: the code of SparseLoCo, see `algorithms.sparse_loco`.
  """
  refuse_reference('mean_of_senders', memory)
  checked = with_memory('mean_of_senders', compressor, memory)
  if server is None:
    channel = exchange.senders_mean_channel(checked, axis_name=axis_name)
  else:
    memories.require_memory('server', server)
    channel = exchange.two_phase_senders_channel(
      checked, axis_name=axis_name, server=server
    )
  return mean_through(channel, memory, axis_name=axis_name, seed=seed)


def refuse_reference(function: str, memory: memories.Memory) -> None:
  """Refuses a memory that adds to what it receives."""
  memories.require_memory(f'{function}: memory', memory)
  if memory.kind == 'reference':
    raise ValueError(
      f'{function}: memory must be none() or a residual, got {memory!r}'
    )


def with_memory(
  name: str, compressor: compressors.CompressorOrPolicy, memory: memories.Memory
) -> compressors.CompressorOrPolicy:
  """Refuses compressors whose error grows in the memory; warns if what they drop is lost.

  Args:
    name: the transform, for the message.
    compressor: a compressor or a policy.
    memory: what is remembered.

  Returns:
    The compressor, or a policy that checks its choices.
  """
  memories.require_memory(f'{name}: memory', memory)

  def check(compressor):
    is_amplifying = compressor.omega is not None and compressor.delta is None
    if memory.kind == 'residual' and is_amplifying:
      raise ValueError(
        f'{name}: compressor must be contractive with memory {memory!r}, got {compressor!r}'
      )
    keeps_most = (
      compressor.delta is not None and compressor.delta(10**6) >= 0.99
    )
    if memory.kind == 'none' and compressor.omega is None and not keeps_most:
      warnings.warn(
        f'{compressor!r} is biased: without memory, what it drops is lost',
        stacklevel=5,
      )

  return compressors.with_check(compressor, check)


def mean_through(
  channel: exchange.Channel,
  memory: memories.Memory,
  *,
  axis_name: str,
  seed: int | None,
) -> optax.GradientTransformationExtraArgs:
  """Replaces updates by what a memory receives through a channel whose reduction is a mean.

  Args:
    channel: how updates are sent.
    memory: what is remembered.
    axis_name: the workers' axis.
    seed: the seed of the channel's keys; None if it draws nothing.

  Returns:
    A transform whose updates keep their dtype.
  """

  def init(params):
    return exchange.init(params, memory=memory, channel=channel, seed=seed)

  @tags.tag_axes(axis_name)
  def update(updates, state, params=None, **extra):
    collectives.require_varying(updates, axis_name, params)
    return update_mean(updates, state, channel, memory, axis_name, extra)[1:]

  tx = optax.GradientTransformationExtraArgs(init, update)
  return first_row.with_references(tx, memory, axis_name)


def update_mean(
  updates: PyTree,
  state: exchange.ExchangeState,
  channel: exchange.Channel,
  memory: memories.Memory,
  axis_name: str,
  extra: dict[str, Any],
) -> tuple[PyTree, PyTree, exchange.ExchangeState]:
  """Returns what this worker has sent, the mean over the active workers, and the new state."""
  active = control_field(extra, 'active')
  if active is None:
    own, received, new_state = exchange.update(
      updates, state, memory=memory, channel=channel
    )
    return own, optax.tree.cast_like(received, updates), new_state

  # A worker that is not active contributes zeros, which do not count as sent.
  sent = exchange.select_sent(channel, updates)
  contribution = jax.tree.map(lambda u: jnp.where(active, u, 0), sent)
  own, received, new_state = exchange.update(
    leaves.merge(contribution, updates),
    state,
    memory=memory,
    channel=channel,
    trigger=lambda squared_norm, count: active,
  )

  # Turn the mean over all workers into the mean over the active ones.
  active_count = collectives.sum(jnp.asarray(active, jnp.float32), axis_name)
  if memory.kind == 'reference' or channel.counts_senders:
    scale = jnp.ones(())
  else:
    scale = collectives.worker_count(axis_name) / jnp.maximum(active_count, 1)
    new_state = new_state._replace(
      memory=leaves.select(active, new_state.memory, state.memory)
    )

  # If no worker is active, a server's memory must not move the model either.
  is_empty = active_count == 0
  scale = jnp.where(is_empty, 0, scale)
  received = jax.tree.map(
    lambda r, u: r if u is None else scale * r, received, sent
  )
  new_state = leaves.select(is_empty, state, new_state)
  return own, optax.tree.cast_like(received, updates), new_state
