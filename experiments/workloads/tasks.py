"""Models with their data and loss. MNIST and WikiText-2 are read; the rest is shipped or drawn."""

from __future__ import annotations

import collections
import functools
import gzip
import os
import pathlib
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.workloads import models
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import models as shipped
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.data.text import documents

Examples = tuple[np.ndarray, ...]  # such as inputs and targets
_TEST_SIZE = 8192
_cross_entropy = optax.softmax_cross_entropy_with_integer_labels


class Task(NamedTuple):
  """What a workload trains.

  Attributes:
    init: key -> params.
    loss: `(params, inputs, targets) ->` the mean loss.
    train: the examples from which batches are drawn with replacement.
    test: those of the reported loss.
    accuracy: like `loss`, if one is reported.
    tail: like `loss`, but returns metrics of the rare outputs, by their titles.
  """

  init: Callable[[jax.Array], PyTree]
  loss: Callable[..., jax.Array]
  train: Examples
  test: Examples
  accuracy: Callable[..., jax.Array] | None = None
  tail: Callable[..., dict[str, jax.Array]] | None = None


def _task(
  model: nn.Module, loss: Callable[..., Any], train: Examples, test: Examples
) -> Task:
  return Task(
    init=lambda key: model.init(key, train[0][:2]),
    loss=lambda params, x, y: loss(model.apply(params, x), y).mean(),
    train=train,
    test=test,
  )


def _held_out(inputs: np.ndarray, targets: np.ndarray) -> list[Examples]:
  parts = slice(-_TEST_SIZE), slice(-_TEST_SIZE, None)
  return [(inputs[x], targets[x]) for x in parts]


@functools.cache
def _images(folder: str) -> list[Examples]:
  """Returns MNIST at 12 x 12 pixels, standardized."""
  data = datasets.mnist(directory=folder)
  train, test = (
    x[:, 2:26, 2:26].reshape(-1, 12, 2, 12, 2, 1).mean((2, 4))
    for x in (data.inputs, data.test_inputs)
  )
  mean, deviation = train.mean(), train.std()
  return [
    ((train - mean) / deviation, data.targets),
    ((test - mean) / deviation, data.test_targets),
  ]


def _text(data: datasets.Dataset) -> list[Examples]:
  count = _TEST_SIZE * 4 // data.test_targets[0].size
  chosen = np.linspace(0, len(data.test_inputs) - 1, count).astype(int)
  test = data.test_inputs[chosen], data.test_targets[chosen]
  return [(data.inputs, data.targets), test]


def classifier(model: nn.Module, mnist: str) -> Task:
  """Classifies digits."""
  return _task(model, _cross_entropy, *_images(mnist))


def squared_classifier(mnist: str) -> Task:
  """Regresses one-hot labels. With a large batch, SGD trains it at the edge of stability."""

  def loss(outputs, y):
    return optax.l2_loss(outputs, jax.nn.one_hot(y, 10)).sum(-1)

  return _task(models.Mlp([32, 10], jnp.tanh), loss, *_images(mnist))


def denoiser(mnist: str) -> Task:
  """Restores digits to which Gaussian noise was added."""
  rng = np.random.default_rng(0)
  pairs = [
    (x + rng.standard_normal(x.shape, np.float32), x.reshape(len(x), -1))
    for x, _ in _images(mnist)
  ]
  return _task(models.Mlp([96, 144], nn.gelu), optax.squared_error, *pairs)


def autoencoder(mnist: str) -> Task:
  """Reconstructs digits from 16 numbers."""
  pairs = [(x, x.reshape(len(x), -1)) for x, _ in _images(mnist)]
  return _task(
    models.Mlp([64, 16, 64, 144], nn.silu), optax.squared_error, *pairs
  )


def lstm(_: str) -> Task:
  """Predicts characters of Shakespeare."""
  data = datasets.shakespeare(sequence_length=8)
  return _task(models.Lstm(data.outputs), _cross_entropy, *_text(data))


