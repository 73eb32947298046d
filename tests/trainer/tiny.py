"""A bigram model on masked tokens, small enough to check a run by hand."""

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd.trainer import models
from jax_dsgd.trainer.config import base, loading
from jax_dsgd.trainer.data import datasets

VOCABULARY = 128  # A target of -100 would be a valid index.
ADAMW = {
  'name': 'adamw',
  'learning_rate': 0.01,
  'weight_decay': 0.5,
  'eps': 1e-3,
}


def data(ignored=-100):
  """Two thirds of the examples are all padding, and the others of uneven length."""
  rng = np.random.default_rng(0)
  inputs, targets = rng.integers(0, VOCABULARY, (2, 48, 6), np.int32)
  targets[np.arange(6) >= rng.integers(-11, 7, (48, 1))] = ignored
  clients = np.zeros(48, np.int32)
  return datasets.Dataset(
    'tiny', inputs, targets, inputs, targets, VOCABULARY, clients, ('all',)
  )


def model(dtype='float32', width=8):
  shapes = {
    'embedding': (VOCABULARY, width),
    'kernel': (width, VOCABULARY),
    'bias': (VOCABULARY,),
  }

  def init(key):
    return {
      name: jax.random.normal(key, x, dtype) for name, x in shapes.items()
    }

  def apply(params, tokens):
    assert params['kernel'].dtype == dtype
    return (
      jnp.asarray(params['embedding'])[tokens] @ params['kernel']
      + params['bias'][None, None]
    )

  return models.Model(init, apply)


def loss(params, inputs, targets):
  """The mean over real tokens, which are selected on the host."""
  real = targets >= 0
  logits = model().apply(params, inputs[real][None])[0]
  return -jax.nn.log_softmax(logits)[
    np.arange(real.sum()), targets[real]
  ].mean()


def config(**fields):
  config = base.get_base()
  config.update(workers=4, batch_size=16, steps=3)
  config.dataset = {'name': 'tests.trainer.tiny:data'}
  config.model = {'name': 'tests.trainer.tiny:model'}
  config.feed = {'name': 'global_order'}
  config.algorithm = {'name': 'data_parallel', 'inner': ADAMW}
  loading.override(config, fields)
  return config
