"""A perceptron that a client and a server train together, cut after any hidden layer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model
from jax_dsgd.trainer.models.mlp import MLP

_HEAD = 'head_'


class _TieredMLP(MLP):
  """An MLP with a linear classifier, the head of a client, after each hidden layer."""

  def __init__(self, widths: tuple[int, ...], *, rngs: nnx.Rngs):
    super().__init__(widths, rngs=rngs)
    for i, width in enumerate(widths[1:-1], start=1):
      setattr(self, f'{_HEAD}{i}', nnx.Linear(width, widths[-1], rngs=rngs))

  def __call__(self, x: jax.Array, tier: jax.Array | None = None) -> jax.Array:
    """Returns the logits; with a tier those of model and client, [2, B, outputs]."""
    if tier is None:
      return super().__call__(x)
    x = x.reshape(x.shape[0], -1)
    heads = []
    for i in range(1, self.depth):
      x = jax.nn.relu(getattr(self, f'layer_{i - 1}')(x))
      heads.append(getattr(self, f'{_HEAD}{i}')(x))
      # No gradient returns from the server to the client.
      x = jnp.where(tier == i, jax.lax.stop_gradient(x), x)
    logits = getattr(self, f'layer_{self.depth - 1}')(x)
    return jnp.stack([logits, jnp.stack(heads)[tier - 1]])


def tiered_mlp(
  dataset: datasets.Dataset, *, hidden: Sequence[int] = (32, 32, 32)
) -> _model.Model:
  """Returns dense layers with ReLU that a client and a server may train together.

  In tier m the client has the first m hidden layers, and trains them with a
  linear classifier of its own. The server trains the other layers. The
  parameters of the model itself are those of `mlp`, also at the start.

  Args:
    dataset: the data set, which determines the numbers of features and outputs.
    hidden: the widths of the hidden layers, at least one.

  Returns:
    The model, with a `split` and as many tiers as hidden layers.

  Raises:
    ValueError: if the inputs are tokens, if there is no hidden layer, or if a
      width is below 1.

  >>> model = tiered_mlp(datasets.digits(), hidden=(16, 8))
  >>> params = model.init(jax.random.key(0))
  >>> sorted(params)
  ['head_1', 'head_2', 'layer_0', 'layer_1', 'layer_2']
  >>> outputs, client_outputs = model.split(params, jnp.ones((5, 64)), 1)
  >>> outputs.shape, client_outputs.shape
  ((5, 10), (5, 10))
  """
  features = _model.feature_count('tiered_mlp', dataset)
  widths = _model.layer_sizes('tiered_mlp: hidden', hidden)
  if not widths:
    raise ValueError('tiered_mlp: hidden must have at least one layer, got ()')
  outputs = dataset.outputs
  model = _model.from_module(
    lambda rngs: _TieredMLP((features, *widths, outputs), rngs=rngs),
    outputs=outputs,
  )

  def split(
    params: PyTree, x: _model.Array, tier: jax.Array
  ) -> tuple[jax.Array, jax.Array]:
    logits = model.apply(params, (x, tier))
    return logits[0], logits[1]

  def classifier(params, x, key):
    logits = _dense(params, x)
    return logits[..., 0] if outputs == 1 else logits

  tiers = len(widths)
  layers = {f'layer_{i}': _hidden_layer for i in range(tiers)}
  return model._replace(
    split=split,
    tiers=tiers,
    layers=layers | {f'layer_{tiers}': classifier},
    heads={f'{_HEAD}{i + 1}': classifier for i in range(tiers)},
  )


def _dense(params: PyTree, x: jax.Array) -> jax.Array:
  return x.reshape(len(x), -1) @ params['kernel'] + params['bias'][None]


def _hidden_layer(params: PyTree, x: jax.Array, key: jax.Array) -> jax.Array:
  return jax.nn.relu(_dense(params, x))


def heads_of_clients() -> Callable[[str, Any], bool]:
  """Returns whether a leaf belongs to the head of a client, as a function of its path and shape.

  It is the argument `own` of `algorithms.fed_avg`.

  >>> heads_of_clients()('head_1/kernel', None), heads_of_clients()('layer_1/kernel', None)
  (True, False)
  """
  return lambda path, like: path.startswith(_HEAD)
