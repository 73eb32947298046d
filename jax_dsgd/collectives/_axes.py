"""The workers' axis: how many workers, which one this is, and which values differ between them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree

# One axis, or several of a mesh that hold the workers together, the outermost
# first.
Axes = str | Sequence[str]

# The workers' axis while `cut_at_collectives` traces a function, else None
cut_axis = jax.make_user_context(None)


def axis_names(axis_name: Axes) -> tuple[str, ...]:
  """Returns the names of one or several axes."""
  return (axis_name,) if isinstance(axis_name, str) else tuple(axis_name)


def worker_count(axis_name: Axes) -> int:
  """Returns the number of workers on the axis, a Python int.

  Raises:
    ValueError: no enclosing vmap, shard_map or pmap binds the axis.
  """
  try:
    return jax.lax.axis_size(axis_names(axis_name))
  except NameError:
    raise checks.UnboundAxisError(
      f'axis_name must be bound by an enclosing runtime.emulate(...).spmd, '
      f'runtime.on_mesh(...).spmd, vmap, shard_map or pmap, got {axis_name!r}'
    ) from None


def worker_index(axis_name: Axes) -> jax.Array:
  """Returns this worker's index on the axis, an int32 scalar in [0, worker_count)."""
  worker_count(axis_name)
  return jax.lax.axis_index(axis_names(axis_name))


def worker_key(key: jax.Array, axis_name: Axes) -> jax.Array:
  """Derives a key of this worker from one that all workers share."""
  return jax.random.fold_in(key, worker_index(axis_name))


def worker_entry(table: np.ndarray, axis_name: Axes) -> jax.Array | float:
  """Returns this worker's entry of a table [workers]; a Python float where all entries are equal.

  Raises:
    ValueError: the table does not have one entry per worker.
  """
  if table.shape != (worker_count(axis_name),):
    raise ValueError(
      f'a table of one entry per worker must have shape ({worker_count(axis_name)},), '
      f'got {table.shape}'
    )
  if (table == table[0]).all():
    return float(table[0])
  return jnp.asarray(table, jnp.float32)[worker_index(axis_name)]


# Types. Inside `shard_map` JAX records which values may differ along an axis
# ("vary" over it). Loop carries and the branches of `lax.cond` must agree in
# that, so results of this package always vary over the workers' axis, also
# where all workers hold the same value.


def vary(tree: PyTree, axis_name: Axes) -> PyTree:
  """Returns the same values, typed as varying over the axis."""
  names = [name for name in axis_names(axis_name) if types_are_checked(name)]
  return jax.tree.map(lambda x: _vary_leaf(x, names), tree) if names else tree


def _vary_leaf(x: jax.Array, names: Iterable[str]) -> jax.Array:
  missing = tuple(name for name in names if name not in _varying_axes(x))
  return jax.lax.pcast(x, missing, to='varying') if missing else x


def vary_like(tree: PyTree, like: PyTree) -> PyTree:
  """Returns the same values, each leaf typed as varying over the axes of that leaf in `like`."""
  return jax.tree.map(vary_like_any, tree, like)


def vary_like_any(tree: PyTree, like: PyTree) -> PyTree:
  """Returns the same values, typed as varying over every axis that any leaf of `like` varies over.

  For counters and keys that `init` creates beside per-worker parameters.
  """
  axes = sorted(_all_axes(like))
  return jax.tree.map(lambda x: _vary_leaf(x, axes), tree)


def require_varying(
  updates: PyTree, axis_name: Axes, params: PyTree | None = None
) -> None:
  """Refuses gradients that `shard_map` has already summed over the workers.

  Inside `shard_map` with `check_vma=True` the gradient with respect to a
  *replicated* value is the sum over the axis. Averaging it again would give a
  step that is W times too large. Parameters with one row per worker, as in
  `runtime`, have per-worker gradients.

  Behind a momentum or a schedule whose state has rows, the type of the updates
  no longer shows this, but that of the parameters does. So transforms pass
  their parameters too, where they have them.

  It cannot see a collective inside the loss; `runtime.value_and_grad` does.

  Raises:
    ValueError: naming the first such leaf.
  """
  if not types_are_checked(axis_name):
    return
  for name, tree in (('updates', updates), ('params', params)):
    sent = leaves.communicated(tree)
    for path, leaf in jax.tree_util.tree_leaves_with_path(sent):
      if not _varying_axes(leaf).issuperset(axis_names(axis_name)):
        raise ValueError(
          f'{name} of leaf {leaves.leaf_name(path)!r} must vary over axis {axis_name!r}: inside '
          'shard_map the gradient with respect to a replicated value is already summed over the '
          'axis. Keep one row of parameters per worker (runtime.on_mesh does), or begin the step '
          f"with params = jax.lax.pcast(params, {axis_name!r}, to='varying')"
        )


def require_varying_like(params: PyTree, like: PyTree) -> None:
  """Refuses replicated parameters beside a state with rows, see `require_varying`."""
  for axis_name in _all_axes(like) - _all_axes(params):
    require_varying(params, axis_name)


def uniform(flag: jax.typing.ArrayLike, axis_name: Axes) -> jax.Array:
  """Returns a flag or integer that is equal on all workers, without a batch axis under `vmap`.

  Under `vmap` a condition on a batched value computes all branches. On this
  value one branch runs. Under `shard_map` and in a cut it is returned as it is, and
  nothing is sent.
  """
  flag = jnp.asarray(flag)
  if not is_emulated(axis_name) or cut_axis.value in axis_names(axis_name):
    return flag
  return jax.lax.pmax(flag.astype(jnp.int32), axis_name).astype(flag.dtype)


def is_emulated(axis_name: Axes) -> bool:
  """Whether the axis belongs to `vmap`, `pmap` or a cut, and not to the enclosing mesh."""
  mesh_axes = jax.sharding.get_abstract_mesh().manual_axes
  return not set(axis_names(axis_name)) <= set(mesh_axes)


def inner_axes() -> dict[str, int]:
  """Returns the axes of the mesh that span one worker's devices, with their sizes.

  Under a global `jit` there are none, since any axis may then cross the slow links.
  """
  mesh = jax.sharding.get_abstract_mesh()
  if not mesh.manual_axes and cut_axis.value is None:
    return {}
  return {
    name: size
    for name, size in mesh.shape.items()
    if size > 1 and name not in mesh.manual_axes
  }


def uses_gloo() -> bool:
  """Whether the enclosing mesh consists of CPUs in several processes.

  Gloo then sends one buffer after the other. TPUs and GPUs combine them, or
  send them at the same time.
  """
  device = jax.sharding.get_abstract_mesh().abstract_device
  is_cpu = device is not None and device.platform == 'cpu'
  return is_cpu and jax.process_count() > 1


def types_are_checked(axis_name: Axes) -> bool:
  """Whether types record what varies over the axis: `shard_map` with `check_vma=True`."""
  varying = _varying_axes(worker_index(axis_name))
  return varying.issuperset(axis_names(axis_name))


def _all_axes(tree: PyTree) -> frozenset[str]:
  return frozenset().union(
    *(_varying_axes(x) for x in jax.tree.leaves(leaves.arrays(tree)))
  )


def _varying_axes(x: Any) -> frozenset[str]:
  return jax.typeof(x).mat.varying
