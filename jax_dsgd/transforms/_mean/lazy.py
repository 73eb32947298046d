"""A mean to which each worker sends only when its gradient changed."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, compressors, exchange, ledger, memories
from jax_dsgd._internal import checks, costs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._base.grad_fn import require_grad_fn
from jax_dsgd.transforms._mean.compressed import mean_channel


class LazyState(NamedTuple):
  """The state of `lazy_mean`."""

  # Its channel's state is the payload that was sent last
  exchange: exchange.ExchangeState
  # x_stale: the parameters at the last send; None at leaves not communicated
  stale: PyTree
  staleness: jax.Array  # steps since the last send, int32
  steps: jax.Array  # squared norms of the last steps, float32 [window]


def lazy_mean(
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  weight: float,
  window: int = 10,
  seed: int = 0,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages what each worker sent last; workers send when their gradient changed.

      sends    if |grad_fn(x) - grad_fn(x_stale)|^2 >= (weight / W^2) sum_{d < window} |u'_d|^2,
               or if the worker has not sent for `window` steps
      if so    s_w' = C(u + e);   e' = u + e - C(u + e);   x_stale' = x
      always   u' = mean_w s_w'

  The u'_d are the last updates that this transform returned; it comes last in a
  chain, so that these are the steps of the model. Both gradients are of the
  current batch, so that noise does not trigger. They are those of `grad_fn`,
  without what stands in front in the chain. To clip them too, use
  `transform_gradients(clip, chain(sgd, lazy_mean))`. Norms cover the leaves
  that are sent. Use it where messages are expensive and gradients are not.

  With `control`, a worker that is not active does not send, and the mean has
  what it sent last.

  Args:
    compressor: the compressor of all leaves, or a policy
      (`compressors.by_leaf`). It must not have a shared key, since payloads are
      decoded in later steps, whose keys differ.
    axis_name: the workers' axis.
    weight: how much the gradient may change relative to the movement of the
      model: the square of a curvature, times W^2 / window. With 0, workers send
      in every step.
    window: the number of steps that the rule sums over, and the longest time
      without sending.
    seed: the seed of random compressors.
    server: None, or the memory of a mean in two phases, see `compressed_mean`.
      Workers then keep their last message dense and compress it again in every
      step, and the owners' answers count in every step.

  Returns:
    A transform that needs `params` and the extra argument `grad_fn`, and
    computes a second gradient. Counts the bytes of a payload only in steps in
    which the worker sends. One compiled program sends each worker's last
    payload in every step nevertheless; what is counted is what a server that
    stores payloads would receive. State: the residual e (4 bytes per entry), a
    copy of the parameters, and the payload that was sent last.

  Raises:
    ValueError: weight < 0, window < 1, a compressor with a shared key, no
      params, no grad_fn.

  >>> from jax_dsgd import compressors, transforms
  >>> tx = lazy_mean(compressors.identity(), axis_name='workers', weight=1.0)
  >>> x = jnp.ones((2, 3))
  >>> def step(x):
  ...   gradients, grad_fn = transforms.gradients_of(lambda x: x, x)
  ...   return tx.update(gradients, tx.init(x), x, grad_fn=grad_fn)[0]
  >>> jax.vmap(step, axis_name='workers')(x)[0].tolist()  # the first step is always sent
  [1.0, 1.0, 1.0]

  Reference: the rule is LASG-WK2 of Chen, Sun, Yin, arXiv 2002.11360; with a
    sparsifier it is SASG, Deng, Li, Sun, Lu, arXiv 2112.04088.
  """
  checks.number('lazy_mean: weight', weight, at_least=0)
  checks.integer('lazy_mean: window', window)
  compressor = compressors.with_check(compressor, _refuse_shared_key)
  memory = memories.residual()
  channel_if = _channels(compressor, server, axis_name)
  first_channel = channel_if(True)

  def init(params):
    return LazyState(
      exchange=exchange.init(
        params, memory=memory, channel=first_channel, seed=seed
      ),
      stale=leaves.model_copy(leaves.communicated(params)),
      staleness=collectives.vary_like_any(
        jnp.full((), window, jnp.int32), params
      ),
      steps=collectives.vary_like_any(jnp.zeros(window, jnp.float32), params),
    )

  def update(updates, state, params=None, *, grad_fn=None, **extra):
    grad_fn = require_grad_fn('lazy_mean', None, params, grad_fn)
    collectives.require_varying(updates, axis_name, params)
    current = leaves.communicated(params)
    leaves.require_same_leaves(current, state.stale, 'stale copy')

    def gradient_at(point):
      gradients = grad_fn(leaves.merge(point, params))
      return exchange.select_sent(first_channel, gradients)

    # Send if the gradient changed enough since the last send.
    change = jax.tree.map(
      jnp.subtract, gradient_at(current), gradient_at(state.stale)
    )
    limit = (
      weight * jnp.sum(state.steps) / collectives.worker_count(axis_name) ** 2
    )
    sends = _is_at_least(leaves.squared_norm(change), limit) | (
      state.staleness >= window
    )
    active = control_field(extra, 'active')
    if active is not None:
      sends &= active

    # Average the last payloads of all workers.
    channel = channel_if(sends)
    _, received, exchange_state = exchange.update(
      updates, state.exchange, memory=memory, channel=channel
    )
    updates = optax.tree.cast_like(received, updates)

    # A worker that does not send keeps its residual and its stale copy.
    residual = leaves.select(
      sends, exchange_state.memory, state.exchange.memory
    )
    step = leaves.squared_norm(exchange.select_sent(first_channel, updates))
    new_state = LazyState(
      exchange=exchange_state._replace(memory=residual),
      stale=leaves.select(sends, current, state.stale),
      staleness=jnp.where(sends, 1, state.staleness + 1),
      steps=state.steps.at[state.exchange.count % window].set(step),
    )
    return updates, ledger.mark_modeled(new_state, ~sends)

  return optax.GradientTransformationExtraArgs(init, update)


