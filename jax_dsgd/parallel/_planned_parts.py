"""Cuts a model's parameters into the parts that machines hold: its layers and its ends."""

from __future__ import annotations

import functools
from typing import NamedTuple

import jax
import numpy as np
import optax

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.parallel._pipeline_model import StagedModel


class Part(NamedTuple):
  """A layer or an end of a model, with its optimizer state.

  Attributes:
    params: its trained leaves in the structure of the whole model, with None for
      all others. Those of a layer keep a first axis of size 1.
    frozen: the same for its other leaves.
    optimizer: the optimizer's state of `params`.
  """

  params: PyTree
  frozen: PyTree
  optimizer: optax.OptState


def names_of(model: StagedModel, layers: range, total: int) -> list[str]:
  """Returns the parts that a machine needs to run some of `total` layers."""
  ends = ['first'] * (0 in layers) + ['last'] * (total - 1 in layers)
  shares = any(part in model.shared_by for part in ('layer', *ends))
  return [*ends, *(f'layer_{i}' for i in layers), *['shared'] * shares]


def select(params: PyTree, name: str) -> PyTree:
  """Returns the parameters with None for all leaves but those of one part."""
  nothing = jax.tree.map(lambda _: None, params)
  if name.startswith('layer_'):
    i = int(name.removeprefix('layer_'))
    layer = jax.tree.map(lambda x: x[i : i + 1], params['layers'])
    return {**nothing, 'layers': layer}
  return {**nothing, name: params[name]} if name in params else nothing


def split(params: PyTree, trainable: PyTree) -> tuple[PyTree, PyTree]:
  """Returns the trained and the frozen leaves, each with None for the others."""

  def only(is_trained):
    def keep(flag, x):
      trains = bool(flag) and leaves.is_communicated(x)
      return x if trains == is_trained else None

    return jax.tree.map(
      lambda flag, tree: jax.tree.map(functools.partial(keep, flag), tree),
      trainable,
      params,
    )

  return only(True), only(False)


def join(trees: list[PyTree]) -> PyTree:
  """Returns one tree on the host from those of all parts, with the layers in order."""

  def concatenate(*pieces):
    held = [np.asarray(x) for x in pieces if x is not None]
    if not held:
      return None
    return np.concatenate(held) if len(held) > 1 else np.array(held[0])

  return jax.tree.map(concatenate, *trees, is_leaf=lambda x: x is None)


def require_layers(params: PyTree, total: int) -> None:
  """Raises `ValueError` unless these are the parameters of a `StagedModel` of `total` layers."""
  entries = set(params) if isinstance(params, dict) else set()
  if entries - {'shared'} != {'first', 'layers', 'last'}:
    raise ValueError(
      "PlannedPipelines: params must be a dict of 'first', 'layers', 'last' and optionally "
      f"'shared', got {sorted(entries) or type(params).__name__}"
    )
  for path, x in jax.tree_util.tree_leaves_with_path(params['layers']):
    if np.shape(x)[:1] != (total,):
      raise ValueError(
        f'PlannedPipelines: leaf {leaves.path_text(path)!r} must have a first axis of the '
        f"plan's {total} layers, got the shape {np.shape(x)}"
      )


def require_separable(
  tx: optax.GradientTransformation, params: PyTree, total: int
) -> None:
  """Raises `ValueError` unless an optimizer updates each part as it does in the whole model.

  It compares both ways on a small model of the same structure. A gradient with
  NaN in one part shows every dependence on it, whatever a threshold is.
  """
  names = ['first', 'last', 'shared', 'layer_0', f'layer_{total - 1}']
  random = np.random.default_rng(0)

  def small(path, x):
    shape = [min(size, 2) for size in x.shape]
    if path[0].key == 'layers':
      shape[0] = total
    return random.normal(size=shape).astype(np.float32)

  def update(gradients, params):
    return tx.update(gradients, tx.init(params), params)[0]

  @jax.jit
  def both_ways(gradients, params):
    whole = update(gradients, params)
    alone = [update(select(gradients, x), select(params, x)) for x in names]
    return jax.tree.leaves([select(whole, x) for x in names]), alone

  params = jax.tree_util.tree_map_with_path(small, params)
  for poisoned in (None, *names):
    gradients = jax.tree_util.tree_map_with_path(small, params)
    for view in jax.tree.leaves(poisoned and select(gradients, poisoned)):
      view[...] = np.nan
    whole, alone = jax.device_get(both_ways(gradients, params))
    if not all(
      a.shape == b.shape and np.allclose(a, b, 1e-3, 1e-12, equal_nan=True)
      for a, b in zip(whole, jax.tree.leaves(alone), strict=True)
    ):
      raise ValueError(
        'PlannedPipelines: the optimizer must update each layer without the others, as SGD and '
        'Adam do; to clip by the global norm, use clip_norm'
      )
