"""Synthetic data sets: convex problems, one per client, clicks, and labels of a random network."""

from __future__ import annotations

import math

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import datasets

__all__ = (
  'clicks',
  'logistic',
  'quadratics',
  'teacher',
)


def quadratics(
  *,
  clients: int = 8,
  dimension: int = 32,
  examples: int = 64,
  heterogeneity: float = 1.0,
  noise: float = 0.0,
  seed: int = 0,
) -> datasets.Dataset:
  """Returns linear regression problems, one per client, each with its own optimum x_i.

      x* ~ N(0, I)                                the common optimum
      x_i = x* + heterogeneity * N(0, I)          the optimum of client i
      a ~ N(0, D)                                 a row; D has eigenvalues from 0.1 to 1
      target = a . x_i + noise * N(0, 1)

  The loss of x is 0.5 (a . x - target)^2, and `floor` is its least mean over
  all rows of all clients. The test set is the training set. Use it to see what
  heterogeneous data do to a method.

  Args:
    clients: the number of clients.
    dimension: d, the length of a row and of x.
    examples: the number of rows per client.
    heterogeneity: the standard deviation of the clients' optima around x*, per
      coordinate. With 0 all clients have the same optimum.
    noise: the standard deviation of a target around a . x_i.
    seed: the seed of the problems.

  Returns:
    float32 rows [clients * examples, d] and float32 targets [clients *
    examples].

  Raises:
    ValueError: if a count is below 1, or if the heterogeneity or the noise is
      negative.

  >>> data = quadratics(clients=2, dimension=3, examples=5, heterogeneity=0.0)
  >>> data.inputs.shape, data.clients.tolist(), round(data.floor, 6)
  ((10, 3), [0, 0, 0, 0, 0, 1, 1, 1, 1, 1], 0.0)
  """
  checks.number('noise', noise, at_least=0)
  rng, rows, optima = _client_problems(
    clients, dimension, examples, heterogeneity, seed
  )
  targets = np.einsum('cnd,cd->cn', rows, optima) + noise * rng.normal(
    size=rows.shape[:2]
  )
  inputs = rows.reshape(-1, dimension).astype(np.float32)
  outputs = targets.reshape(-1).astype(np.float32)
  return datasets.Dataset(
    name='quadratics',
    inputs=inputs,
    targets=outputs,
    test_inputs=inputs,
    test_targets=outputs,
    outputs=1,
    clients=np.repeat(np.arange(clients, dtype=np.int32), examples),
    client_names=tuple(f'client_{i}' for i in range(clients)),
    floor=_least_loss(inputs, outputs),
  )


def logistic(
  *,
  clients: int = 8,
  dimension: int = 32,
  examples: int = 128,
  heterogeneity: float = 1.0,
  seed: int = 0,
) -> datasets.Dataset:
  """Returns binary classification problems, one per client, each with its own weights x_i.

      P(label = 1) = sigmoid(3 a . x_i / sqrt(d)),   rows a and weights x_i as in `quadratics`

  With heterogeneity 0 the logits have a standard deviation of about 2. The test
  set has the same number of new examples of the same clients.

  Args:
    clients: the number of clients.
    dimension: d, the length of a row.
    examples: the number of training examples per client.
    heterogeneity: the standard deviation of the clients' weights around the
      common ones, per coordinate.
    seed: the seed of the problems.

  Returns:
    float32 rows [clients * examples, d] and int32 labels 0 or 1 [clients *
    examples].

  Raises:
    ValueError: if a count is below 1, or if the heterogeneity is negative.

  >>> data = logistic(clients=2, dimension=3, examples=5)
  >>> data.inputs.shape, data.test_inputs.shape, data.targets.dtype.name, data.outputs
  ((10, 3), (10, 3), 'int32', 2)
  """
  checks.integer('examples', examples)
  rng, rows, optima = _client_problems(
    clients, dimension, 2 * examples, heterogeneity, seed
  )
  logits = 3 / math.sqrt(dimension) * np.einsum('cnd,cd->cn', rows, optima)
  labels = (rng.logistic(size=logits.shape) < logits).astype(np.int32)
  inputs = rows.astype(np.float32)
  return datasets.Dataset(
    name='logistic',
    inputs=inputs[:, :examples].reshape(-1, dimension),
    targets=labels[:, :examples].reshape(-1),
    test_inputs=inputs[:, examples:].reshape(-1, dimension),
    test_targets=labels[:, examples:].reshape(-1),
    outputs=2,
    clients=np.repeat(np.arange(clients, dtype=np.int32), examples),
    client_names=tuple(f'client_{i}' for i in range(clients)),
  )


