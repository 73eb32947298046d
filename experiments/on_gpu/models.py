"""The language models that are measured, as a user's own loop would call them."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
import optax

from experiments.benchmarks import llama
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models.language import staged

_HEAD = 64  # the width of an attention head


class Model(NamedTuple):
  """A language model. `tokens` are [examples, length + 1].

  Attributes:
    init: key -> params.
    loss: (params, tokens) -> the mean cross entropy of the next token.
    vocabulary: the number of token ids.
    length: the number of inputs per example.
    logits: (params, tokens) -> [examples, length, vocabulary], if the model gives them.
  """

  init: Callable[[jax.Array], PyTree]
  loss: Callable[[PyTree, jax.Array], jax.Array]
  vocabulary: int
  length: int
  logits: Callable[[PyTree, jax.Array], jax.Array] | None = None


def gpt2(vocabulary: int, length: int, width: int, depth: int) -> Model:
  """Returns the trainer's GPT-2 in bfloat16, with leaves of its own for each layer."""
  example = np.zeros((1, length), np.int32)
  dataset = datasets.Dataset(
    name='tokens',
    inputs=example,
    targets=example,
    test_inputs=example,
    test_targets=example,
    outputs=vocabulary,
    clients=np.zeros(1, np.int32),
    client_names=('all',),
  )
  decoder = staged.staged_decoder(
    dataset,
    family='gpt2',
    width=width,
    depth=depth,
    heads=max(width // _HEAD, 1),
    dtype='bfloat16',
  )

  def init(key):
    params = decoder.to_parts(decoder.model.init(key))
    layers = [
      jax.tree.map(lambda x, i=i: x[i], params['layers']) for i in range(depth)
    ]
    return params | {'layers': layers}

  def logits(params, tokens):
    batch = tokens[:, :-1].astype(np.int32), None
    x = decoder.parts.first(params['first'], batch, shared=params['shared'])
    for layer in params['layers']:
      x = decoder.parts.layer(layer, x)
    # The output layer is a plain product, where the trainer would compute it in chunks.
    norm = jax.tree.map(lambda x: x[None, None], params['last']['norm'])
    hidden = jax.nn.standardize(x.astype(np.float32))
    hidden = (hidden * norm['scale'] + norm['bias']).astype(x.dtype)
    table = params['shared']['embed']['embedding'].astype(x.dtype)
    return (hidden @ table.T).astype(np.float32)

  def loss(params, tokens):
    labels = jax.nn.one_hot(tokens[:, 1:], vocabulary)
    return optax.softmax_cross_entropy(logits(params, tokens), labels).mean()

  return Model(init, loss, vocabulary, length, logits)


def scanned_llama(sizes: llama.Llama, length: int) -> Model:
  """Returns the benchmarks' Llama, whose layers are scanned and rematerialized."""
  shapes, _ = llama.shapes(sizes)

  def init(key):
    def draw(path, x):
      is_scale = path[-1].key == 'scale'
      return is_scale + 0.02 * jax.random.normal(key, x.shape)

    return jax.tree.map_with_path(draw, shapes)

  def loss(params, tokens):
    return llama.loss(params, None, tokens)

  return Model(init, loss, sizes.vocabulary, length)


def clipped_adamw(
  learning_rate: optax.ScalarOrSchedule,
) -> optax.GradientTransformation:
  """Returns nanoGPT's optimizer: clipping, and AdamW that decays only the matrices."""
  is_matrix = functools.partial(jax.tree.map, lambda x: x.ndim > 1)
  return optax.chain(
    optax.clip_by_global_norm(1.0),
    optax.adamw(learning_rate, b2=0.95, weight_decay=0.1, mask=is_matrix),
  )
