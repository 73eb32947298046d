"""Small models for images, text, clicks and regression."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import flax.linen as nn
import jax
import jax.numpy as jnp


def patches(images: jax.Array, size: int) -> jax.Array:
  """Moves squares of pixels into the channels: [B, H / size, W / size, size^2 C]."""
  batch, height, width, _ = images.shape
  x = images.reshape(batch, height // size, size, width // size, -1)
  return x.swapaxes(2, 3).reshape(batch, height // size, width // size, -1)


class Mlp(nn.Module):
  """Dense layers of these widths, on flattened inputs."""

  widths: Sequence[int]
  activation: Callable[[jax.Array], jax.Array] = nn.relu

  @nn.compact
  def __call__(self, x: jax.Array) -> jax.Array:
    """Returns the last layer's outputs."""
    x = x.reshape(len(x), -1)
    for width in self.widths[:-1]:
      x = self.activation(nn.Dense(width)(x))
    return nn.Dense(self.widths[-1])(x)


class Cnn(nn.Module):
  """Convolutions whose stride is their size, with the statistics of the batch at hand."""

  @nn.compact
  def __call__(self, x: jax.Array) -> jax.Array:
    """Returns the logits of images of 12 x 12 pixels."""
    for size, channels in ((2, 16), (2, 48), (3, 32)):
      x = nn.Dense(channels, use_bias=False)(patches(x, size))
      x = nn.relu(nn.InstanceNorm()(x[None])[0])
    return Mlp([10])(x)


class Mixer(nn.Module):
  """An MLP-Mixer of two blocks, on nine patches."""

  @nn.compact
  def __call__(self, x: jax.Array) -> jax.Array:
    """Returns the logits of images of 12 x 12 pixels."""
    x = nn.Dense(32)(patches(x, 4).reshape(len(x), 9, -1))
    for _ in range(2):
      x += nn.Dense(9)(nn.RMSNorm()(x).mT).mT
      x += nn.Dense(32)(nn.relu(nn.Dense(128)(nn.RMSNorm()(x))))
    return nn.Dense(10)(nn.RMSNorm()(x.mean(1)))


class ResidualMlp(nn.Module):
  """Three residual blocks, each of which starts with a layer norm."""

  @nn.compact
  def __call__(self, x: jax.Array) -> jax.Array:
    """Returns the logits of images."""
    x = Mlp([48])(x)
    for _ in range(3):
      x += Mlp([96, 48], nn.gelu)(nn.LayerNorm()(x))
    return nn.Dense(10)(nn.LayerNorm()(x))


class VisionTransformer(nn.Module):
  """One block of attention, on nine patches."""

  @nn.compact
  def __call__(self, x: jax.Array) -> jax.Array:
    """Returns the logits of images of 12 x 12 pixels."""
    x = nn.Dense(32)(patches(x, 4).reshape(len(x), 9, -1))
    x += self.param('positions', nn.initializers.normal(0.02), (9, 32))
    x += nn.MultiHeadAttention(2, use_bias=False)(nn.LayerNorm()(x))
    x += nn.Dense(32)(nn.gelu(nn.Dense(128)(nn.LayerNorm()(x))))
    return nn.Dense(10)(nn.LayerNorm()(x.mean(1)))


class ResNet(nn.Module):
  """A ResNet-10 of 308,000 parameters, with the statistics of the batch at hand."""

  @nn.compact
  def __call__(self, x: jax.Array) -> jax.Array:
    """Returns the logits of images."""

    # A product with the windows, since emulated workers would make a slow grouped convolution.
    def convolve(x, channels, size, stride):
      length, half = x.shape[1], size // 2
      x = jnp.pad(x, [(0, 0), (half, half), (half, half), (0, 0)])
      shifts = [slice(i, i + length, stride) for i in range(size)]
      x = jnp.concatenate([x[:, i, j] for i in shifts for j in shifts], -1)
      he = nn.initializers.he_normal()
      x = nn.Dense(channels, use_bias=False, kernel_init=he)(x)
      return nn.InstanceNorm()(x[None])[0]

    x = nn.relu(convolve(x, 16, 3, 2))
    for channels, stride in ((16, 1), (32, 2), (64, 2), (128, 2)):
      y = convolve(nn.relu(convolve(x, channels, 3, stride)), channels, 3, 1)
      x = nn.relu(y + (convolve(x, channels, 1, stride) if stride > 1 else x))
    return nn.Dense(10)(x.mean((1, 2)))


class Lstm(nn.Module):
  """A language model with one recurrent layer."""

  symbols: int
  cell: Callable[[int], nn.RNNCellBase] = nn.OptimizedLSTMCell

  @nn.compact
  def __call__(self, tokens: jax.Array) -> jax.Array:
    """Returns the logits of each next token."""
    x = nn.Embed(self.symbols, 64)(tokens)
    return nn.Dense(self.symbols)(nn.RNN(self.cell(32))(x))


class Ngram(nn.Module):
  """A language model that is an MLP on the embeddings of a window."""

  symbols: int

  @nn.compact
  def __call__(self, tokens: jax.Array) -> jax.Array:
    """Returns the logits of the token after the window."""
    x = nn.Embed(self.symbols, 12)(tokens)
    return Mlp([128, self.symbols], nn.tanh)(x)


class Recommender(nn.Module):
  """A factorization and an MLP on two embedding tables."""

  rows: int

  @nn.compact
  def __call__(self, pairs: jax.Array) -> jax.Array:
    """Returns the logit of a click, for each user and item."""
    small = nn.initializers.normal(0.05)
    user, item = (
      nn.Embed(self.rows, 6, embedding_init=small)(ids) for ids in pairs.T
    )
    deep = Mlp([16, 1])(jnp.concatenate([user, item], -1))
    return deep[:, 0] + jnp.sum(user * item, -1)
