"""Gives the mean of the workers' normalized steps the length of a dense step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, compressors, exchange, ledger
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base import probes
from jax_dsgd.transforms._gradients.decay import decay_after
from jax_dsgd.transforms._methods.delay import one_step_late

_SAMPLES = 512  # entries whose signs a worker compares with its neighbor's
_LARGE_LEAF = 2**14  # Larger leaves get no more samples: they may be frozen.
_EQUAL_LEAVES = 4  # Each sampled leaf takes time to compile.
_DECAY = 0.98
_LARGEST_GAIN = 4.0
_SIGNS = compressors.scaled_blocks(2, block=_SAMPLES)  # for -1, 0 and 1


class AgreementState(NamedTuple):
  """The state of `scale_by_disagreement`."""

  # The moving average of the share of opposite signs: 0.5 for independent steps
  disagreement: jax.Array
  bytes_sent: jax.Array  # see `ledger.bytes_sent`


def with_gain(
  optimizer: optax.GradientTransformation,
  exchange: optax.GradientTransformation,
  *,
  axis_name: str,
  delay: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Chains an optimizer, `scale_by_disagreement` and an exchange, and then applies the decay."""
  gain = scale_by_disagreement(optimizer, axis_name=axis_name)
  scaled = optax.chain(gain, exchange)
  if delay:
    return one_step_late(optimizer, scaled, warn=False)
  return decay_after(optimizer, scaled, axis_name=axis_name, warn=False)


def scale_by_disagreement(
  optimizer: optax.GradientTransformation, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Lengthens an optimizer's steps where averaging will shorten them.

      u' = min(4, s^(-1/3)) u,   s = r + (1 - r) / W,   r = cos(pi q)

  Adam and Muon take steps of the same length on a noisy gradient as on the mean one,
  so the mean of W such steps with correlation r has s times the dense step's squared
  norm. The full correction s^(-1/2) ends at a higher loss with gossip and top-k. The
  share q of opposite signs is measured against one neighbor, on a sample of entries.
  It is used from the next step on, so that the exchange does not wait for it.

  The steps of an optimizer that does not normalize, such as SGD, stay as they are.
  """

  def init(params):
    state = AgreementState(
      disagreement=jnp.zeros((), jnp.float32), bytes_sent=ledger.new_meter()
    )
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None, **extra):
    workers = collectives.worker_count(axis_name)
    steps = leaves.communicated(updates, params)
    like = updates if params is None else params
    if workers == 1 or not jax.tree.leaves(steps):
      return updates, state
    if not probes.normalizes(optimizer, like, extra):
      return updates, state

    # Compare signs where both workers move.
    own = jnp.sign(sample(steps))
    key = jax.random.key(0)
    payload = _SIGNS.encode(key, own)
    neighbors = np.roll(np.arange(workers), 1)
    received = collectives.permute(payload, neighbors, axis_name)
    products = own * _SIGNS.decode(received, leaves.shape_of(own), key)
    compared = jnp.sum(products != 0)
    change = (
      jnp.sum(products < 0) / jnp.maximum(compared, 1) - state.disagreement
    )
    nbytes = ledger.payload_bytes(payload)
    new_state = AgreementState(
      disagreement=state.disagreement
      + jnp.where(compared > 0, (1 - _DECAY) * change, 0).astype(jnp.float32),
      bytes_sent=exchange.count_messages(
        state.bytes_sent, [('collective-permute', nbytes, workers)]
      ),
    )

    correlation = jnp.maximum(jnp.cos(jnp.pi * state.disagreement), 0)
    gain = (correlation + (1 - correlation) / workers) ** (-1 / 3)
    gain = jnp.minimum(gain, _LARGEST_GAIN)
    scaled = jax.tree.map(lambda u: (gain * u).astype(u.dtype), steps)
    return leaves.merge(scaled, updates), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def sample(tree: PyTree) -> jax.Array:
  """Returns about `_SAMPLES` entries of a tree, the same ones on all workers."""
  arrays = [jnp.atleast_1d(x) for x in jax.tree.leaves(tree)]
  if not sum(x.size for x in arrays):
    return jnp.zeros(0, jnp.float32)
  weights = _weights([x.shape for x in arrays])
  counts = np.ceil(weights * min(_SAMPLES / weights.sum(), 1)).astype(int)
  rng = np.random.default_rng(0)
  parts = []
  for x, count in zip(arrays, counts, strict=True):
    if not count:
      continue
    entries = rng.choice(x.size, count, replace=False)
    sharding = jax.typeof(x).sharding
    # Explicit axes ask where the entries go.
    whole = sharding.update(spec=jax.P()) if any(sharding.spec) else None
    part = x.at[np.unravel_index(entries, x.shape)].get(out_sharding=whole)
    parts.append(part.astype(jnp.float32))
  return jnp.concatenate(parts)


def _weights(shapes: Sequence[tuple[int, ...]]) -> np.ndarray:
  """Returns each leaf's share of the sample. Of equal large leaves, a few stand for all."""
  weights = np.array([min(math.prod(x), _LARGE_LEAF) for x in shapes], float)
  for shape in set(shapes):
    equal = np.flatnonzero([x == shape for x in shapes])
    if math.prod(shape) > _LARGE_LEAF and len(equal) > _EQUAL_LEAVES:
      chosen = np.linspace(0, len(equal) - 1, _EQUAL_LEAVES).astype(int)
      weights[equal] = 0
      weights[equal[chosen]] = _LARGE_LEAF * len(equal) / _EQUAL_LEAVES
  return weights
