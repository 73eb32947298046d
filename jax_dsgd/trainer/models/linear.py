"""The linear model, for quadratics and logistic regression, whose optima are known."""

from __future__ import annotations

import jax
from flax import nnx

from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model


class _Linear(nnx.Module):
  def __init__(
    self, features: int, outputs: int, *, bias: bool, rngs: nnx.Rngs
  ):
    zeros = nnx.initializers.zeros_init()
    self.layer_0 = nnx.Linear(
      features, outputs, use_bias=bias, kernel_init=zeros, rngs=rngs
    )

  def __call__(self, x: jax.Array) -> jax.Array:
    return self.layer_0(x.reshape(x.shape[0], -1))


def linear(dataset: datasets.Dataset, *, bias: bool = False) -> _model.Model:
  """Returns f(x) = W x, or W x + b, which starts at W = 0 and b = 0.

  Args:
    dataset: the data set, which determines the numbers of features and outputs.
      All axes of an example are flattened.
    bias: whether the model has a b. The `floor` of a data set is that of the
      model without.

  Returns:
    The model.

  Raises:
    ValueError: if the inputs are tokens.

  >>> from jax_dsgd.trainer.data import synthetic
  >>> model = linear(synthetic.quadratics(dimension=4))
  >>> jax.tree.map(jax.numpy.shape, model.init(jax.random.key(0)))
  {'layer_0': {'kernel': (4, 1)}}
  """
  features = _model.feature_count('linear', dataset)
  outputs = dataset.outputs
  return _model.from_module(
    lambda rngs: _Linear(features, outputs, bias=bias, rngs=rngs),
    outputs=outputs,
  )
