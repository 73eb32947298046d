"""Draws the random numbers of one worker's examples."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import random

from jax_dsgd import collectives


def can_cut(eqn: Any, axis: int, count: int) -> bool:
  """Whether each entry of a draw follows from the key and its own position alone."""
  key, result = eqn.invars[0].aval, eqn.outvars[0].aval
  return (
    eqn.primitive.name in ('random_bits', 'random_split')
    and axis >= key.ndim
    and key.dtype == jax.random.key_dtype('threefry2x32')
    and jax.threefry_partitionable.value
    and eqn.params.get('bit_width', 32) <= 32
    and len(eqn.outvars) == 1
    and result.size * count < 2**32
  )


def cut(
  eqn: Any, args: Sequence[Any], axis: int, index: jax.Array, count: int
) -> list[jax.Array]:
  """Returns a worker's part of the global draw, without computing the other parts."""
  (key,), result = args, eqn.outvars[0].aval
  shape = result.shape
  whole = (*shape[:axis], count * shape[axis], *shape[axis + 1 :])
  position = index.astype(np.uint32) * np.uint32(math.prod(shape[axis:]))
  for i in range(key.ndim, len(shape)):
    stride = np.uint32(math.prod(whole[i + 1 :]))
    position += stride * jax.lax.broadcasted_iota(np.uint32, shape, i)

  position = _varying(position, result)
  words = jnp.unstack(_varying(jax.random.key_data(key), result), axis=-1)
  if key.ndim:
    words = [
      jnp.expand_dims(x, tuple(range(key.ndim, len(shape)))) for x in words
    ]
  # Under `vmap`, both words of the counter must have the axis of workers.
  high, low = random.threefry2x32_p.bind(*words, 0 * position, position)
  high, low = (_varying(x, result) for x in (high, low))
  if eqn.primitive.name == 'random_split':
    data = jnp.stack([high, low], -1)
    return [jax.random.wrap_key_data(data, impl='threefry2x32')]
  return [(high ^ low).astype(result.dtype)]


def _varying(x: jax.Array, like: Any) -> jax.Array:
  """Lets a value vary over the axes of a type, as inside a `shard_map` with `check_vma`."""
  axes = tuple(like.mat.varying)
  return collectives.vary(x, axes) if axes else x
