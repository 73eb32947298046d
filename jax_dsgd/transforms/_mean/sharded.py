"""An optimizer between the two ways of a mean: each worker owns a part of the parameters."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, compressors, exchange, ledger, memories
from jax_dsgd._internal import checks, entrywise, jaxprs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.active import skip_empty
from jax_dsgd.transforms._base.arguments import require_params, with_extra_args
from jax_dsgd.transforms._base.updates import as_updates
from jax_dsgd.transforms._mean.compressed import mean_through, with_memory


class ClipShardedState(NamedTuple):
  """The state of `clip_sharded`."""

  bytes_sent: jax.Array  # see `ledger.bytes_sent`


class ShardedState(NamedTuple):
  """The state of `sharded`."""

  gradients: Any  # the `ExchangeState` of the way to the owners
  owned_state: Any  # of inner, as `leaves.Chunks`
  answers: Any  # the `ExchangeState` of the way back to all, as `leaves.Chunks`


def sharded(
  inner: optax.GradientTransformation,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  memory: memories.Memory,
  server: memories.Memory | None,
  server_compressor: compressors.CompressorOrPolicy | None = None,
  whole_axes: int = 0,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Runs an optimizer whose state is divided among the workers.

  Each worker owns one chunk of every leaf. Of each chunk:

      workers   send C(g_w + e_w) to the owner;   e_w <- g_w + e_w - C(g_w + e_w)
      owner     u = the step of `inner` for mean_w C(g_w + e_w), at x + r
                sends D(u + r) to all;   r <- u + r - D(u + r)
      workers   x <- x + D(u + r)

  These are the formulas with `memories.residual()` both ways. The owner alone
  knows the exact parameters x + r. Use it where the state of Adam fills the
  memory. Uncompressed, it sends what an all-reduce does.

  With `server=None` owners send parameters instead of steps: x <- D(x + r + u).
  For bfloat16 parameters D = `compressors.cast('bfloat16')` loses nothing that
  these can hold. The owners have them in float32, so small steps add up.

  Four published systems are choices of the arguments. Here n bits stand for
  `compressors.scaled_blocks(n)`, which rounds at random with `stochastic=True`:

      system    compressor         memory                 server      server_compressor
      ZeRO++    4 bits             none()                 None        8 bits
      QSDP      8 bits, at random  none()                 None        8 bits, at random
      LoCo      4 bits             residual(release=0.2)  None        8 bits
      SDP4Bit   4 bits             none()                 residual()  4 bits

  As published, ZeRO++, LoCo and SDP4Bit compress once more between nodes, and
  SDP4Bit rotates gradients first. QSDP is as recalled, not re-checked. If workers
  have different data, gradients of 4 bits need a memory, and `residual()` is as
  good as LoCo's slower release.

  Args:
    inner: the optimizer, with its learning rate. It must treat entries one by
      one, as Adam does, or `init` raises. To clip the norm of the mean gradient,
      chain it after `clip_sharded`; for Muon see `algorithms.distributed_muon`.
      It sees chunks in float32, with as many axes as their leaves.
    compressor: C, a compressor, or a policy (`compressors.by_leaf`). A leaf
      without one is not shared: each worker steps it alone.
    axis_name: the workers' axis.
    memory: e, `memories.residual()` or `memories.none()`.
    server: r, `memories.residual()` or `memories.none()`; None to send
      parameters.
    server_compressor: D; None for C, if steps are sent.
    whole_axes: how many of the last axes of a leaf are never cut, if it has more
      axes. With 2, matrices in a leaf [layers, rows, columns] stay whole.
    seed: the seed of random compressors.

  Returns:
    A transform that needs `params`. Put it last in a chain. `init` must run where
    the axis is bound, as in `Workers.init`. Sends the payload of the gradients,
    and that of a worker's chunks to all. State: e, and for W workers 1 / W of r
    and of the state of `inner`. With `control` the mean is that of the active
    workers; owners always answer.

  Raises:
    ValueError: no params, a memory of another kind, a residual memory with a
      compressor that is not contractive, or parameters without a
      `server_compressor`.

  >>> from jax_dsgd import compressors, memories
  >>> tx = sharded(optax.adam(0.1), compressors.identity(), axis_name='workers',
  ...   memory=memories.none(), server=memories.none())
  >>> x = jnp.zeros((2, 6))  # two workers
  >>> state = jax.vmap(tx.init, axis_name='workers')(x)
  >>> optax.tree.get(state, 'mu').shape  # each has the moments of three entries
  (2, 3)
  >>> updates, state = jax.vmap(tx.update, axis_name='workers')(x + 1, state, x)
  >>> print(updates[0].round(3))
  [-0.1 -0.1 -0.1 -0.1 -0.1 -0.1]

  Reference: Rajbhandari et al., "ZeRO", arXiv 1910.02054; ZeRO++, arXiv
    2306.10209; Markov et al., QSDP, arXiv 2302.02390; LoCo, arXiv 2407.04480;
    SDP4Bit, arXiv 2410.15526.
  """
  whole_axes = checks.integer('sharded: whole_axes', whole_axes, at_least=0)
  compressor = _check_way('memory', compressor, memory)
  sends_params = server is None
  if sends_params:
    if server_compressor is None:
      raise ValueError(
        'sharded: server_compressor must be given if server is None: parameters need more bits '
        'than gradients'
      )
    answer_compressor = server_compressor
    # What the others do not know of the exact parameters.
    server = memories.residual()
  else:
    answer_compressor = _check_way(
      'server', server_compressor or compressor, server
    )

  inner = with_extra_args('sharded: inner', inner)
  to_owners = exchange.chunk_mean_channel(
    compressor, axis_name=axis_name, whole_axes=whole_axes
  )
  mean = mean_through(to_owners, memory, axis_name=axis_name, seed=seed)
  # An optimizer that needs further arguments is checked in its first step.
  needs_arguments = False

  def own_chunks(tree):
    """Returns this worker's chunks, and None for leaves that are not shared."""
    shared = exchange.select_sent(to_owners, tree)
    return exchange.own_chunks(
      shared, axis_name=axis_name, whole_axes=whole_axes
    )

  def to_all(x):
    shared = exchange.select_sent(to_owners, x)
    return exchange.all_chunks_channel(
      answer_compressor, shared, axis_name=axis_name
    )

  def init(params):
    nonlocal needs_arguments
    x = leaves.communicated(params)
    chunks = leaves.merge(own_chunks(x), leaves.at_least_float32(x))
    whole = exchange.select_sent(to_owners, x)
    if not leaves.is_placeholder(x):
      needs_arguments = not _check_entrywise(inner, axis_name, chunks, x, {})
    init_answers = functools.partial(
      exchange.init, memory=server, channel=to_all(x), seed=seed
    )
    return ShardedState(
      gradients=mean.init(x),
      owned_state=leaves.init_chunks(inner.init, chunks, whole, whole_axes),
      answers=leaves.init_chunks(init_answers, chunks, whole, whole_axes),
    )

  def update(updates, state, params=None, **extra):
    nonlocal needs_arguments
    require_params('sharded', params)
    x = leaves.communicated(params)
    chunks = own_chunks(x)

    # Owners get the mean gradient of their chunks.
    gradients, gradients_state = mean.update(
      leaves.communicated(updates, params), state.gradients, x, **extra
    )

    # They step from their exact parameters, in float32.
    answers_state = state.answers.state
    exact, _ = server.prepare(answers_state.memory, chunks)
    extra.pop('grad_fn', None)  # a function of whole parameters
    owned = leaves.merge(exact, leaves.at_least_float32(x))
    if needs_arguments:
      needs_arguments = False
      _check_entrywise(inner, axis_name, owned, x, extra)
    answers, owned_state = inner.update(
      leaves.at_least_float32(gradients),
      state.owned_state.state,
      owned,
      **extra,
    )

    # All get the steps, or where these lead.
    if sends_params:
      answers = jax.tree.map(jnp.add, leaves.merge(chunks, x), answers)
    _, steps, answers_state = exchange.update(
      answers, answers_state, memory=server, channel=to_all(x)
    )
    if sends_params:
      steps = jax.tree.map(jnp.subtract, steps, x)

    # What narrow parameters round off is remembered, like what D loses.
    is_narrow = any(leaf.dtype.itemsize < 4 for leaf in jax.tree.leaves(x))
    if server.kind == 'residual' and is_narrow:
      rounded = jax.tree.map(_round_step, steps, x)
      lost = own_chunks(jax.tree.map(jnp.subtract, steps, rounded))
      residual = jax.tree.map(jnp.add, answers_state.memory.residual, lost)
      answers_state = answers_state._replace(
        memory=memories.ResidualState(residual)
      )
      steps = rounded

    new_state = ShardedState(
      gradients=gradients_state,
      owned_state=state.owned_state.replace(owned_state),
      answers=state.answers.replace(answers_state),
    )
    return as_updates(steps, updates, params), new_state

  tx = optax.GradientTransformationExtraArgs(init, update)
  return skip_empty(tx, axis_name=axis_name)