def gru(_: str) -> Task:
  """Predicts characters of Shakespeare."""
  data = datasets.shakespeare(sequence_length=8)
  model = models.Lstm(data.outputs, nn.GRUCell)
  return _task(model, _cross_entropy, *_text(data))


def ngram(_: str) -> Task:
  """Predicts a character of Shakespeare from the six before it."""
  data = datasets.shakespeare(sequence_length=6, next_only=True, roles=100)
  return _task(models.Ngram(data.outputs), _cross_entropy, *_text(data))


def transformer(_: str, width: int = 32) -> Task:
  """Predicts characters of Shakespeare."""
  data = datasets.shakespeare(sequence_length=16)
  model = shipped.transformer(data, width=width, heads=width // 32)

  def loss(params, x, y):
    return _cross_entropy(model.apply(params, x), y).mean()

  train, test = _text(data)
  return Task(model.init, loss, train, test)


def recommender(_: str, rows: int = 2048) -> Task:
  """Predicts clicks of rank 4. Users and items have Zipf's frequencies."""
  rng = np.random.default_rng(0)
  weights = 1 / np.arange(10, rows + 10)
  pairs = rng.choice(rows, (500_000, 2), p=weights / weights.sum())
  user, item = (rng.normal(size=(rows, 4))[ids] for ids in pairs.T)
  logits = user[:, 0] + item[:, 0] + np.sum(user[:, 1:] * item[:, 1:], -1)
  clicks = (logits > rng.logistic(size=len(pairs))).astype(np.float32)
  return _task(
    models.Recommender(rows),
    optax.sigmoid_binary_cross_entropy,
    *_held_out(pairs.astype(np.int32), clicks),
  )


def sparse_features(_: str) -> Task:
  """Predicts a label from 16 fields of 32 categories each, which have Zipf's frequencies.

  The loss is the cross-entropy above that of the model which drew the labels.
  """
  rng, fields, values = np.random.default_rng(0), 16, 32
  shares = 1 / np.arange(1, values + 1) ** 1.5
  ids = rng.choice(values, (200_000, fields), p=shares / shares.sum())
  ids = (ids + values * np.arange(fields)).astype(np.int32)
  logits = rng.normal(0, 0.5, fields * values)[ids].sum(1)
  labels = logits > rng.logistic(size=len(ids))
  chances = 1 / (1 + np.exp(-logits))
  labels = np.append(labels[:-_TEST_SIZE], chances[-_TEST_SIZE:])

  def loss(weights, ids, y):
    entropy = jax.scipy.special.entr(y) + jax.scipy.special.entr(1 - y)
    logits = weights[ids].sum(1)
    return jnp.mean(optax.sigmoid_binary_cross_entropy(logits, y) - entropy)

  train, test = _held_out(ids, labels.astype(np.float32))
  return Task(lambda key: jnp.zeros(fields * values), loss, train, test)


def smooth_function(_: str) -> Task:
  """Fits a function of two variables, without noise."""
  x = np.random.default_rng(0).uniform(-2, 2, (100_000, 2)).astype(np.float32)
  y = (
    np.sin(1.5 * x[:, :1]) * np.cos(2 * x[:, 1:]) + x.prod(1, keepdims=True) / 4
  )
  model = models.Mlp([64, 64, 1], jnp.tanh)
  return _task(model, optax.squared_error, *_held_out(x, y))


def least_squares(_: str) -> Task:
  """Fits a linear map with little noise. The inputs' spectrum is a power law."""
  rng = np.random.default_rng(0)
  rotation = np.linalg.qr(rng.normal(size=(256, 256))).Q
  x = rng.normal(size=(50_000, 256)) / np.arange(1, 257) @ rotation
  y = x @ rng.normal(size=(256, 16))
  y[:-_TEST_SIZE] += 0.05 * rng.normal(size=y[:-_TEST_SIZE].shape)
  examples = _held_out(x.astype(np.float32), y.astype(np.float32))
  return _task(models.Mlp([16]), optax.squared_error, *examples)


def unscaled_features(_: str) -> Task:
  """Fits a linear model to 256 features whose sizes differ a hundredfold, in random order."""
  rng = np.random.default_rng(0)
  sizes = rng.permutation(np.geomspace(1, 0.01, 256))
  x = (rng.normal(size=(50_000, 256)) * sizes).astype(np.float32)
  y = x @ rng.normal(0, 0.25, (256, 1)).astype(np.float32)
  return _task(models.Mlp([1]), optax.squared_error, *_held_out(x, y))


def _word_windows(count: int, length: int) -> list[Examples]:
  """Returns words of Shakespeare with those before them. Rarer words share the last id."""
  text = gzip.decompress(documents.SHAKESPEARE.read_bytes()).decode()
  tokens = re.findall(r"[a-z']+|[.,;:!?]", text.lower())
  frequent = collections.Counter(tokens).most_common(count - 1)
  ranks = {word: i for i, (word, _) in enumerate(frequent)}
  ids = np.array([ranks.get(x, count - 1) for x in tokens], np.int32)
  windows = np.lib.stride_tricks.sliding_window_view(ids, length + 1)
  windows = np.random.default_rng(0).permutation(windows)
  return _held_out(windows[:, :-1], windows[:, -1])


def words(_: str, count: int = 4096) -> Task:
  """Predicts a word of Shakespeare from the two before it."""
  model = models.Ngram(count, width=12)
  return _task(model, _cross_entropy, *_word_windows(count, 2))


def tied_words(_: str, count: int = 1536) -> Task:
  """Predicts a word of Shakespeare from the three before it, with a tied table."""
  model = models.TiedNgram(count)
  return _task(model, _cross_entropy, *_word_windows(count, 3))


def rare_classes(_: str, count: int = 2048) -> Task:
  """Classifies noisy copies of random prototypes. All classes are equally rare."""
  rng = np.random.default_rng(0)
  labels = rng.integers(count, size=200_000).astype(np.int32)
  prototypes = rng.standard_normal((count, 16), np.float32)
  noise = rng.standard_normal((len(labels), 16), np.float32)
  examples = _held_out(prototypes[labels] + noise / 2, labels)
  return _task(models.Mlp([16, count], nn.gelu), _cross_entropy, *examples)


def _with_tail(
  model: nn.Module, train: Examples, test: Examples, *, has_recall: bool = False
) -> Task:
  """Returns a classifier of ids that are sorted by frequency. The last four fifths are the tail."""

  def tail(params, x, y):
    logits = jnp.asarray(model.apply(params, x))
    is_rare = y >= logits.shape[-1] // 5
    metrics = {'tail loss': _cross_entropy(logits, y).mean(where=is_rare)}
    if has_recall:
      rank = (logits > jnp.take_along_axis(logits, y[..., None], -1)).sum(-1)
      metrics['tail recall@20'] = (rank < 20).mean(where=is_rare)
    return metrics

  return _task(model, _cross_entropy, train, test)._replace(tail=tail)


def next_item(_: str, count: int = 2048, topics: int = 64) -> Task:
  """Predicts a user's next item from the last six. Items have Zipf's frequencies.

  Each item has a topic. Users take 80 % of their items from their own topic, and the rest from any.
  """
  rng = np.random.default_rng(0)
  popularity = 1 / np.arange(3, count + 3)
  is_in_topic = rng.integers(topics, size=count) == np.arange(topics)[:, None]
  joint = is_in_topic * popularity / popularity.sum()  # [topics, items]
  shares = joint.sum(1)
  # Topic t has the interval from t to t + 1, so one search draws the items of all topics.
  cumulative = np.cumsum(joint / shares[:, None])

  def examples(users):
    own = rng.choice(topics, (users, 1), p=shares)
    is_own = rng.random((users, 7)) < 0.8
    topic = np.where(is_own, own, rng.choice(topics, (users, 7), p=shares))
    items = np.searchsorted(cumulative, topic + rng.random(topic.shape)) % count
    items = items.astype(np.int32)
    return items[:, :-1], items[:, -1]

  test = examples(_TEST_SIZE)
  train = examples(2**21)  # A run sees few users twice.
  return _with_tail(models.NextItem(count), train, test, has_recall=True)


def wikitext(mnist: str, count: int = 4096, length: int = 8) -> Task:
  """Predicts words of WikiText-2 (Merity et al., CC BY-SA) with an LSTM.

  It trains on the test split, and evaluates on a sample of the validation split. Both files are
  beside MNIST's folder. Words outside the vocabulary become `<unk>`.
  """
  folder = pathlib.Path(os.path.abspath(mnist)).parent

  def read(split):
    file = folder / f'wikitext2_{split}.txt.gz'
    return gzip.decompress(file.read_bytes()).decode().split()

  train_words = read('test')
  frequent = collections.Counter(train_words).most_common(count)
  ranks = {word: i for i, (word, _) in enumerate(frequent)}

  def windows(tokens):
    ids = np.array([ranks.get(x, ranks['<unk>']) for x in tokens], np.int32)
    return np.lib.stride_tricks.sliding_window_view(ids, length + 1)

  train = windows(train_words)
  test = windows(read('valid'))
  test = test[np.linspace(0, len(test) - 1, _TEST_SIZE // length).astype(int)]
  model = models.Lstm(count, embedding_width=12, width=12)
  return _with_tail(model, *((x[:, :-1], x[:, 1:]) for x in (train, test)))


def shifted_digits(mnist: str) -> Task:
  """Adapts a trained MLP to digits that are shifted by a pixel in both directions."""
  task, adam = classifier(models.Mlp((64, 64, 10)), mnist), optax.adam(0.003)

  def step(carry, batch):
    params, state = carry
    updates, state = adam.update(jax.grad(task.loss)(params, *batch), state)
    return (optax.apply_updates(params, updates), state), None

  start = task.init(jax.random.key(0))
  epoch = [x.reshape(-1, 50, *x.shape[1:]) for x in task.train]
  (pretrained, _), _ = jax.lax.scan(step, (start, adam.init(start)), epoch)
  train, test = ((np.roll(x, 1, (1, 2)), y) for x, y in _images(mnist))
  return Task(lambda key: pretrained, task.loss, train, test)


def experts(_: str) -> Task:
  """Predicts a character of Shakespeare from the six before it, with a balanced load."""
  data = datasets.shakespeare(sequence_length=6, next_only=True, roles=100)

  def loss(outputs, y):
    logits, imbalance = outputs
    return _cross_entropy(logits, y) + 0.01 * imbalance

  return _task(models.Experts(data.outputs), loss, *_text(data))


def next_character(_: str) -> Task:
  """Predicts a character of Shakespeare from the six before it, with an LSTM."""
  data = datasets.shakespeare(sequence_length=6, next_only=True, roles=100)

  def loss(logits, y):
    return _cross_entropy(logits[:, -1], y)

  return _task(models.Lstm(data.outputs), loss, *_text(data))


def variational(mnist: str) -> Task:
  """Minimizes the negative evidence lower bound of digits. Each has its own fixed noise."""
  rng = np.random.default_rng(0)

  def examples(images):
    pixels = (images.reshape(-1, 144) - images.min()) / np.ptp(images)
    noise = rng.standard_normal((len(images), 20), np.float32)
    return np.hstack([pixels, noise]), pixels

  def loss(outputs, pixels):
    logits, divergence = outputs
    return (
      optax.sigmoid_binary_cross_entropy(logits, pixels).sum(-1) + divergence
    )

  pairs = [examples(x) for x, _ in _images(mnist)]
  return _task(models.Variational(), loss, *pairs)
