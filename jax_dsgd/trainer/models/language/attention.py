"""Causal attention with JAX's fused kernels: splash on TPUs, and cuDNN on GPUs.

Queries are [B, T, heads, D], and keys and values [B, T, kv_heads, D].
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from jax_dsgd._internal import devices
from jax_dsgd.trainer.models import _layers, _varying

_Kernel = Callable[..., jax.Array]
_BLOCK = 512  # queries and keys in one step of the splash kernel
_QUERIES = 128  # whose scores `max_logits` holds at a time


def plain(
  query: jax.Array,
  key: jax.Array,
  value: jax.Array,
  starts: jax.Array | None = None,
) -> jax.Array:
  """Returns causal attention by XLA's own operations, which hold all T x T scores.

  With `starts` [B, T], each position sees no key before the start of its document.
  """
  mask = None
  if starts is not None:
    keys = jnp.arange(starts.shape[1])[None, None, None]
    mask = keys >= starts[:, None, :, None]
  arguments = query, key, value
  if query.dtype == jnp.bfloat16 and devices.lacks_bfloat16(_mesh(query)):
    # JAX would ask for a product that such a GPU does not have.
    arguments = [x.astype(jnp.float32) for x in arguments]
  attended = jax.nn.dot_product_attention(*arguments, mask=mask, is_causal=True)
  return attended.astype(query.dtype)


def fused(query: jax.Array, key: jax.Array, value: jax.Array) -> jax.Array:
  """Returns causal attention by a fused kernel, or by `plain` where none applies."""
  kernel = _kernel(query, key)
  if kernel is None:
    return plain(query, key, value)
  if jax.sharding.get_abstract_mesh().manual_axes:
    kernel = _on_each_device(kernel)
  return kernel(query, key, value)


def max_logits(
  query: jax.Array, key: jax.Array, starts: jax.Array | None = None
) -> jax.Array:
  """Returns each position's largest logit q k / sqrt(D), over heads and causal keys.

  The result is float32, [B, T]. Memory grows with T, and not with T x T.
  `starts` is that of `plain`.
  """
  batch, length, _, width = query.shape
  grouped = query.reshape(batch, length, key.shape[2], -1, width)

  def of_position(row):
    position, start, queries = row  # [B, kv_heads, heads / kv_heads, D]
    scores = jnp.einsum(
      'bkgd,bskd->bkgs', queries, key, preferred_element_type=jnp.float32
    )
    keys = jnp.arange(length)[None, None, None]
    is_visible = keys <= position
    if start is not None:
      is_visible &= keys >= start[:, None, None, None]
    return jnp.where(is_visible, scores, -jnp.inf).max((1, 2, 3))

  firsts = None if starts is None else starts.T
  rows = (jnp.arange(length), firsts, grouped.swapaxes(0, 1))
  largest = jax.lax.map(of_position, rows, batch_size=_QUERIES)
  return largest.T / math.sqrt(width)


def _kernel(query: jax.Array, key: jax.Array) -> _Kernel | None:
  """Returns the kernel for the device and the shapes; None if there is none."""
  mesh = _mesh(query)
  # XLA does not partition kernels, so each device must have whole examples.
  if mesh.size > 1 and (not mesh.manual_axes or mesh.explicit_axes):
    return None
  if len(query) % math.prod(_layers.inner_axes().values()):
    return None

  _, length, _, width = query.shape
  platform = devices.platform(mesh)
  if platform == 'tpu' and length % 128 == 0 and width in (64, 128, 256):
    return _splash
  if platform == 'gpu' and not devices.lacks_bfloat16(mesh):
    return _cudnn if _cudnn_accepts(query, key) else None
  return None


def _mesh(x: jax.Array) -> jax.sharding.AbstractMesh:
  """Returns the mesh that is compiled for; under AOT only it knows the device."""
  mesh = jax.sharding.get_abstract_mesh()
  return jax.typeof(x).sharding.mesh if mesh.empty else mesh


def _splash(
  query: jax.Array, key: jax.Array, value: jax.Array, *, interpret: bool = False
) -> jax.Array:
  from jax.experimental.pallas.ops.tpu import splash_attention as splash

  _, length, heads, width = query.shape
  block = math.gcd(length, _BLOCK)
  kernel = splash.make_splash_mha_single_device(
    splash.MultiHeadMask([splash.CausalMask((length, length))] * heads),
    block_sizes=splash.BlockSizes(
      block_q=block,
      block_kv=block,
      block_q_dkv=block,
      block_kv_dkv=block,
      block_q_dq=block,
      block_kv_dq=block,
    ),
    interpret=interpret,
  )
  # The kernel takes [heads, T, D], and does not scale the scores.
  query = (query.astype(jnp.float32) / math.sqrt(width)).astype(query.dtype)
  attended = jax.vmap(kernel)(*(x.swapaxes(1, 2) for x in (query, key, value)))
  return jnp.asarray(attended).swapaxes(1, 2)


_cudnn = functools.partial(
  jax.nn.dot_product_attention, is_causal=True, implementation='cudnn'
)


def _cudnn_accepts(query: jax.Array, key: jax.Array) -> bool:
  """Whether cuDNN is there, and has a kernel for the shapes."""
  if query.dtype != jnp.bfloat16 or query.shape[1] % 64:
    return False
  try:
    jax.eval_shape(_cudnn, query, key, key)
  except RuntimeError:  # also NotImplementedError, for the width of a head
    return False
  return True


def _on_each_device(kernel: _Kernel) -> _Kernel:
  """Runs a kernel inside `shard_map`, on the examples of each device of a worker.

  Kernels need `check_vma=False`, under which their results count as equal on all
  workers. JAX's own gradient would then be summed over the workers. So both
  passes are mapped separately, and their results are marked as varying.
  """
  spec = PartitionSpec(tuple(_layers.inner_axes()))

  def run(function, *args):
    return _varying.unchecked(function, spec, *args)

  def forward(query, key, value):
    attended, vjp_fn = jax.vjp(kernel, query, key, value)
    return attended, jax.tree.map(lambda x: x[None], vjp_fn)  # [devices, ...]

  def backward(cotangent, vjp_fn):
    return jax.tree.map(lambda x: x[0], vjp_fn)(cotangent)

  @jax.custom_vjp
  def attend(query, key, value):
    return run(kernel, query, key, value)

  attend.defvjp(
    functools.partial(run, forward),
    lambda vjp_fn, cotangent: run(backward, cotangent, vjp_fn),
  )
  return attend
