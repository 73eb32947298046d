"""A model as the parts that the stages of a pipeline run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import collectives
from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree

_PARTS = ('first', 'layer', 'last')
# Folded into the key of a micro-batch. Layer i has the number 1 + i.
_FIRST = 0
_LAST = 2**31 - 1


class StagedModel(NamedTuple):
  """A model as equal layers between a first and a last part.

  Its parameters are a dict of `'first'`, `'layers'` (each leaf [L, ...]) and
  `'last'`. An optional entry `'shared'` holds those that several parts use, such
  as a tied embedding.

  The activation x is a pytree of arrays, such as `(hidden, mask)`. Its integer
  and boolean leaves have no gradient.

  If the model is run with a key, each part gets a key of its own as the keyword
  `key`. It depends on the number of the layer, and not on its stage.

  Attributes:
    first: `(params, batch) -> x`, such as an embedding.
    layer: `(params, x) -> x`, of one layer; x keeps its shapes and dtypes.
    last: `(params, x, batch) -> result`, such as the mean loss of a micro-batch,
      or its logits.
    policy: which intermediate results the backward pass keeps, one of
      `jax.checkpoint_policies`. `nothing_saveable` keeps only what enters each
      layer, and computes the layer again.
    shared_by: the parts that get `params['shared']` as the keyword `shared`, if
      there is such an entry.

  >>> model = StagedModel(
  ...   first=lambda params, batch, shared: shared * batch,
  ...   layer=lambda bias, x: x + bias,
  ...   last=lambda params, x, batch, shared: shared * x,
  ... )
  >>> params = {'first': (), 'layers': jnp.ones(3), 'last': (), 'shared': 2.0}
  >>> model.apply(params, jnp.array([1.0])).tolist()
  [10.0]
  """

  first: Callable[..., PyTree]
  layer: Callable[..., PyTree]
  last: Callable[..., PyTree]
  policy: Callable[..., bool] = jax.checkpoint_policies.everything_saveable
  shared_by: Sequence[str] = ('first', 'last')

  def apply(
    self, params: PyTree, batch: PyTree, key: jax.Array | None = None
  ) -> PyTree:
    """Returns the result of the whole model on one micro-batch, without stages."""
    x = self.apply_first(params, batch, key)
    x = self.apply_layers(params, x, key)
    return self.apply_last(params, x, batch, key)

  def apply_first(
    self, params: PyTree, batch: PyTree, key: jax.Array | None = None
  ) -> PyTree:
    """Returns the activation that enters the first layer. The key is the micro-batch's."""
    keywords = _keywords(self, 'first', params, key, _FIRST)
    return self.first(params['first'], batch, **keywords)

  def apply_layers(
    self,
    params: PyTree,
    x: PyTree,
    key: jax.Array | None = None,
    *,
    start: int | jax.Array = 0,
    count: jax.Array | None = None,
  ) -> PyTree:
    """Applies a range of layers to an activation.

    Args:
      params: has the layers of the range as `'layers'`, each leaf [n, ...].
      x: the activation that enters the range.
      key: that of the micro-batch; None without dropout.
      start: the number of the range's first layer in the whole model.
      count: how many of the n layers to apply; None for all.

    Raises:
      ValueError: a layer that changes the structure, shapes or dtypes of x.
    """
    rows = jax.tree.leaves(params['layers'])
    if not rows or not len(rows[0]):
      return x

    def run_layer(x, row):
      layer_params, place = row

      def run():
        keywords = _keywords(self, 'layer', params, key, 1 + start + place)
        result = self.layer(layer_params, x, **keywords)
        _require_like(result, x)
        return collectives.vary_like_any(result, x)

      is_used = None if count is None else place < count
      return branch(self, is_used, run, lambda: x), None

    x = collectives.vary_like_any(x, (x, params, key, start, count))
    places = jnp.arange(len(rows[0]))
    return jax.lax.scan(run_layer, x, (params['layers'], places))[0]

  def apply_last(
    self,
    params: PyTree,
    x: PyTree,
    batch: PyTree,
    key: jax.Array | None = None,
  ) -> PyTree:
    """Returns the result from the last layer's activation. The key is the micro-batch's."""
    keywords = _keywords(self, 'last', params, key, _LAST)
    return self.last(params['last'], x, batch, **keywords)


def branch(
  model: StagedModel,
  condition: jax.Array | None,
  if_true: Callable[[], PyTree],
  if_false: Callable[[], PyTree],
) -> PyTree:
  """Runs `jax.lax.cond` under the model's policy; a condition of None is true.

  A bare `cond` would keep a copy of the parameters of every call.
  """

  def either():
    if condition is None:
      return if_true()
    return jax.lax.cond(condition, if_true, if_false)

  return jax.checkpoint(either, prevent_cse=False, policy=model.policy)()


def _keywords(
  model: StagedModel,
  part: str,
  params: PyTree,
  key: jax.Array | None,
  number: int | jax.Array,
) -> dict[str, Any]:
  """Returns the keywords of a part: the shared parameters, and its own key."""
  if not isinstance(model.shared_by, tuple | list):
    raise ValueError(
      f'StagedModel: shared_by must be a tuple of names, got {model.shared_by!r}'
    )
  for name in model.shared_by:
    checks.choice('StagedModel: each of shared_by', name, _PARTS)
  keywords = {}
  if 'shared' in params and part in model.shared_by:
    keywords['shared'] = params['shared']
  if key is not None:
    keywords['key'] = jax.random.fold_in(key, number)
  return keywords


def _require_like(result: PyTree, x: PyTree) -> None:
  """Raises `ValueError` unless a layer returned an activation like its input."""

  def describe(tree):
    return jax.tree.map(
      lambda x: f'{jnp.result_type(x)}{list(jnp.shape(x))}', tree
    )

  if describe(result) != describe(x):
    raise ValueError(
      f'StagedModel: layer must return an activation like its input {describe(x)}, '
      f'got {describe(result)}'
    )
