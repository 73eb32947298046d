"""The parameters before training: random or loaded, trained or frozen."""

from __future__ import annotations

import fnmatch
from collections.abc import Callable, Collection, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree, by_name
from jax_dsgd.trainer import models
from jax_dsgd.trainer.tasks.task import Task


def matching(names: Collection[str], patterns: Sequence[str]) -> set[str]:
  """Returns the names that match any pattern, and raises `ValueError` if none does."""
  found = {x for pattern in patterns for x in fnmatch.filter(names, pattern)}
  if not found:
    raise ValueError(
      f'{" or ".join(map(repr, patterns))} must match a leaf of the model: {", ".join(names)}'
    )
  return found


def freeze(
  task: Task, patterns: Sequence[str], *, trainable: Sequence[str]
) -> Task:
  """Freezes the leaves that match a pattern, and those that are not `trainable`."""
  if not patterns and '*' in trainable:
    return task
  names = by_name(jax.eval_shape(task.init, jax.random.key(0))).keys()
  trained = matching(names, trainable)
  for pattern in patterns:
    trained -= matching(names, [pattern])
  if not trained:
    raise ValueError(f'some leaf must be left to train, got {patterns}')
  return task._replace(
    init=lambda key: _only(task.init(key), trained),
    init_frozen=lambda key: _only(task.init(key), names - trained),
  )


def arrays(
  init: Callable[[jax.Array], PyTree],
  weights: models.Weights,
  *,
  seed: int,
  like: PyTree = None,
) -> PyTree:
  """Returns initial parameters on their devices.

  Loaded leaves go from the host to their shards, one at a time. The others come
  from one program, so that no device ever holds a whole model. A loaded leaf that
  bfloat16 would round is float32 instead.

  Args:
    init: makes random parameters.
    weights: the leaves that are loaded instead.
    seed: the seed of `init`.
    like: the shapes, which may have rows, and the shardings of the result; None
      for one model on the default device.
  """
  if like is None:
    like = jax.eval_shape(init, jax.random.key(0))
  shapes = by_name(like)
  random = {x: shapes[x].sharding for x in shapes if x not in weights}

  def draw():
    drawn = by_name(init(jax.random.key(seed)))
    return {
      x: jnp.broadcast_to(drawn[x].astype(shapes[x].dtype), shapes[x].shape)
      for x in random
    }

  made = jax.jit(draw, out_shardings=random)() if random else {}
  return jax.tree.structure(like).unflatten(
    made[x] if x in made else _placed(weights[x](), shapes[x]) for x in shapes
  )


def narrowed(shapes: PyTree, patterns: Sequence[str]) -> PyTree:
  """Returns shapes in which the leaves that match a pattern are bfloat16."""

  def narrow(path, x):
    name = leaves.path_text(path)
    is_narrow = any(fnmatch.fnmatchcase(name, y) for y in patterns)
    return x.update(dtype=jnp.bfloat16) if is_narrow else x

  return jax.tree.map_with_path(narrow, shapes)


def _fits_bfloat16(value: np.ndarray) -> bool:
  """Whether the lower half of each float32 is zero, which takes no copy to find out."""
  if value.dtype == jnp.bfloat16:
    return True
  halves = np.ascontiguousarray(value, '<f4').reshape(-1).view('<u2')
  return not halves[::2].any()


def _placed(value: np.ndarray, like: jax.ShapeDtypeStruct) -> jax.Array:
  dtype = like.dtype
  if dtype == jnp.bfloat16 and not _fits_bfloat16(np.asarray(value)):
    dtype = np.float32
  rows = np.broadcast_to(np.asarray(value, dtype), like.shape)
  if like.sharding is None:
    return jnp.array(rows).block_until_ready()
  return jax.make_array_from_callback(
    like.shape, like.sharding, rows.__getitem__
  )


def _only(tree: PyTree, names: Collection[str]) -> PyTree:
  """Returns the tree with None for all other leaves."""
  return jax.tree_util.tree_map_with_path(
    lambda path, x: x if leaves.path_text(path) in names else None, tree
  )
