"""A model as a sequence of layers, which a client and a server train together."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

Layer = Callable[[PyTree, PyTree, jax.Array], PyTree]


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class Tiers:
  """The loss of a model that may be cut after a layer (DTFL), for `Job.loss`.

  In tier m a client trains the first m layers with head m, and the server trains
  the other layers on the client's activations. In tier 0 the client trains all
  layers. The parameters are a dict with an entry for each layer and each head,
  and a batch is `(inputs, targets)`.

  Attributes:
    layers: in order, by name, `(params[name], x, key) -> x`, where x is any tree
      of arrays. The last one returns the outputs.
    heads: in order, by name, functions like these. Head m makes outputs from the
      result of layer m.
    loss: `(outputs, targets) -> loss`, a mean over the examples.

  >>> scale = lambda w, x, key: w * x
  >>> tiers = Tiers(layers={'a': scale, 'b': scale}, heads={'head': scale},
  ...               loss=lambda outputs, targets: jnp.mean(outputs - targets))
  >>> params = {'a': 2.0, 'b': 3.0, 'head': 5.0}
  >>> for tier in (0, 1):
  ...   print(jax.tree.map(float, jax.grad(tiers)(params, (1.0, 0.0), jax.random.key(0), tier)))
  {'a': 3.0, 'b': 2.0, 'head': 0.0}
  {'a': 5.0, 'b': 2.0, 'head': 2.0}
  """

  layers: Mapping[str, Layer]
  heads: Mapping[str, Layer]
  loss: Callable[[PyTree, PyTree], jax.Array]

  def __post_init__(self):
    for field, x in (('layers', self.layers), ('heads', self.heads)):
      if not isinstance(x, Mapping) or not all(map(callable, x.values())):
        raise ValueError(f'Tiers: {field} must be a dict of functions by name')
    if not 0 < len(self.heads) < len(self.layers):
      raise ValueError(
        f'Tiers: heads must be at least 1, and fewer than the {len(self.layers)} layers, '
        f'got {len(self.heads)}'
      )
    if both := self.heads.keys() & self.layers.keys():
      raise ValueError(f'Tiers: {min(both)!r} names both a layer and a head')

  def __call__(
    self, params: PyTree, batch: Any, key: jax.Array, tier: Any = 0
  ) -> jax.Array:
    """Returns the losses of client and server, added. On a mesh, pass `control.tier`."""
    x, targets = batch
    heads = dict(enumerate(self.heads, start=1))
    total = 0.0
    for m, name in enumerate(self.layers, start=1):
      x = self.apply([name], params, x, key)
      if m in heads:
        outputs = self.apply([heads[m]], params, x, key)
        total += jnp.where(tier == m, self.loss(outputs, targets), 0)
        # No gradient returns from the server to the client.
        x = leaves.select(tier == m, jax.lax.stop_gradient(x), x)
    return total + self.loss(x, targets)

  def apply(
    self, names: Iterable[str], params: PyTree, x: PyTree, key: jax.Array
  ) -> PyTree:
    """Applies some layers or heads in a row, each with a key of its own."""
    functions = {**self.layers, **self.heads}
    for name in names:
      own_key = jax.random.fold_in(key, list(functions).index(name))
      x = functions[name](params[name], x, own_key)
    return x

  def is_head(self, path: str, like: Any) -> bool:
    """Whether a leaf belongs to a head: the argument `own` of `algorithms.fed_avg`."""
    return any(f'{path}/'.startswith(f'{name}/') for name in self.heads)
