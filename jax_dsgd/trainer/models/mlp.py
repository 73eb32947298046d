"""The multilayer perceptron."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from flax import nnx

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model


class MLP(nnx.Module):
  """Dense layers `layer_0`, `layer_1`, ... with ReLU and dropout between them."""

  def __init__(
    self, widths: tuple[int, ...], *, dropout: float = 0.0, rngs: nnx.Rngs
  ):
    self.depth = len(widths) - 1
    for i, (fan_in, fan_out) in enumerate(itertools.pairwise(widths)):
      setattr(self, f'layer_{i}', nnx.Linear(fan_in, fan_out, rngs=rngs))
    # Without dropout, the module needs no random keys.
    self.drop = nnx.Dropout(dropout, rngs=rngs) if dropout else None

  def __call__(self, x: jax.Array) -> jax.Array:
    """Returns the last layer, [B, widths[-1]]."""
    x = x.reshape(x.shape[0], -1)
    for i in range(self.depth - 1):
      x = jax.nn.relu(getattr(self, f'layer_{i}')(x))
      x = self.drop(x) if self.drop else x
    return getattr(self, f'layer_{self.depth - 1}')(x)


class _TokenMLP(MLP):
  """An MLP on learned vectors of tokens."""

  def __init__(
    self,
    symbols: int,
    size: int,
    widths: tuple[int, ...],
    *,
    dropout: float,
    rngs: nnx.Rngs,
  ):
    super().__init__(widths, dropout=dropout, rngs=rngs)
    self.tokens = nnx.Embed(symbols, size, rngs=rngs)

  def __call__(self, x: jax.Array) -> jax.Array:
    return super().__call__(self.tokens(x))


def mlp(
  dataset: datasets.Dataset,
  *,
  hidden: Sequence[int] = (64,),
  embedding: int = 0,
  dropout: float = 0.0,
) -> _model.Model:
  """Returns dense layers with ReLU between them, on the flattened example.

  Args:
    dataset: the data set, which determines the numbers of features and outputs.
    hidden: the widths of the hidden layers; () gives a linear model.
    embedding: the size of the learned vector of each token, if the inputs are
      tokens [N, T]; else 0.
    dropout: the fraction of hidden units that each example leaves out in
      training, in [0, 1).

  Returns:
    The model.

  Raises:
    ValueError: if the inputs are tokens, if a width is below 1, or if dropout is
      out of range.

  >>> model = mlp(datasets.digits(), hidden=(32,))
  >>> params = model.init(jax.random.key(0))
  >>> params['layer_0']['kernel'].shape, params['layer_1']['kernel'].shape
  ((64, 32), (32, 10))
  """
  outputs = dataset.outputs
  sizes = (*_model.layer_sizes('mlp: hidden', hidden), outputs)
  dropout = checks.number(
    'mlp: dropout', dropout, at_least=0, below=1, static=True
  )
  if embedding:
    embedding = checks.integer('mlp: embedding', embedding)
    widths = (dataset.inputs.shape[1] * embedding, *sizes)
    return _model.from_module(
      lambda rngs: _TokenMLP(
        outputs, embedding, widths, dropout=dropout, rngs=rngs
      ),
      outputs=outputs,
    )
  features = _model.feature_count('mlp', dataset)
  return _model.from_module(
    lambda rngs: MLP((features, *sizes), dropout=dropout, rngs=rngs),
    outputs=outputs,
  )


def hidden_units(
  layers: int,
) -> Callable[[str, Any], tuple[str | None, ...]]:
  """Returns the hidden layer that each axis of an `mlp`'s leaf counts, as a function of its path.

  It is the argument `units` of `algorithms.adds`. All clients hold the inputs,
  the outputs, and the vectors of tokens.

  Args:
    layers: the number of hidden layers.

  >>> [hidden_units(1)(path, None) for path in ('layer_0/kernel', 'layer_0/bias', 'layer_1/kernel')]
  [(None, 'layer_0'), ('layer_0',), ('layer_0', None)]
  """
  hidden = {f'layer_{i}' for i in range(layers)}

  def units(path: str, like: Any) -> tuple[str | None, ...]:
    layer, _, leaf = path.partition('/')
    if not layer.startswith('layer_'):
      return (None,) * len(like.shape)
    before = f'layer_{int(layer.removeprefix("layer_")) - 1}'
    axes = (before, layer) if leaf == 'kernel' else (layer,)
    return tuple(axis if axis in hidden else None for axis in axes)

  return units
