"""Refuses workers that have each drawn their own initial weights.

The six methods exchange gradients or updates, so such models would never meet. A step could raise
an error only from a callback, which would keep it out of JAX's cache. So `init` raises it.
"""

from __future__ import annotations

import jax
import jax.core
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import leaves, shards, tags
from jax_dsgd._internal.leaves import PyTree

# The variance over the workers, as a share of the mean square. Independent draws give at least a
# half, and the models of a running `gossip` or `local_steps` far less.
_APART = 0.25
# The axis of a `pmap` without an `axis_name`
_UNNAMED = '_internal_pmap_axis_name'


def require_same_rows(rows: PyTree) -> None:
  """Checks parameters with one row per worker, unless they are traced."""
  is_traced = any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(rows))
  if not (is_traced or tags.is_start_known.value):
    _refuse(jax.jit(lambda x: _are_apart(jax.vmap(_sample)(x)))(rows))


def zero_after_same_start(params: PyTree, axis_name: str) -> jax.Array:
  """Returns an int32 0, which checks the parameters in a program's own `pmap` or `shard_map`."""
  mesh = jax.sharding.get_abstract_mesh()
  is_own = (
    mesh.manual_axes in ((axis_name,), (_UNNAMED,)) and len(mesh.shape) == 1
  )
  if tags.is_start_known.value or not (is_own and jax.tree.leaves(params)):
    return jnp.zeros((), jnp.int32)
  sample = jax.lax.stop_gradient(_sample(params))
  samples = jax.lax.all_gather(sample, mesh.manual_axes)
  zero = jax.ShapeDtypeStruct((), jnp.int32)
  return jax.pure_callback(
    _refuse, zero, _are_apart(samples), vmap_method='sequential'
  )


def _sample(params: PyTree) -> jax.Array:
  """Returns some entries of each matrix, or of each vector if there are no matrices."""

  def entries(x):
    places = np.linspace(0, x.size - 1, min(x.size, 64), dtype=np.int64)
    chosen = x.at[np.unravel_index(places, x.shape)]
    return chosen.get(out_sharding=shards.unsharded(x)).astype(jnp.float32)

  arrays = [*map(jnp.atleast_1d, jax.tree.leaves(leaves.communicated(params)))]
  arrays = [x for x in arrays if x.ndim > 1] or arrays
  return jnp.concatenate([jnp.zeros(0), *map(entries, arrays)])


def _are_apart(samples: jax.Array) -> jax.Array:
  return samples.var(0).sum() > _APART * (samples**2).mean(0).sum()


def _refuse(are_apart: jax.Array) -> np.int32:
  if are_apart:
    raise ValueError(
      'the workers must start from the same parameters, or their models never meet: '
      'initialize all with the same key'
    )
  return np.int32(0)
