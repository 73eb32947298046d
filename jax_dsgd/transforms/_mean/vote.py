"""The majority vote over workers."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, compressors, exchange, memories
from jax_dsgd._internal import leaves
from jax_dsgd.transforms._mean.compressed import (
  mean_channel,
  mean_through,
  refuse_reference,
)

# Stands for a zero: it has a sign, and a message of nothing else counts as empty.
_NEARLY_ZERO = 2.0**-100


def vote_majority(
  *,
  axis_name: str,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Replaces updates by the sign of the majority.

      u' = sign(sum_w sign(u_w))

  Ties give 0. A worker whose leaf is all zeros does not vote on it. In any other
  leaf a zero entry counts as +1 and -1 in turn, and oppositely on the two workers of
  a pair. So unused rows do not drift, and a row that one worker trains moves.

  Args:
    axis_name: the workers' axis.
    server: None to gather all votes. With `memories.none()` or
      `memories.residual()`, each worker counts the votes of one chunk, and sends
      the result in 2 bits per entry. That loses nothing, so nothing is
      remembered. A worker does not vote on a chunk that is all zeros.

  Returns:
    A transform. Sends `ceil(n / 8) + 4` bytes per leaf of n entries. State:
    counters.

  >>> tx = vote_majority(axis_name='workers')
  >>> votes = jnp.array([[1.0, -2.0], [3.0, -1.0], [-9.0, -4.0]])
  >>> jax.vmap(tx.update, axis_name='workers')(votes, jax.vmap(tx.init)(votes))[0][0].tolist()
  [1.0, -1.0]

  Reference: Bernstein et al., "signSGD with Majority Vote is Communication
    Efficient And Fault Tolerant", arXiv 1810.05291.
  """
  if server is not None:
    refuse_reference('vote_majority: server', server)
    server = memories.none()
  ballots = mean_channel(
    BALLOT, server, axis_name=axis_name, server_compressor=_RESULT
  )

  def send(tree, state, key, time):
    """Delivers a multiple of the majority's sign, and keeps no state."""
    zero = _NEARLY_ZERO * abstention(time, collectives.worker_index(axis_name))
    votes = jax.tree.map(
      lambda x: jnp.where(x == 0, zero, x), leaves.at_least_float32(tree)
    )
    sent = ballots.send(votes, ballots.init(votes), key, time)
    return sent._replace(state=state, lost=None)

  channel = exchange.Channel(lambda like: (), send)
  mean = mean_through(channel, memories.none(), axis_name=axis_name, seed=0)

  def take_signs(updates, params):
    return jax.tree.map(
      lambda u: jnp.sign(u) if leaves.is_communicated(u) else u, updates
    )

  return optax.chain(mean, optax.stateless(take_signs))


def abstention(time: jax.Array, worker: jax.Array | int) -> jax.Array:
  """Returns +1 or -1: the vote of a worker where it has no opinion.

  One bit has no third value. These votes cancel between workers 2 i and 2 i + 1,
  and between steps 2 t and 2 t + 1. Otherwise they are random, so that no set of
  workers always outvotes a single one.
  """
  # Two sites must draw the same coin, whatever their settings of JAX are.
  key = jax.random.fold_in(jax.random.key(0, impl='threefry2x32'), time // 2)
  key = jax.random.fold_in(key, worker // 2)
  with jax.threefry_partitionable(True):
    coin = jax.random.bernoulli(key, jnp.float32(0.5))
  return jnp.where((coin + worker + time) % 2, -1.0, 1.0)


def _takes_part(x: jax.Array) -> jax.Array:
  """Returns 1; 0 if all entries stand for zeros, and NaN if any entry is."""
  excess = jnp.maximum(jnp.abs(x) - 2 * _NEARLY_ZERO, 0)
  return compressors.unit_magnitude(excess)


BALLOT = compressors.scaled_sign(magnitude=_takes_part)
_THREE_LEVELS = compressors.scaled_blocks(2)
_RESULT = _THREE_LEVELS._replace(
  encode=lambda key, x: _THREE_LEVELS.encode(key, jnp.sign(x)),
  encode_with_error=lambda shape: None,
)
