"""Muon's Newton-Schulz iteration, on batches of matrices that each lie on one device."""

from __future__ import annotations

import collections
import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import devices

COEFFICIENTS = (3.4445, -4.7750, 2.0315)
_EPSILON = 1e-8
_OBLONG = 1.5  # From this aspect ratio on, the Gram matrix saves operations.
_BATCH = 1 << 24  # entries per device, from which a batch takes no further leaf


def orthonormalize(
  stacks: Sequence[jax.Array], dtype: jnp.dtype | None = None
) -> list[jax.Array]:
  """Moves the singular values of each matrix close to 1.

  Matrices of equal shape form a batch. If a worker has several devices, each takes whole
  matrices of the batch, so the iteration itself does not communicate.

  Args:
    stacks: arrays [..., rows, columns].
    dtype: that of the products; None for that of the arrays.

  >>> (x,) = orthonormalize([jnp.array([[9.0, 0.0, 0.0], [0.0, 0.1, 0.0]])])
  >>> print(x.round(1))
  [[0.7 0.  0. ]
   [0.  0.8 0. ]]
  """
  shardings = [jax.typeof(x).sharding for x in stacks]
  explicit = {
    name for x in shardings for name in jax.tree.leaves(tuple(x.spec))
  }
  names = explicit.union(collectives.inner_axes())
  mesh = jax.sharding.get_abstract_mesh()
  axes = {name: size for name, size in mesh.shape.items() if name in names}

  run: Any = functools.partial(_in_batches, dtype=dtype, axes=axes)
  # Explicit types would refuse to slice and concatenate sharded axes.
  if to_auto := tuple(name for name in axes if name in mesh.explicit_axes):
    run = jax.sharding.auto_axes(run, axes=to_auto, out_sharding=shardings)
  return run(list(stacks))


def _in_batches(
  stacks: Sequence[jax.Array], dtype: jnp.dtype | None, axes: dict[str, int]
) -> list[jax.Array]:
  """See `orthonormalize`. The batches are spread over these axes of the mesh."""
  count = math.prod(axes.values())

  def is_tall(x):
    return x.shape[-2] > x.shape[-1]

  def sharded(batch, axis):
    if count == 1:
      return batch
    spec = PartitionSpec(*[None] * axis, tuple(axes))
    return jax.lax.with_sharding_constraint(batch, spec)

  wide = [x.mT if is_tall(x) else x for x in stacks]
  flat = [x.reshape(math.prod(x.shape[:-2]), *x.shape[-2:]) for x in wide]
  results = list(stacks)
  for members in _batches(flat, count):
    ends = np.cumsum([len(flat[i]) for i in members])
    batch = jnp.concatenate([flat[i] for i in members])
    batch = jnp.pad(batch, ((0, -len(batch) % count), (0, 0), (0, 0)))
    # Two all-to-alls, from and to the shards of FSDP. Without the outer constraints,
    # XLA would also move matrices to pad and to split the batch.
    longest = 1 + int(np.argmax(batch.shape[1:]))
    batch = sharded(sharded(_normalized(batch, dtype), longest), 0)
    batch = sharded(sharded(_iterate(batch), 0), longest)
    for i, x in zip(members, jnp.split(batch, ends), strict=False):
      x = x.reshape(wide[i].shape).astype(wide[i].dtype)
      results[i] = x.mT if is_tall(stacks[i]) else x
  return results


def _batches(stacks: Sequence[jax.Array], count: int) -> Iterator[list[int]]:
  """Yields the indices of stacks with equal matrices, for so many devices.

  Stacks that are large and divide evenly stay apart, since a copy costs memory.
  """
  open_batches = collections.defaultdict(list)
  for i, x in enumerate(stacks):
    kind = x.shape[1:], x.dtype, jax.typeof(x).mat
    open_batches[kind].append(i)
    matrices = sum(len(stacks[j]) for j in open_batches[kind])
    is_large = matrices * math.prod(x.shape[1:]) >= _BATCH * count
    if is_large and matrices % count == 0:
      yield open_batches.pop(kind)
  yield from open_batches.values()


def _normalized(x: jax.Array, dtype: jnp.dtype | None) -> jax.Array:
  """Divides each matrix by its Frobenius norm, so that no singular value exceeds 1."""
  norm = jnp.linalg.norm(x, axis=(1, 2), keepdims=True)
  return (x / (norm + _EPSILON)).astype(dtype or x.dtype)


def _iterate(x: jax.Array) -> jax.Array:
  """Takes five steps X <- (a I + b R + c R^2) X with R = X X', for [batch, n, m >= n].

  Each step is a polynomial in R. So several steps can be multiplied as n x n matrices, and
  applied to X once. The rounding errors of R then grow 12 times per step, so R is computed
  from X again after two steps. That needs true float32, which only CPUs use by default. In TF32
  or bfloat16, two steps at once double the error, and five diverge on matrices of low rank.
  """
  a, b, c = COEFFICIENTS
  _, rows, columns = x.shape
  is_precise = jnp.finfo(x.dtype).bits >= 32 and devices.platform() == 'cpu'
  runs = (2, 3) if is_precise and columns > _OBLONG * rows else (1,) * 5

  # The factor of a step is a I + `step`, and that of k steps a^k I + `total`.
  # Without their large diagonals, they are rounded less.
  for steps in runs:
    gram = x @ x.conj().mT
    total = step = b * gram + c * (gram @ gram)
    for k in range(1, steps):
      half = a * gram + step @ gram
      gram = a * half + half @ step
      step = b * gram + c * (gram @ gram)
      total = a * total + a**k * step + step @ total
    x = a**steps * x + total @ x
  return x
