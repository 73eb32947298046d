"""A small convolutional network for images."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from flax import nnx

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model


class _CNN(nnx.Module):
  def __init__(
    self,
    image_size: tuple[int, int],
    channels: tuple[int, ...],
    hidden: int,
    outputs: int,
    *,
    rngs: nnx.Rngs,
  ):
    self.stages = len(channels) - 1
    for i, (fan_in, fan_out) in enumerate(itertools.pairwise(channels)):
      setattr(self, f'conv_{i}', nnx.Linear(9 * fan_in, fan_out, rngs=rngs))
    # Each stage halves the image
    height, width = (n >> self.stages for n in image_size)
    self.dense_0 = nnx.Linear(height * width * channels[-1], hidden, rngs=rngs)
    self.dense_1 = nnx.Linear(hidden, outputs, rngs=rngs)

  def __call__(self, x: jax.Array) -> jax.Array:
    for i in range(self.stages):
      x = getattr(self, f'conv_{i}')(_patches(x))
      x = _max_pool(jax.nn.relu(x))
    x = jax.nn.relu(self.dense_0(x.reshape(x.shape[0], -1)))
    return self.dense_1(x)


def _patches(x: jax.Array) -> jax.Array:
  """Returns the 3 x 3 patch around each pixel: [B, H, W, C] -> [B, H, W, 9 C].

  Outside the image it is zero. A dense layer on top is a convolution. Unlike
  `lax.conv` it remains a matrix product when `vmap` emulates workers, each with
  its own kernel. There `lax.conv` becomes a grouped convolution, which is twice
  as slow on CPU.
  """
  height, width = x.shape[1:3]
  x = jnp.pad(x, ((0, 0), (1, 1), (1, 1), (0, 0)))
  shifts = itertools.product(range(3), range(3))
  return jnp.concatenate(
    [x[:, i : i + height, j : j + width] for i, j in shifts], axis=-1
  )


def _max_pool(x: jax.Array) -> jax.Array:
  """Returns the maximum of each 2 x 2 block; drops an odd last row or column."""
  batch, height, width, channels = x.shape
  x = x[:, : height // 2 * 2, : width // 2 * 2]
  return x.reshape(batch, height // 2, 2, width // 2, 2, channels).max(
    axis=(2, 4)
  )


def cnn(
  dataset: datasets.Dataset,
  *,
  channels: Sequence[int] = (16, 32),
  hidden: int = 64,
) -> _model.Model:
  """Returns 3 x 3 convolutions, each with ReLU and 2 x 2 max pooling, and two dense layers.

  Args:
    dataset: images [N, H, W, C]; they determine the sizes and the number of
      outputs.
    channels: the output channels of each convolution.
    hidden: the width of the first dense layer.

  Returns:
    The model. The kernel of a convolution is a matrix [9 * in, out].

  Raises:
    ValueError: if the inputs are not images, or too small to be halved once per
      convolution.

  >>> model = cnn(datasets.digits(), channels=(4, 8), hidden=16)
  >>> params = model.init(jax.random.key(0))
  >>> params['conv_1']['kernel'].shape, params['dense_0']['kernel'].shape
  ((36, 8), (32, 16))
  """
  _model.feature_count('cnn', dataset)
  shape = dataset.inputs.shape
  if len(shape) != 4:
    raise ValueError(
      f'cnn needs images [N, H, W, C]; data set {dataset.name!r} has shape {shape}'
    )
  _, height, width, image_channels = shape
  out_channels = _model.layer_sizes('cnn: channels', channels)
  hidden = checks.integer('cnn: hidden', hidden)
  if min(height, width) >> len(out_channels) == 0:
    raise ValueError(
      f'cnn: channels {out_channels} halve the image {len(out_channels)} times, but it is '
      f'{height} x {width}'
    )
  outputs = dataset.outputs
  return _model.from_module(
    lambda rngs: _CNN(
      (height, width),
      (image_channels, *out_channels),
      hidden,
      outputs,
      rngs=rngs,
    ),
    outputs=outputs,
  )
