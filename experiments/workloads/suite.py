"""The workloads. Those in `TEST` were chosen before any run, and no default is tuned on them."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from experiments.workloads import models, tasks
from jax_dsgd import transforms

Optimizer = Callable[[optax.Schedule], optax.GradientTransformation]


def cosine(done: jax.Array) -> jax.Array:
  """Warms up for a twentieth of the run, and then decays to 0."""
  return jnp.minimum(20 * done, (1 + jnp.cos(jnp.pi * done)) / 2)


def two_drops(done: jax.Array) -> jax.Array:
  """Drops tenfold after a half and after three quarters of the run."""
  return jnp.where(done > 0.75, 0.01, jnp.where(done > 0.5, 0.1, 1))


def trapezoid(done: jax.Array) -> jax.Array:
  """Warms up, stays, and decays linearly in the last fifth."""
  return jnp.minimum(jnp.minimum(20 * done, 1), 5 * (1 - done))


def exponential(done: jax.Array) -> jax.Array:
  """Decays to a hundredth."""
  return 0.01**done


class Workload(NamedTuple):
  """A task, and how it is usually trained.

  Attributes:
    about: the model, the data and the optimizer.
    task: from MNIST's folder to the task.
    optimizer: from the learning rate's schedule to the optimizer.
    start: the peak learning rate at which tuning starts, or which is given.
    steps: of a method's run.
    batch_size: over all workers.
    shape: from the share of the run that is done to a factor of the learning rate.
    has_momentum: if not, the vote gets the one that its error asks for.
    refused_by: the method that raises an error for its optimizer, if any.
    workers: their number, unless an entry has its own.
  """

  about: str
  task: Callable[[str], tasks.Task]
  optimizer: Optimizer
  start: float
  steps: int
  batch_size: int = 128
  shape: Callable[[jax.Array], jax.Array] = cosine
  has_momentum: bool = True
  workers: int = 8
  refused_by: str = ''


def _after(first: Any, optimizer: Optimizer) -> Optimizer:
  return lambda rate: optax.chain(first, optimizer(rate))


def _sgd_beside_adam(rate: optax.Schedule) -> optax.GradientTransformation:
  parts: dict[Any, optax.GradientTransformation] = {
    'kernel': _sgd(rate),
    'bias': optax.adam(lambda step: 0.02 * jnp.asarray(rate(step))),
  }
  labels = functools.partial(
    jax.tree.map_with_path, lambda path, _: path[-1].key
  )
  return optax.partition(parts, labels)


_sgd = functools.partial(optax.sgd, momentum=0.9)
_clip = optax.clip_by_global_norm(1.0)
_mlp = functools.partial(tasks.classifier, models.Mlp((64, 64, 10)))

TUNING = {
  'cnn': Workload(
    'CNN with batch norm on MNIST; SGD with momentum and an L2 penalty',
    functools.partial(tasks.classifier, models.Cnn()),
    _after(optax.add_decayed_weights(5e-4), _sgd),
    start=0.2,
    steps=512,
    shape=two_drops,
    refused_by='sign_momentum',
  ),
  'short': Workload(
    'MLP on MNIST; AdamW',
    _mlp,
    functools.partial(optax.adamw, weight_decay=0.01),
    start=0.016,
    steps=128,
  ),
  'lion': Workload(
    'MLP on MNIST; Lion',
    _mlp,
    functools.partial(optax.lion, weight_decay=0.1),
    start=0.004,
    steps=384,
  ),
  'mixed': Workload(
    'MLP on MNIST; SGD for the kernels, Adam for the biases',
    _mlp,
    _sgd_beside_adam,
    start=0.2,
    steps=384,
  ),
  'recommender': Workload(
    'two embedding tables on synthetic clicks; Adagrad',
    tasks.recommender,
    functools.partial(optax.adagrad, initial_accumulator_value=0.0, eps=1e-10),
    start=0.4,
    steps=512,
    batch_size=256,
    has_momentum=False,
  ),
  'lstm': Workload(
    'LSTM on Shakespeare; Adam with clipping',
    tasks.lstm,
    _after(_clip, optax.adam),
    start=0.032,
    steps=512,
    batch_size=32,
  ),
  'regression': Workload(
    'MLP on a smooth function; Adam',
    tasks.smooth_function,
    optax.adam,
    start=0.032,
    steps=1024,
    shape=exponential,
  ),
  'transformer': Workload(
    'transformer on Shakespeare; Muon with clipping',
    tasks.transformer,
    _after(_clip, functools.partial(transforms.muon_adamw, weight_decay=0.01)),
    start=0.016,
    steps=384,
    batch_size=32,
  ),
  'autoencoder': Workload(
    'autoencoder on MNIST; RMSProp with momentum',
    tasks.autoencoder,
    functools.partial(optax.rmsprop, momentum=0.9),
    start=0.001,
    steps=768,
    batch_size=64,
  ),
  'least_squares': Workload(
    'linear model on synthetic data; SGD with Nesterov momentum',
    tasks.least_squares,
    functools.partial(_sgd, nesterov=True),
    start=4.0,
    steps=2048,
    batch_size=64,
  ),
  'mixer': Workload(
    'MLP-Mixer on MNIST; Adafactor with momentum',
    functools.partial(tasks.classifier, models.Mixer()),
    functools.partial(optax.adafactor, momentum=0.9, min_dim_size_to_factor=32),
    start=0.064,
    steps=384,
    batch_size=64,
  ),
  'ngram': Workload(
    'MLP on characters of Shakespeare; NAdamW',
    tasks.ngram,
    functools.partial(optax.nadamw, weight_decay=0.1),
    start=0.016,
    steps=256,
    batch_size=256,
    shape=trapezoid,
  ),
  'large_batch': Workload(
    'MLP with tanh and a squared error on MNIST; SGD with momentum',
    tasks.squared_classifier,
    _sgd,
    start=0.1,
    steps=256,
    batch_size=512,
  ),
  'sparse': Workload(
    'logistic regression on synthetic one-hot features; SGD with momentum',
    tasks.sparse_features,
    _sgd,
    start=0.4,
    steps=1024,
  ),
}
TEST = {
  'attention': Workload(
    'vision transformer on MNIST; LAMB',
    functools.partial(tasks.classifier, models.VisionTransformer()),
    optax.lamb,
    start=0.032,
    steps=384,
    batch_size=64,
  ),
  'denoiser': Workload(
    'MLP that removes noise from MNIST; AdaBelief',
    tasks.denoiser,
    optax.adabelief,
    start=0.004,
    steps=512,
    batch_size=64,
    shape=trapezoid,
  ),
  'gru': Workload(
    'GRU on Shakespeare; SGD with momentum and clipping',
    tasks.gru,
    _after(_clip, _sgd),
    start=0.8,
    steps=512,
    batch_size=32,
  ),
  'residual': Workload(
    'residual MLP with layer norm on MNIST; SGD with Nesterov momentum',
    functools.partial(tasks.classifier, models.ResidualMlp()),
    functools.partial(_sgd, nesterov=True),
    start=0.1,
    steps=384,
    shape=trapezoid,
  ),
}
ALL = TUNING | TEST