def _is_at_least(x: jax.Array, limit: jax.Array) -> jax.Array:
  """Whether x >= limit, or x is NaN: a NaN must be sent, so that it is noticed."""
  return ~(x < limit)


def _refuse_shared_key(compressor: compressors.Compressor) -> None:
  if compressor.shared_key:
    raise ValueError(
      f'lazy_mean: compressor must not have a shared key, got {compressor!r}: payloads are decoded '
      'in later steps'
    )


def _channels(
  compressor: compressors.CompressorOrPolicy,
  server: memories.Memory | None,
  axis_name: str,
) -> Callable[[jax.Array | bool], exchange.Channel]:
  """Returns the channel as a function of whether this worker sends."""
  if server is None:
    return functools.partial(
      _last_payload_channel, compressor, axis_name=axis_name
    )
  mean = mean_channel(compressor, server, axis_name=axis_name)

  def init(like):
    return leaves.zeros(like), mean.init(like)

  def send(sends, tree, state, key, time):
    last, server_state = state
    message = leaves.select(sends, tree, last)
    sent = mean.send(message, server_state, key, time)
    # Of W + 1 chunks one is the answer, which is half of what the link carries.
    chunks = collectives.worker_count(axis_name) + 1
    return sent._replace(
      state=(message, sent.state),
      nbytes=np.array([sent.nbytes // chunks, sent.nbytes]),
      on_link=np.array([0.5, 1]) * (sent.on_link or 0),
      index=(jnp.asarray(sends, jnp.int32),),
    )

  return lambda sends: exchange.Channel(
    init, functools.partial(send, sends), mean.sends_leaf, whole_leaves=True
  )


def _last_payload_channel(
  compressor: compressors.CompressorOrPolicy,
  sends: jax.Array | bool,
  *,
  axis_name: str,
) -> exchange.Channel:
  """R = the mean over workers of what each sent last.

  The state of the channel is this worker's last payload; `sends` is whether it
  is replaced.
  """

  def init(like):
    coder = compressors.for_tree(compressor, like, jax.random.key(0))
    shapes = jax.eval_shape(coder.encode, like)
    zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
    return collectives.vary_like_any(zeros, like)

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)
    worker = collectives.worker_index(axis_name)
    coder = compressors.for_tree(compressor, tree, key, worker=worker)
    new_payloads = coder.encode(tree)

    # Send the new payload, or the last one again.
    payloads = leaves.select(sends, new_payloads, state)
    exchange.warn_of_costly_gather(coder, payloads, workers)
    gathered = collectives.gather(payloads, axis_name)
    received = [
      leaf.decode_sum(parts) / workers
      for leaf, parts in zip(coder.leaves, gathered, strict=True)
    ]
    nbytes = ledger.payload_bytes(new_payloads) if workers > 1 else 0
    return exchange.Delivery(
      own=coder.decode(new_payloads),
      received=collectives.vary(coder.unflatten(received), axis_name),
      state=payloads,
      nbytes=np.array([0, nbytes]),
      on_link=np.array([0, costs.link_bytes('all-gather', nbytes, workers)]),
      index=(jnp.asarray(sends, jnp.int32),),
    )

  return exchange.Channel(
    init, send, exchange.has_compressor(compressor), whole_leaves=True
  )