def clicks(
  *,
  features: int = 8,
  rows: int = 1000,
  factors: int = 4,
  examples: int = 100_000,
  test_examples: int = 50_000,
  seed: int = 0,
) -> datasets.Dataset:
  """Returns impressions of which a quarter are clicked, by planted factors of their ids.

      id_f ~ Zipf                                  of each of F features
      z_f = the factor of that id ~ N(1, I_k)
      x ~ N(0, I_4)                                numbers
      logit = a . x + sum_{f < g} z_f . z_g + b    scaled to a standard deviation of 2

  Few ids are frequent and most are rare, as in the logs of recommendation
  systems.

  Args:
    features: F, the number of columns of ids, at least 2.
    rows: the number of different ids of each feature.
    factors: k.
    examples: the number of impressions for training.
    test_examples: the number of those for testing.
    seed: the seed of factors and impressions.

  Returns:
    float32 [N, 4 + features], numbers and then ids, and int32 labels 0 or 1 [N].

  Raises:
    ValueError: if a count is too small.

  >>> data = clicks(features=3, rows=50, examples=1000)
  >>> data.inputs.shape, float(data.inputs[:, 4:].max())
  ((1000, 7), 49.0)
  """
  checks.integer('features', features, at_least=2)
  for name, value in (
    ('rows', rows),
    ('factors', factors),
    ('examples', examples),
    ('test_examples', test_examples),
  ):
    checks.integer(name, value)
  rng = np.random.default_rng(checks.integer('seed', seed, at_least=0))
  total = examples + test_examples

  # Ids, and the sum of the products of all pairs of their factors.
  frequency = 1 / np.arange(1, rows + 1)
  ids = rng.choice(rows, (total, features), p=frequency / frequency.sum())
  planted = 1 + rng.normal(size=(features, rows, factors))
  z = planted[np.arange(features), ids]  # [total, features, factors]
  products = ((z.sum(1) ** 2).sum(1) - (z**2).sum((1, 2))) / 2

  numbers = rng.normal(size=(total, 4))
  logits = products / products.std() + numbers @ rng.normal(size=4) / 4
  logits = 2 * (logits - logits.mean()) / logits.std() - 1.75
  labels = (rng.logistic(size=total) < logits).astype(np.int32)
  inputs = np.concatenate([numbers, ids], axis=1).astype(np.float32)
  return datasets.Dataset(
    name='clicks',
    inputs=inputs[:examples],
    targets=labels[:examples],
    test_inputs=inputs[examples:],
    test_targets=labels[examples:],
    outputs=2,
    clients=np.zeros(examples, np.int32),
    client_names=('all',),
  )


def teacher(
  *,
  dimension: int = 16,
  hidden: int = 16,
  classes: int = 4,
  examples: int = 1024,
  seed: int = 0,
) -> datasets.Dataset:
  """Returns examples that a random network, the teacher, has labeled.

      a ~ N(0, I);   label = argmax(V tanh(2 U a / sqrt(d)))

  Another seed is another teacher: a new task of the same kind.

  Args:
    dimension: d, the length of an example a.
    hidden: the width of the teacher's hidden layer.
    classes: the number of labels.
    examples: the number of training examples. The test set has as many.
    seed: the seed of the teacher and of the examples.

  Returns:
    float32 examples [examples, d] and int32 labels [examples].

  Raises:
    ValueError: if a count is below 1.

  >>> data = teacher(dimension=3, classes=2, examples=5)
  >>> data.inputs.shape, data.targets.dtype.name, data.outputs
  ((5, 3), 'int32', 2)
  """
  sizes = {
    'dimension': dimension,
    'hidden': hidden,
    'classes': classes,
    'examples': examples,
  }
  for name, value in sizes.items():
    checks.integer(name, value)
  rng = np.random.default_rng(checks.integer('seed', seed, at_least=0))
  first = rng.normal(size=(dimension, hidden)) * 2 / math.sqrt(dimension)
  last = rng.normal(size=(hidden, classes))
  inputs = rng.normal(size=(2 * examples, dimension)).astype(np.float32)
  labels = np.argmax(np.tanh(inputs @ first) @ last, axis=1).astype(np.int32)
  return datasets.Dataset(
    name='teacher',
    inputs=inputs[:examples],
    targets=labels[:examples],
    test_inputs=inputs[examples:],
    test_targets=labels[examples:],
    outputs=classes,
    clients=np.zeros(examples, np.int32),
    client_names=('all',),
  )


def _client_problems(
  clients: int, dimension: int, examples: int, heterogeneity: float, seed: int
) -> tuple[np.random.Generator, np.ndarray, np.ndarray]:
  """Draws rows [clients, examples, d] of condition number 10, and optima [clients, d]."""
  checks.integer('clients', clients)
  checks.integer('dimension', dimension)
  checks.integer('examples', examples)
  checks.number('heterogeneity', heterogeneity, at_least=0)
  rng = np.random.default_rng(checks.integer('seed', seed, at_least=0))
  common = rng.normal(size=dimension)
  optima = common + heterogeneity * rng.normal(size=(clients, dimension))
  scale = np.sqrt(np.geomspace(0.1, 1.0, dimension))
  return rng, scale * rng.normal(size=(clients, examples, dimension)), optima


def _least_loss(inputs: np.ndarray, targets: np.ndarray) -> float:
  """Returns the least mean of 0.5 (a . x - b)^2 over the float32 examples, in float64."""
  a = inputs.astype(np.float64)
  b = targets.astype(np.float64)
  best = np.linalg.lstsq(a, b, rcond=None)[0]
  return float(0.5 * np.mean((a @ best - b) ** 2))
