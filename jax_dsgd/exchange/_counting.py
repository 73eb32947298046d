"""Counts the bytes of exchanges without a channel, and warns of too many."""

from __future__ import annotations

import warnings
from collections.abc import Sequence

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, ledger
from jax_dsgd._internal import costs
from jax_dsgd._internal.leaves import PyTree

# The kind of a collective, the bytes of one worker, and the size of the group
Traffic = tuple[str, int, int]

# The size of a dense tree below which its traffic does not matter
_SMALL_BYTES = 1 << 16


def warn_above_dense(
  on_link: float, dense_bytes: int, workers: int, *, what: str, advice: str
) -> None:
  """Warns if a link carries more than in the all-reduce of a dense tree."""
  dense_on_link = costs.link_bytes('all-reduce', dense_bytes, workers)
  if dense_bytes >= _SMALL_BYTES and on_link > dense_on_link:
    warnings.warn(
      f'{what} puts more on every link than the dense mean of {dense_bytes} bytes; {advice}',
      stacklevel=3,
    )


def count_messages(meter: jax.Array, messages: Sequence[Traffic]) -> jax.Array:
  """Returns a byte counter after some collectives. A worker alone sends nothing."""
  sent = [message for message in messages if message[2] > 1]
  return ledger.add(
    meter,
    sum(nbytes for _, nbytes, _ in sent),
    on_link=sum(costs.link_bytes(*message) for message in sent),
  )


def count_all_reduce(
  meter: jax.Array, payload: PyTree, axis_name: str
) -> jax.Array:
  """Returns a byte counter after the payloads of all workers were summed."""
  workers = collectives.worker_count(axis_name)
  nbytes = ledger.payload_bytes(payload)
  return count_messages(meter, [('all-reduce', nbytes, workers)])


def count_held(
  meter: jax.Array, tree: PyTree, mask: PyTree, axis_name: collectives.Axes
) -> jax.Array:
  """Returns a byte counter after workers summed the entries that each of them holds.

  A worker sends its mask as bits, and the values where it is true. That is a
  model: the compiled program sums all entries and their weights.

  Args:
    meter: the counter.
    tree: this worker's values, all of them communicated; below 2 GiB.
    mask: which entries it holds, a tree of booleans like `tree`.
    axis_name: the workers' axis.
  """
  workers = collectives.worker_count(axis_name)
  if workers == 1:
    return meter
  nbytes = jnp.zeros((), jnp.uint32)
  for x, held in zip(jax.tree.leaves(tree), jax.tree.leaves(mask), strict=True):
    bits = -(-x.size // 8)
    nbytes += bits + x.dtype.itemsize * jnp.sum(held, dtype=jnp.uint32)
  meter = ledger.mark_modeled({'bytes_sent': meter})['bytes_sent']
  # Of a ring all-reduce: each half sends (W - 1) / W of the operand.
  return ledger.add(meter, nbytes, on_link=2 * (nbytes - nbytes // workers))
