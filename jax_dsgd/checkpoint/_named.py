"""Trees as a checkpoint stores them: leaves by name, and a description of each."""

from __future__ import annotations

import pathlib
import re
from typing import Any

import jax
import jax.core
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import leaves, paths
from jax_dsgd._internal.formats import stored
from jax_dsgd._internal.leaves import PyTree


def by_name(tree: PyTree) -> dict[str, Any]:
  """Returns the leaves by name, without empty arrays, which Orbax does not accept."""
  arrays: dict[str, Any] = {}
  for path, x in jax.tree_util.tree_leaves_with_path(tree):
    name = leaves.path_text(path)
    if name in arrays:
      raise ValueError(
        f'names of leaves must be different, got {name!r} twice: rename one leaf'
      )
    if np.size(x):
      arrays[name] = np.asarray(x) if np.isscalar(x) else x
  return arrays


def descriptions(tree: PyTree) -> dict[str, str]:
  """Returns the dtype and shape of every leaf, by name."""
  return {
    name: f'{x.dtype}{list(x.shape)}' for name, x in by_name(tree).items()
  }


def widened(saved: dict[str, str], expected: dict[str, str]) -> dict[str, str]:
  """Returns descriptions in which 16-bit floats are float32 where that is expected."""
  wide = {name: re.sub('^b?float16', 'float32', x) for name, x in saved.items()}
  return saved | dict(wide.items() & expected.items())


def read_leaf(folder: pathlib.Path, name: str) -> np.ndarray:
  """Reads one leaf of a stored tree, without waiting for other processes."""
  import orbax.checkpoint as ocp

  only = ocp.args.PyTreeRestore(
    item={name: 0},
    restore_args={name: ocp.RestoreArgs(restore_type=np.ndarray)},
    partial_restore=True,
  )
  handler = ocp.PyTreeCheckpointHandler()
  return handler.restore(paths.for_orbax(folder), args=only)[name]


def replaced(tree: PyTree, new: dict[str, Any]) -> PyTree:
  """Returns the tree with other leaves under some names."""
  return jax.tree.map_with_path(
    lambda path, x: new.get(leaves.path_text(path), x), tree
  )


def placement(x: Any) -> jax.sharding.Sharding | None:
  """Returns the sharding of a leaf; None if JAX may still move it to any mesh."""
  if isinstance(x, jax.core.Tracer) or not getattr(x, 'committed', True):
    return None
  return getattr(x, 'sharding', None)


def with_numbers(like: PyTree, saved: dict[str, str]) -> PyTree:
  """Gives Python's numbers, such as a new `TrainState.step`, the dtype that a `jit` gave them."""
  named = jax.tree.leaves_with_path(like)
  arrays = {
    leaves.path_text(path): np.zeros((), jnp.result_type(type(x)))
    for path, x in named
    if type(x) in (int, float)
  }
  fitting = descriptions(arrays).items() & saved.items()
  return replaced(
    like, {name: jnp.asarray(arrays[name]) for name, _ in fitting}
  )


def into(like: PyTree, restored: dict[str, Any]) -> PyTree:
  """Undoes `by_name`: returns the leaves in the structure of `like`."""

  def fill(path, x):
    if np.size(x):
      return restored[leaves.path_text(path)]
    return jnp.zeros(x.shape, x.dtype, device=getattr(x, 'sharding', None))

  return jax.tree_util.tree_map_with_path(fill, like)


def on_host(description: str) -> np.ndarray:
  """Returns an empty array that a described leaf is restored to; for keys, to their words."""
  dtype = description.partition('[')[0]
  shape = stored.shape_in(description)
  if dtype.startswith('key<'):
    return np.empty([*shape, 2 if dtype == 'key<fry>' else 4], np.uint32)
  return np.empty(shape, jnp.dtype(dtype))


def placed(x: np.ndarray, like: Any) -> Any:
  """Returns an array of the host as a leaf with the type and the sharding of `like`."""
  if isinstance(like, np.ndarray):
    return x
  if like.sharding is None:
    array = jnp.asarray(x)
  else:
    array = jax.make_array_from_callback(x.shape, like.sharding, lambda i: x[i])
  return leaves.from_words(array, like)