def clip_sharded(
  max_norm: float, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Clips the norm of the mean gradient, in front of the optimizer in `sharded`.

      u <- u min(1, c / |u|)

  There `optax.clip_by_global_norm` would take the norm of one worker's chunks.

  Args:
    max_norm: c.
    axis_name: the workers' axis.

  Returns:
    A transform. Sends 4 bytes per step. State: a counter.

  Raises:
    ValueError: a norm that is not positive.

  >>> tx = clip_sharded(1.0, axis_name='workers')
  >>> chunks = jnp.array([[3.0], [4.0]])
  >>> state = jax.vmap(tx.init)(chunks)
  >>> print(jax.vmap(tx.update, axis_name='workers')(chunks, state)[0])
  [[0.6]
   [0.8]]
  """
  max_norm = checks.number('clip_sharded: max_norm', max_norm, above=0)

  def init(params):
    meter = collectives.vary_like_any(ledger.new_meter(), params)
    return ClipShardedState(bytes_sent=meter)

  def update(updates, state, params=None, **extra):
    chunks = leaves.communicated(updates, params)
    collectives.require_varying(chunks, axis_name, params)
    squared_norm = leaves.squared_norm(chunks)
    norm = jnp.sqrt(collectives.sum(squared_norm, axis_name))
    factor = max_norm / jnp.maximum(norm, max_norm)
    clipped = jax.tree.map(lambda x: (factor * x).astype(x.dtype), chunks)
    bytes_sent = exchange.count_all_reduce(
      state.bytes_sent, squared_norm, axis_name
    )
    return leaves.merge(clipped, updates), ClipShardedState(bytes_sent)

  return optax.GradientTransformationExtraArgs(init, update)


def _check_entrywise(
  inner: optax.GradientTransformationExtraArgs,
  axis_name: str,
  chunks: PyTree,
  params: PyTree,
  extra: Mapping[str, Any],
) -> bool:
  """Raises if an optimizer takes other steps on chunks; returns whether it could be traced."""

  def whole(chunk, x):
    # The chunk of a scalar is a vector, and nothing of it is cut.
    return jax.ShapeDtypeStruct(x.shape or chunk.shape, chunk.dtype)

  programs = []
  for like in (chunks, jax.tree.map(whole, chunks, params)):
    program = entrywise.trace(inner, like, axis_name, extra)
    if program is None:
      return False
    programs.append(jaxprs.without_dead_code(program))
  select = entrywise.within_worker(axis_name)
  if entrywise.differences(programs[0], programs[1], select):
    raise ValueError(
      'sharded: the optimizer is not entrywise, but sees only one chunk of each leaf, so its '
      f'steps are wrong; use optax.chain(transforms.mean_over({axis_name!r}), optimizer). '
      'To keep the state sharded, use transforms.clip_sharded for clip_by_global_norm, and '
      "algorithms.distributed_muon(hidden='*') for Muon"
    )
  return True


def _round_step(step: jax.Array, x: jax.Array) -> jax.Array:
  """Returns the step that leads to a value which parameters narrower than float32 can hold."""
  if x.dtype.itemsize >= 4:
    return step
  return leaves.rounded(x + step, x.dtype) - x


def _check_way(
  argument: str,
  compressor: compressors.CompressorOrPolicy,
  memory: memories.Memory,
) -> compressors.CompressorOrPolicy:
  """Returns the compressor of one way, which refuses what does not fit its memory."""
  memories.require_memory(f'sharded: {argument}', memory)
  if memory.kind not in ('none', 'residual'):
    raise ValueError(
      f'sharded: {argument} must be memories.none() or memories.residual(), got {memory!r}'
    )
  return with_memory('sharded', compressor, memory)
