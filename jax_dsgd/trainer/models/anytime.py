"""A network with a classifier after every block, which can be stopped at any time."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from flax import nnx

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model, losses


class _Exits(nnx.Module):
  """Returns the logits of all exits, [exits, B, outputs]."""

  def __init__(self, widths: tuple[int, ...], outputs: int, *, rngs: nnx.Rngs):
    self.depth = len(widths) - 1
    for i, (fan_in, fan_out) in enumerate(itertools.pairwise(widths)):
      setattr(self, f'block_{i}', nnx.Linear(fan_in, fan_out, rngs=rngs))
      setattr(self, f'exit_{i}', nnx.Linear(fan_out, outputs, rngs=rngs))

  def __call__(self, x: jax.Array) -> jax.Array:
    x = x.reshape(x.shape[0], -1)
    logits = []
    for i in range(self.depth):
      x = jax.nn.relu(getattr(self, f'block_{i}')(x))
      logits.append(getattr(self, f'exit_{i}')(x))
    return jnp.stack(logits)


def anytime(
  dataset: datasets.Dataset, *, hidden: Sequence[int] = (32, 32, 32)
) -> tuple[_model.Model, ...]:
  """Returns dense ReLU blocks with a linear classifier, an exit, after each.

  Later exits use the blocks of earlier ones.

  Args:
    dataset: the data set, which determines the numbers of features and outputs.
    hidden: the width of each block.

  Returns:
    One model per exit, the earliest first. All have the same `init` and take
    the same parameters.

  Raises:
    ValueError: if the inputs are tokens, if there is no block, or if a width is
      below 1.

  >>> exits = anytime(datasets.digits(), hidden=(16, 8))
  >>> len(exits), sorted(exits[0].init(jax.random.key(0)))
  (2, ['block_0', 'block_1', 'exit_0', 'exit_1'])
  """
  features = _model.feature_count('anytime', dataset)
  widths = _model.layer_sizes('anytime: hidden', hidden)
  if not widths:
    raise ValueError('anytime: hidden must have at least one block, got ()')
  outputs = dataset.outputs
  all_exits = _model.from_module(
    lambda rngs: _Exits((features, *widths), outputs, rngs=rngs),
    outputs=outputs,
  )

  def exit_model(i: int) -> _model.Model:
    # XLA removes the blocks after an exit, and computes once what several exits
    # need.
    return _model.Model(
      all_exits.init, lambda params, x: all_exits.apply(params, x)[i]
    )

  return tuple(exit_model(i) for i in range(len(widths)))


def exit_losses(
  exits: Sequence[_model.Model],
  params: PyTree,
  inputs: _model.Array,
  targets: _model.Array,
) -> jax.Array:
  """Returns the mean loss of each exit on a batch, float32 [exits].

  Its `jax.jacrev` with respect to the parameters has one row per exit, the
  earliest first.
  """
  return jnp.stack(
    [losses.loss(model, params, inputs, targets) for model in exits]
  )
