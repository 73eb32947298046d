"""The second track: settings that no one has tuned, at which dense training also runs.

Those in `TEST` have the optimizer, the learning rate and the batch size of a public example, with
a smaller model. They were chosen before any run, and no default is tuned on them.
"""

from __future__ import annotations

import functools

import jax.numpy as jnp
import optax

from experiments.workloads import models, suite, tasks
from experiments.workloads.suite import Workload

_constant = jnp.ones_like


def _lower(name: str, rate: float, *, is_constant: bool = False) -> Workload:
  """Returns a workload of the tuned track at a tenth or a twentieth of its learning rate."""
  tuned = suite.TUNING[name]
  shape = _constant if is_constant else tuned.shape
  about = tuned.about + ', constant rate' * is_constant
  return tuned._replace(about=about, start=rate, shape=shape)


TUNING = {
  'short': _lower('short', 0.0016),
  'transformer': _lower('transformer', 0.0016),
  'mixer': _lower('mixer', 0.0064),
  'lstm': _lower('lstm', 0.0032, is_constant=True),
  'autoencoder': _lower('autoencoder', 0.0001, is_constant=True),
  'lion': _lower('lion', 0.0002, is_constant=True),
  'words': Workload(
    'MLP on 4,096 words of Shakespeare; AdamW',
    tasks.words,
    optax.adamw,
    start=0.005,
    steps=384,
  ),
  'tables': Workload(
    'two tables of 8,192 rows on synthetic clicks; Adam, constant rate',
    functools.partial(tasks.recommender, rows=8192),
    optax.adam,
    start=0.001,
    steps=384,
    batch_size=256,
    shape=_constant,
  ),
  'fine_tuning': Workload(
    'pretrained MLP on shifted MNIST; AdamW',
    tasks.shifted_digits,
    optax.adamw,
    start=0.0003,
    steps=128,
    batch_size=32,
  ),
  'many_workers': suite.TUNING['short']._replace(
    about='MLP on MNIST, 32 workers; AdamW', start=0.001, workers=32
  ),
  # The optimizer and batch size of the network in TensorFlow's tutorial "Basic regression"
  'ill_conditioned': Workload(
    'linear model on features of unequal sizes; Adam, constant rate',
    tasks.unscaled_features,
    functools.partial(optax.adam, eps=1e-7),
    start=0.001,
    steps=2048,
    batch_size=32,
    shape=_constant,
  ),
  'tied': Workload(
    'MLP with a tied table on 1,536 words of Shakespeare; clipping and AdamW, constant rate',
    tasks.tied_words,
    lambda rate: optax.chain(
      optax.clip_by_global_norm(1.0),
      optax.adamw(rate, b2=0.98, weight_decay=0.01),
    ),
    start=0.003,
    steps=768,
    batch_size=64,
    shape=_constant,
  ),
  'rare_classes': Workload(
    'MLP on 2,048 synthetic classes, four examples per worker; Adam, constant rate',
    tasks.rare_classes,
    optax.adam,
    start=0.003,
    steps=768,
    batch_size=32,
    shape=_constant,
  ),
  'next_item': Workload(
    'recommender with a softmax over 2,048 synthetic items; Adam, constant rate',
    tasks.next_item,
    optax.adam,
    start=0.003,
    steps=640,
    batch_size=512,
    shape=_constant,
  ),
  'wikitext': Workload(
    'LSTM on 4,096 words of WikiText-2; clipping and AdamW',
    tasks.wikitext,
    lambda rate: optax.chain(
      optax.clip_by_global_norm(1.0),
      optax.adamw(rate, b2=0.95, weight_decay=0.01),
    ),
    start=0.02,
    steps=320,
    batch_size=32,
  ),
}
TEST = {
  # Keras's "Text classification with Switch Transformer", whose batch size is 50
  'experts': Workload(
    'mixture of ten experts on Shakespeare; Adam, constant rate',
    tasks.experts,
    functools.partial(optax.adam, eps=1e-7),
    start=0.001,
    steps=512,
    batch_size=48,
    shape=_constant,
  ),
  # `vae` of PyTorch's examples
  'vae': Workload(
    'variational autoencoder on MNIST; Adam, constant rate',
    tasks.variational,
    optax.adam,
    start=0.001,
    steps=512,
    shape=_constant,
  ),
  # Keras's "Character-level text generation with LSTM"
  'generation': Workload(
    'LSTM on Shakespeare; RMSProp, constant rate',
    tasks.next_character,
    functools.partial(optax.rmsprop, eps=1e-7),
    start=0.01,
    steps=384,
    shape=_constant,
    has_momentum=False,
  ),
  # Flax's "MNIST tutorial"
  'tutorial': Workload(
    'CNN on MNIST; AdamW, constant rate',
    functools.partial(tasks.classifier, models.PlainCnn()),
    optax.adamw,
    start=0.005,
    steps=512,
    batch_size=32,
    shape=_constant,
  ),
}
