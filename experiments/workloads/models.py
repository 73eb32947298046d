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


class Lstm(nn.Module):
  """A language model with one recurrent layer."""

  symbols: int
  cell: Callable[[int], nn.RNNCellBase] = nn.OptimizedLSTMCell
  embedding_width: int = 64
  width: int = 32

  @nn.compact
  def __call__(self, tokens: jax.Array) -> jax.Array:
    """Returns the logits of each next token."""
    x = nn.Embed(self.symbols, self.embedding_width)(tokens)
    return nn.Dense(self.symbols)(nn.RNN(self.cell(self.width))(x))


class Ngram(nn.Module):
  """A language model that is an MLP on the embeddings of a window."""

  symbols: int
  width: int = 128

  @nn.compact
  def __call__(self, tokens: jax.Array) -> jax.Array:
    """Returns the logits of the token after the window."""
    x = nn.Embed(self.symbols, 12)(tokens)
    return Mlp([self.width, self.symbols], nn.tanh)(x)


class TiedNgram(nn.Module):
  """An `Ngram` whose embedding table also makes the logits."""

  symbols: int

  @nn.compact
  def __call__(self, tokens: jax.Array) -> jax.Array:
    """Returns the logits of the token after the window."""
    small = nn.initializers.normal(0.1)
    table = nn.Embed(self.symbols, 8, embedding_init=small)
    return table.attend(Mlp([32, 8])(table(tokens)))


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


class NextItem(nn.Module):
  """An MLP on the mean embedding of a user's last items."""

  items: int

  @nn.compact
  def __call__(self, history: jax.Array) -> jax.Array:
    """Returns the logits of the next item."""
    small = nn.initializers.normal(0.05)
    x = nn.Embed(self.items, 32, embedding_init=small)(history).mean(1)
    return Mlp([32, self.items])(x)


class PlainCnn(nn.Module):
  """Two convolutions whose stride is their size, and two dense layers."""

  @nn.compact
  def __call__(self, x: jax.Array) -> jax.Array:
    """Returns the logits of images of 12 x 12 pixels."""
    for channels in (16, 32):
      x = nn.relu(nn.Dense(channels)(patches(x, 2)))
    return Mlp([64, 10])(x)


class Experts(nn.Module):
  """A language model that routes each window to one of ten MLPs, as a Switch layer does."""

  symbols: int

  @nn.compact
  def __call__(self, tokens: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the logits of the token after the window, and the load-balancing loss."""
    x = Mlp([32])(nn.Embed(self.symbols, 12)(tokens))
    chances = nn.softmax(nn.Dense(10)(x))
    chosen = nn.one_hot(chances.argmax(-1), 10)
    lecun = nn.initializers.lecun_normal(batch_axis=0)
    up, down = (self.param(x, lecun, (10, 32, 32)) for x in ('up', 'down'))
    hidden = nn.relu(jnp.einsum('bi,eih->beh', x, up))
    x += jnp.einsum('be,beh,eho->bo', chosen * chances, hidden, down)
    imbalance = 10 * chosen.mean(0) @ chances.mean(0)
    return nn.Dense(self.symbols)(nn.LayerNorm()(x)), imbalance


class Variational(nn.Module):
  """A variational autoencoder with 20 latent variables."""

  @nn.compact
  def __call__(self, inputs: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns logits and the KL divergence, from 144 pixels and 20 normal numbers."""
    pixels, noise = jnp.split(inputs, [144], -1)
    mean, log_variance = jnp.split(Mlp([64, 40])(pixels), 2, -1)
    variance = jnp.exp(log_variance)
    divergence = (mean**2 + variance - log_variance - 1).sum(-1) / 2
    return Mlp([64, 144])(mean + jnp.sqrt(variance) * noise), divergence
