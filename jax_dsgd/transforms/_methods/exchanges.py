"""The exchanges of the five methods.

Their states are plain arrays that do not depend on the number of workers, so `init`
may run outside of the workers' axis. A single worker exchanges nothing.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import (
  collectives,
  compressors,
  exchange,
  ledger,
  memories,
  topologies,
)
from jax_dsgd._internal import checks, costs, leaves
from jax_dsgd.transforms._mean.compressed import mean_through, with_memory
from jax_dsgd.transforms._methods.recipe import DEFAULT, Recipe

Transform = optax.GradientTransformationExtraArgs
Send = Callable[..., exchange.Delivery]  # see `exchange.Channel`
# A graph, or a function from the number of workers to one
Graph = topologies.Topology | Callable[[int], topologies.Topology]

SIGNS = compressors.scaled_sign()


class OwnedState(NamedTuple):
  """The state of an exchange, and the worker that it belongs to."""

  row_owner: jax.Array  # that worker's index + 1; 0 before the first step
  exchange: Any  # an `exchange.ExchangeState`

  coupled = ('row_owner',)  # See `membership`


def mean_of_signs(
  name: str,
  axis_name: str,
  recipe: Recipe,
  compressor: compressors.Compressor | None,
) -> Transform:
  """Averages in two phases, by default of one bit per entry, with error feedback."""
  memory = memories.residual(release=recipe.release)
  compressor = checked(name, compressor) or _whole_signs(recipe.sign_scale)
  return mean(_two_phases(compressor, axis_name).send, memory, axis_name)


def mean_of_largest(
  fraction: float,
  axis_name: str,
  recipe: Recipe = DEFAULT,
  compressor: compressors.Compressor | None = None,
) -> Transform:
  """Averages the largest entries with error feedback, or all in 4 bits if that sends less.

  A user's compressor sends all leaves, for any number of workers.
  """
  few_bits = _few_bits(recipe.sparse_bits)
  sparse = compressors.then(compressors.block_top_k(fraction), few_bits)
  compressor = checked('compression', compressor)

  def policy(name, like):
    return sparse if like.size >= recipe.sparse_from else SIGNS

  gathered = exchange.mean_channel(compressor or policy, axis_name=axis_name)

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)

    def link_bytes(kind, compressor):
      def encode(tree):
        return compressors.for_tree(compressor, tree, key).encode(tree)

      nbytes = ledger.payload_bytes(jax.eval_shape(encode, tree))
      return costs.link_bytes(kind, nbytes, workers)

    # Two phases put as much on a link as an all-reduce.
    if compressor is None and (
      link_bytes('all-gather', policy) > link_bytes('all-reduce', few_bits)
    ):
      return _two_phases(few_bits, axis_name).send(tree, state, key, time)
    return (gathered.send_with_error or gathered.send)(tree, state, key, time)

  return mean(send, memories.residual(), axis_name)


@functools.cache
def topology_of(workers: int, recipe: Recipe = DEFAULT) -> topologies.Topology:
  """Returns an undirected graph of low degree that mixes at every size: a ring or an expander.

  >>> topology_of(32).matrix()[3].nonzero()[0].tolist()
  [3, 7, 17, 23, 29]
  """
  if workers <= recipe.largest_ring:
    return topologies.ring(workers)
  # From the matrix it takes four permutations, and from the edges five.
  degree = recipe.expander_degree
  matrix = topologies.random_regular(workers, degree, seed=0).matrix()
  return topologies.from_matrix(matrix, name='expander')


def mean(send: Send, memory: memories.Memory, axis_name: str) -> Transform:
  """Returns the exchange that averages with a function and a memory."""
  channel = on_each_device(send, axis_name)
  tx = mean_through(channel, memory, axis_name=axis_name, seed=None)

  def update(updates, state, params, **extra):
    return tx.update(
      updates, _restart_residual(state, axis_name), params, **extra
    )

  return owned(tx.init, update, axis_name)


@functools.cache  # Leaves share the traces of one compressor.
def _whole_signs(largest_scale: float) -> compressors.Compressor:
  """Returns signs of flat vectors whose projection on the vector is the vector itself."""

  def magnitude(x):
    mean = compressors.mean_magnitude(x)
    whole = jnp.mean(x**2) / jnp.where(mean > 0, mean, 1)
    return jnp.minimum(whole, largest_scale * mean)

  return compressors.scaled_sign(magnitude=magnitude)


_few_bits = functools.cache(compressors.scaled_blocks)


def _two_phases(
  compressor: compressors.Compressor, axis_name: str
) -> exchange.Channel:
  channel = exchange.two_phase_residual_channel(compressor, axis_name=axis_name)
  return exchange.pool_small_leaves(channel, axis_name=axis_name)


def checked(name: str, compressor: Any) -> compressors.Compressor | None:
  """Refuses a user's compressor whose error would grow in a memory."""
  if compressor is None:
    return None
  example = 'a compressor, such as compressors.scaled_blocks(2)'
  checks.instance(
    f'{name}: compressor', compressor, compressors.Compressor, example
  )
  with_memory(name, compressor, memories.residual())
  if name != 'compression' and _density(compressor) < 0.5:
    warnings.warn(
      f'{name}: {compressor!r} leaves out most entries, but this method is made for a quantizer '
      'and may diverge; pass it to compression, or for gossip to transforms.mix_compressed',
      stacklevel=4,
    )
  return compressor


def _density(compressor: compressors.Compressor) -> float:
  """Returns the share of a vector's entries that a compressor sends, if all are equally large."""
  x = np.random.default_rng(0).choice([-1, 1], 4096).astype(np.float32)

  @jax.jit
  def density(x):
    key = jax.random.key(0)
    payload = compressor.encode(key, x)
    return jnp.mean(compressor.decode(payload, leaves.shape_of(x), key) != 0)

  with jax.ensure_compile_time_eval():
    return float(density(x))


def on_each_device(send: Send, axis_name: str) -> exchange.Channel:
  """Returns a channel without state, in which each device of a worker sends its own shard."""
  channel = exchange.Channel(lambda like: (), send)
  return exchange.from_each_device(channel, axis_name=axis_name)


def owned(
  init_exchange: optax.TransformInitFn,
  update_exchange: Callable[..., tuple[Any, Any]],
  axis_name: str,
) -> Transform:
  """Records in a state which worker holds it, so that `update_exchange` can repair a copy."""

  def init(params):
    nobody = collectives.vary_like_any(jnp.zeros((), jnp.int32), params)
    return OwnedState(row_owner=nobody, exchange=init_exchange(params))

  def update(updates, state, params=None, **extra):
    if collectives.worker_count(axis_name) == 1:
      return updates, state
    updates, repaired = update_exchange(updates, state, params, **extra)
    owner = collectives.worker_index(axis_name) + 1
    owner = collectives.vary_like(owner, state.row_owner)
    return updates, OwnedState(row_owner=owner, exchange=repaired)

  return Transform(init, update)


def _restart_residual(
  state: OwnedState, axis_name: str
) -> exchange.ExchangeState:
  """Sets the residual of another worker to zero, as for a joiner."""
  owner = state.row_owner
  is_copy = (owner > 0) & (owner != collectives.worker_index(axis_name) + 1)
  memory = jax.tree.map(
    lambda x: jnp.where(is_copy, 0, x), state.exchange.memory
  )
  return state.exchange._replace(memory=memory)
