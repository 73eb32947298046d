"""The device that a program is traced for, and the order and fusion of its operations."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal.unstable import xla_metadata

# The GPUs without bfloat16 that are known by name, since AOT compilation knows nothing else
_BEFORE_AMPERE = ('Tesla T4',)

# Whether `plan_shardings` traces the program, and will choose its shardings
is_planned = jax.make_user_context(False)


def platform(mesh: Any = None) -> str:
  """Returns 'cpu', 'gpu' or 'tpu': that of a mesh, the enclosing one, or the default device.

  Unlike `jax.lax.platform_dependent`, it leaves no trace in the programs of other
  platforms.
  """
  device = _of_mesh(mesh) or jax.config.jax_default_device  # pyright: ignore[reportAttributeAccessIssue]
  name = getattr(device, 'platform', device) or jax.default_backend()
  return 'gpu' if name in ('cuda', 'rocm') else name


def lacks_bfloat16(mesh: Any = None) -> bool:
  """Whether the device is an NVIDIA GPU before Ampere, which multiplies bfloat16 as float32."""
  if platform(mesh) != 'gpu':
    return False
  if getattr(_of_mesh(mesh), 'device_kind', None) in _BEFORE_AMPERE:
    return True
  capability = getattr(jax.local_devices()[0], 'compute_capability', '')
  major = str(capability).partition('.')[0]
  return major.isdigit() and int(major) < 8


def after(earlier: Any, tree: Any) -> Any:
  """Returns the same tree, as a value that depends on every leaf of an earlier one.

  Unlike a barrier, this fuses with its neighbors, and no pass of XLA removes it.
  """
  arrays = [x for x in jax.tree.leaves(earlier) if x.size]
  if not arrays:
    return tree
  corners = [x[(0,) * x.ndim].real for x in arrays]
  corners = [
    x if jnp.issubdtype(x.dtype, jnp.floating) else x.astype(jnp.float32)
    for x in corners
  ]
  # No number meets this condition, nor NaN, which XLA does not know.
  never = jnp.stack([(x > 0) & (x < 0) for x in corners]).any()
  # This 0 is negative for the reason of `buffers.ZERO`.
  return jax.tree.map(
    lambda x: jnp.where(never, np.array(-0.0, x.dtype), x), tree
  )


def is_whole() -> bool:
  """Whether XLA will not partition the arrays that are being traced."""
  mesh = jax.sharding.get_abstract_mesh()
  return all(mesh.shape[x] == 1 for x in mesh.auto_axes + mesh.explicit_axes)


def unfused(
  function: Callable[..., Any],
  static_argnums: int | tuple[int, ...] = (),
  *,
  cpu_only: bool = False,
) -> Callable[..., Any]:
  """Jits a function, which XLA does not fuse with the code that reads its results.

  Equal leaves then share its kernels, and each result is computed once. XLA for CPUs removes
  barriers before it fuses, so there the function is a call that is not inlined. With `cpu_only`,
  other platforms may fuse it. So may a CPU while XLA partitions the program: in a program from the
  cache, the collectives of a call are not ordered with the others, and can deadlock.
  """
  jitted = jax.jit(function, static_argnums=static_argnums)

  @functools.wraps(function)
  def call(*args):
    results = jitted(*args)
    if platform() == 'cpu' and xla_metadata and is_whole():
      return xla_metadata.set_xla_metadata(results, inlineable='false')
    return results if cpu_only else jax.lax.optimization_barrier(results)

  return call


def starts_of(lengths: Sequence[int]) -> Sequence[jax.Array | int]:
  """Returns the offsets of successive parts, as operands, so that equal parts share kernels."""
  starts = tuple(itertools.accumulate(lengths[:-1], initial=0))
  return _constants(starts) if starts[1:] else starts


def split(
  x: jax.Array, lengths: Sequence[int], axis: int = 0
) -> list[jax.Array]:
  """Splits an array, so that parts of equal length share the kernels that read them."""
  if not lengths[1:] or platform() == 'tpu':
    return list(jax.lax.split(x, lengths, axis))
  # Without a barrier, XLA compiles what computes x again for each part.
  x = stored(x)
  return [
    jax.lax.dynamic_slice_in_dim(
      x, start, length, axis, allow_negative_indices=False
    )
    for start, length in zip(starts_of(lengths), lengths, strict=True)
  ]


@unfused
def stored(x: jax.Array) -> jax.Array:
  """Returns x, which XLA computes once and writes to memory."""
  return x


@functools.partial(unfused, static_argnums=0)
def _constants(values: tuple[int, ...]) -> list[jax.Array]:
  return list(map(jnp.int32, values))


def _of_mesh(mesh: Any) -> Any:
  if mesh is None:
    mesh = jax.sharding.get_abstract_mesh()
  return mesh.abstract_device
