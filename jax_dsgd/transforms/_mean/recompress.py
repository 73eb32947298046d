"""The second compression of methods that compress both ways."""

from __future__ import annotations

import optax

from jax_dsgd import compressors, exchange, memories


class RecompressState(exchange.ExchangeState):
  """The state of `recompress`: each worker has a copy of the server's memory."""

  __slots__ = ()
  replicated = ('memory',)  # See `membership`


def recompress(
  compressor: compressors.CompressorOrPolicy,
  *,
  memory: memories.Memory,
  seed: int = 0,
) -> optax.GradientTransformation:
  """Compresses the mean a second time, as a server does before it answers.

      p = u + s;   u' = C(p);   s' = p - C(p)

  These are the formulas with `memories.residual()`; with `memories.reference()`
  they are `u' = r + C(u - r)` and `r' = u'`. This transform comes after a mean:
  all workers then hold the same updates and compress them with the same key, so
  their results are equal.

  Args:
    compressor: the compressor of all leaves, or a policy
      (`compressors.by_leaf`). A leaf that the policy leaves unsent is returned
      unchanged.
    memory: the server's memory, see `memories`.
    seed: the seed of random compressors.

  Returns:
    A transform. Sends nothing and counts no bytes, because every worker does
    the server's work itself; a real server would send the payload to each
    worker once per step. State: that of the memory, on every worker.

  >>> import jax.numpy as jnp
  >>> from jax_dsgd import compressors
  >>> tx = recompress(compressors.top_k(k=1), memory=memories.residual())
  >>> updates, state = tx.update(jnp.array([3.0, 1.0]), tx.init(jnp.zeros(2)))
  >>> tx.update(jnp.array([0.0, 1.0]), state)[0].tolist()
  [0.0, 2.0]
  """

  def compress(tree, state, key, time):
    coder = compressors.for_tree(compressor, tree, key)
    decoded = coder.decode(coder.encode(tree))
    return exchange.Delivery(
      own=decoded, received=decoded, state=state, nbytes=0
    )

  # A channel to nobody: its reduction is the identity.
  channel = exchange.Channel(
    lambda like: (), compress, exchange.has_compressor(compressor)
  )

  def init(params):
    state = exchange.init(params, memory=memory, channel=channel, seed=seed)
    return RecompressState(*state)

  def update(updates, state, params=None):
    _, received, new_state = exchange.update(
      updates, state, memory=memory, channel=channel
    )
    return optax.tree.cast_like(received, updates), RecompressState(*new_state)

  return optax.GradientTransformation(init, update)
