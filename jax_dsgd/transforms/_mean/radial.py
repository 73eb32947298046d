"""The mean of lengths and directions, each on its own."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import leaves
from jax_dsgd.transforms._base.control import contribution_weight


class RadialMeanState(NamedTuple):
  """The state of `radial_mean`."""

  bytes_sent: jax.Array  # see `ledger.bytes_sent`


def radial_mean(
  *, axis_name: str, plain: str | None = '*embed*'
) -> optax.GradientTransformationExtraArgs:
  """Averages the lengths and the directions of updates over workers.

      v = sum_w weight_w u_w / |u_w|
      u' = (sum_w weight_w |u_w| / sum_w weight_w) v / |v|

  Each leaf has its own length. The mean of W random directions is sqrt(W) times
  shorter than each of them; this one is as long as the updates are on average,
  for any number of workers. Use it where that number changes from round to
  round.

  Near a minimum it does harm. There updates are mostly noise, which a mean makes
  shorter and this one does not: with 8 workers the squared error is 3 times as
  large. On unlike data the model does not even come near the common minimum.

  Args:
    axis_name: the workers' axis.
    plain: the pattern of the paths of leaves that take the plain mean, as for
      file names; None for no leaf. The default is that of embeddings, whose rows
      are mostly zero.

  Returns:
    A transform. Workers that `control` says are not active do not count, and
    `control.weight` is their weight; if none is left, the updates are zeros.
    Sends each leaf once, in one all-reduce per dtype, and 4 bytes for its
    length. State: counters.

  >>> tx = radial_mean(axis_name='workers')
  >>> updates = jnp.array([[3.0, 0.0], [0.0, 1.0]])
  >>> state = jax.vmap(tx.init)(updates)
  >>> jax.vmap(tx.update, axis_name='workers')(updates, state)[0][0].round(3).tolist()
  [1.4140000343322754, 1.4140000343322754]

  Reference: Douillard et al., "Decoupled DiLoCo for Resilient Distributed
    Pre-training", arXiv 2604.21428. It has no public code: see
    `algorithms.decoupled_diloco`.
  """

  def init(params):
    return RadialMeanState(
      bytes_sent=collectives.vary_like_any(ledger.new_meter(), params)
    )

  def update(updates, state, params=None, **extra):
    sent = leaves.communicated(updates, params)
    collectives.require_varying(sent, axis_name, params)

    # Split the tree: None stands for the leaves of the other part.
    whole = jax.tree.map_with_path(
      lambda path, u: u if plain and leaves.is_named(path, plain) else None,
      sent,
    )
    radial = jax.tree.map(lambda u, x: u if x is None else None, sent, whole)
    lengths = jax.tree.map(_length, radial)
    directions = jax.tree.map(_direction, radial)

    weight = contribution_weight(extra)
    payload = (whole, directions, lengths)
    whole, directions, lengths = collectives.mean(
      payload, axis_name, weight, own_if_empty=False
    )

    mean = jax.tree.map(_with_length, directions, lengths)
    bytes_sent = exchange.count_all_reduce(
      state.bytes_sent, (payload, weight), axis_name
    )
    updates = leaves.merge(mean, leaves.merge(whole, updates))
    return updates, RadialMeanState(bytes_sent=bytes_sent)

  return optax.GradientTransformationExtraArgs(init, update)


def _length(u: jax.Array) -> jax.Array:
  """Returns the Euclidean norm of a leaf, in float32 or wider."""
  return jnp.linalg.norm(leaves.at_least_float32(u))


def _with_length(v: jax.Array, length: jax.Array) -> jax.Array:
  """Returns a mean of directions, scaled to a length."""
  # Directions that cancel leave rounding errors, which must not be scaled up.
  cancels = _length(v) < 2 * jnp.finfo(v.dtype).eps
  return jnp.where(cancels, 0, length * _direction(v)).astype(v.dtype)


def _direction(u: jax.Array) -> jax.Array:
  """Returns a leaf divided by its length; zeros stay."""
  length = _length(u)
  return (u / jnp.where(length > 0, length, 1)).astype(u.dtype)
