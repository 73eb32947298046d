"""Sums over all data from only some of the workers, by gradient coding."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import codes, collectives, exchange, ledger
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.control import (
  control_field,
  required_control_field,
)


class CodedState(NamedTuple):
  """The state of `coded_sum`."""

  failures: jax.Array  # steps in which too many workers were missing, int32
  bytes_sent: jax.Array  # see `ledger.bytes_sent`


def coded_sum(
  code: codes.GradientCode, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Sums gradients over all parts of the data, from the coded updates of any n - s of n workers.

      worker i computes u_i = sum_p B[i, p] g_p;   u' = sum_{i active} a_i u_i = sum_p g_p

  The decoding weights a come from a table of all patterns of active workers. If
  more workers are missing than the code tolerates, the updates are NaN on every
  worker, and `failures` counts the step. So wrap what follows in the chain in
  `skip_nonfinite`.

  Args:
    code: the code of the workers; its matrix B says which parts each of them
      computes.
    axis_name: the workers' axis.

  Returns:
    A transform that reads `control.active`; without `control` all workers are
    active. Sends the updates once, in an all-reduce. State: counters.

  >>> from jax_dsgd import transforms
  >>> code = codes.gradient_code(3, 1, seed=0)
  >>> coded_updates = jnp.asarray(code.matrix @ [1.0, 2.0, 4.0], jnp.float32)
  >>> tx = coded_sum(code, axis_name='workers')
  >>> state = jax.vmap(tx.init)(jnp.zeros(3))
  >>> control = transforms.Control(active=jnp.array([True, False, True]))
  >>> updates, _ = jax.vmap(tx.update, axis_name='workers')(coded_updates, state, control=control)
  >>> [round(float(x), 3) for x in updates]
  [7.0, 7.0, 7.0]

  Reference: Tandon, Lei, Dimakis, Karampatziakis, "Gradient Coding", arXiv
    1612.03301. It is also one level of the tree of CodedReduce, arXiv
    1902.01981; see `weighted_sum`.
  """
  table = codes.decode_table(code)

  def init(params):
    state = CodedState(
      failures=jnp.zeros((), jnp.int32), bytes_sent=ledger.new_meter()
    )
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None, **extra):
    own = leaves.communicated(updates, params)
    collectives.require_varying(updates, axis_name, params)

    # Look up the decoding weights of the workers that are active.
    active = control_field(extra, 'active')
    active = collectives.vary(
      jnp.asarray(True if active is None else active, bool), axis_name
    )
    pattern = collectives.gather(active, axis_name)[None]
    matches = (jnp.asarray(table.alive) == pattern).all(axis=1)
    can_decode = matches.any()
    weights = jnp.asarray(table.weights, jnp.float32)[jnp.argmax(matches)]
    weight = jnp.where(
      can_decode, weights[collectives.worker_index(axis_name)], jnp.nan
    )

    # A missing worker contributes nothing, not even a NaN.
    own = jax.tree.map(lambda u: jnp.where(active | ~can_decode, u, 0), own)
    total = _weighted_sum(own, weight, axis_name)
    # The updates, and one flag that is gathered.
    workers = collectives.worker_count(axis_name)
    meter = exchange.count_all_reduce(state.bytes_sent, own, axis_name)
    bytes_sent = exchange.count_messages(meter, [('all-gather', 1, workers)])
    new_state = CodedState(
      failures=state.failures + (1 - can_decode.astype(jnp.int32)),
      bytes_sent=bytes_sent,
    )
    return leaves.merge(total, updates), new_state

  return optax.GradientTransformationExtraArgs(init, update)


class WeightedSumState(NamedTuple):
  """The state of `weighted_sum`."""

  bytes_sent: jax.Array  # see `ledger.bytes_sent`


def weighted_sum(*, axis_name: str) -> optax.GradientTransformationExtraArgs:
  """Sums updates over workers with the weights of `control`, which may be negative.

      u' = sum_i weight_i u_i

  With the weights `codes.tree_weights(code, alive).in_total` this is
  CodedReduce: it sums over all data although some workers of a tree are
  missing.

  Args:
    axis_name: the workers' axis.

  Returns:
    A transform that needs `control.weight`. Sends the updates once, in an
    all-reduce. State: counters.

  Raises:
    ValueError: no `control.weight`.

  >>> from jax_dsgd import transforms
  >>> tx = weighted_sum(axis_name='workers')
  >>> state = jax.vmap(tx.init)(jnp.zeros(2))
  >>> control = transforms.Control(weight=jnp.array([3.0, -1.0]))
  >>> updates = jnp.array([1.0, 2.0])
  >>> jax.vmap(tx.update, axis_name='workers')(updates, state, control=control)[0].tolist()
  [1.0, 1.0]

  Reference: Reisizadeh, Prakash, Pedarsani, Avestimehr, "CodedReduce: A Fast
    and Robust Framework for Gradient Aggregation in Distributed Learning",
    arXiv 1902.01981. There, partial sums move up a tree; here, they are one
    all-reduce.
  """

  def init(params):
    return WeightedSumState(
      bytes_sent=collectives.vary_like_any(ledger.new_meter(), params)
    )

  def update(updates, state, params=None, **extra):
    own = leaves.communicated(updates, params)
    collectives.require_varying(updates, axis_name, params)
    weight = required_control_field(extra, 'weight', 'weighted_sum')

    # A worker of weight 0 contributes nothing, not even a NaN.
    own = jax.tree.map(lambda u: jnp.where(weight != 0, u, 0), own)
    total = _weighted_sum(own, weight, axis_name)
    new_state = WeightedSumState(
      exchange.count_all_reduce(state.bytes_sent, own, axis_name)
    )
    return leaves.merge(total, updates), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def _weighted_sum(updates: PyTree, weight: jax.Array, axis_name: str) -> PyTree:
  scaled = jax.tree.map(lambda u: (weight * u).astype(u.dtype), updates)
  return collectives.sum(scaled, axis_name)
