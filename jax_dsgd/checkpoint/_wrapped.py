"""Finds the rows of `Workers.wrap_optimizer` in a tree that also has a program's own arrays."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

_FIELDS = {'steps', 'method', 'offsets', 'bytes_sent'}


def is_state(node: Any) -> bool:
  """Whether a node is a `WorkerState`, also after NNX or a checkpoint has made it a dict."""
  keys = node if isinstance(node, Mapping) else getattr(node, '_fields', ())
  return {'steps', 'method'} <= set(keys) <= _FIELDS


def names(tree: PyTree) -> set[str]:
  """Returns the names of the leaves in all wrapped states."""

  def is_wrapped(node):
    return is_state(node) or leaves.is_flat_state(node)

  return {
    leaves.path_text(path + inner)
    for path, node in jax.tree.leaves_with_path(tree, is_wrapped)
    if is_wrapped(node)
    for inner, _ in jax.tree.leaves_with_path(node)
  }


def without_owners(rows: PyTree) -> PyTree:
  """Clears `row_owner` also in boxes and lists, or workers would drop their new residuals."""

  def clear(path, node):
    if not leaves.is_flat_state(node):
      is_owner = leaves.leaf_name(path).endswith('/row_owner')
      return 0 * node if is_owner else node
    # Without names, an owner shows by its values 1, ..., W.
    steps = node[0]
    owners = np.indices(steps.shape)[0] + 1
    return [
      jnp.where(len(x) > 1 and (x == owners).all(), 0, x)
      if (x.shape, x.dtype) == (steps.shape, steps.dtype)
      else x
      for x in node
    ]

  return jax.tree.map_with_path(clear, rows, is_leaf=leaves.is_flat_state)


def require_offsets(tree: PyTree) -> None:
  """Raises for a single worker's state if several workers would each have their own model."""
  for node in filter(is_state, jax.tree.leaves(tree, is_state)):
    named = jax.tree.leaves_with_path(node)
    paths = [leaves.path_text(path).split('/') for path, _ in named]
    keys = {key for path in paths for key in path}
    is_method = {'client_drift', 'window_step'} <= keys  # A dict has no class.
    has_models = is_method and keys & {'anchor', 'reference'}
    is_alone = np.shape(named[0][1])[:1] == (1,)
    if is_alone and has_models and all(x[0] != 'offsets' for x in paths):
      raise ValueError(
        'resize_workers: the state of one worker has no offsets, which this method needs on '
        'more: use Checkpoints.restore(like, resize=True), or to_dense and from_dense'
      )


def of_own_models(
  tree: PyTree, names: Iterable[str]
) -> dict[str, tuple[str, str]]:
  """Returns the field and the parameter of each leaf in which one worker differs from several."""
  found = {}
  for path, node in jax.tree.leaves_with_path(tree, is_state):
    start = re.escape(leaves.path_text(path) + '/' if path else '')
    pattern = (
      start + r'(?:(offsets|bytes_sent)|method/(?:.*?/)??(anchor))(?:/(.*))?'
    )
    for name in names if is_state(node) else ():
      if match := re.fullmatch(pattern, name):
        found[name] = match[1] or match[2], match[3] or ''
  return found


def start_of_model(
  arrays: dict[str, Any], offsets: dict[str, np.ndarray]
) -> str:
  """Returns how the names of the parameters begin among a program's leaves."""
  places = [
    {
      name.removesuffix(param)
      for name, x in arrays.items()
      if name.endswith(param) and x.shape == rows.shape[1:]
    }
    for param, rows in offsets.items()
  ]
  starts = sorted(set.intersection(*places))
  if len(starts) != 1:
    raise ValueError(
      'restore: to join the models for one worker, the checkpoint must have one copy of the '
      f'parameters and no shards, got {starts}: take two workers or more, or use to_dense'
    )
  return starts[0]
