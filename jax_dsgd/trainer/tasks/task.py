"""The task of a run: which loss is minimized on which data.

The training loop, the replay of traces and the runs of real processes all use
this one object.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd.leaves import PyTree
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import losses

Batch = tuple[Any, ...]


class Task(NamedTuple):
  """A loss and its data.

  `batch_stats` are the running statistics of batch normalization, `{}` for a
  model that has none. Each worker normalizes with its own batches and keeps its
  own statistics. They are not sent during training, and are averaged over
  workers to evaluate the averaged model, as in the examples of Flax.

  Attributes:
    init: `key -> params`, the initial parameters.
    init_stats: `() -> batch_stats`, before training.
    loss: `(params, batch, batch_stats, key, tier=None) -> (loss, batch_stats)`,
      for training: the mean over a batch `(inputs, targets)`. With `(inputs,
      targets, mask)` it is the mean over examples with mask 1; the others still
      count for the statistics. The key is that of dropout. With a tier, the
      loss of a client's part of the model is added, see `models.Model.split`.
    tiers: the largest tier of the loss; 0 if the model cannot be split.
    evaluate: `(params, (inputs, targets, mask), batch_stats) -> sums` over the
      examples of a batch with mask 1: `loss`, `correct` and `count`. Sums of
      several batches may be added.
    data: the training set and the test set.
  """

  init: Callable[[jax.Array], PyTree]
  init_stats: Callable[[], PyTree]
  loss: Callable[..., tuple[jax.Array, PyTree]]
  evaluate: Callable[[PyTree, Batch, PyTree], dict[str, jax.Array]]
  data: datasets.Dataset
  tiers: int = 0

  def gradient(
    self,
    params: PyTree,
    batch: Batch,
    batch_stats: PyTree,
    key: jax.Array,
    tier: jax.Array | None = None,
  ) -> PyTree:
    """Returns the gradient of the loss on a batch."""
    gradient = jax.grad(self.loss, has_aux=True)
    return gradient(params, batch, batch_stats, key, tier)[0]

  def measures(self, sums: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the measures of a model, from the sums that `evaluate` returns.

    Args:
      sums: numbers, or arrays with one entry per model.

    Returns:
      `test_loss`, above the least possible loss where that is known, and
      `accuracy` for classes. For two classes, such as clicks, also
      `normalized_entropy`: the loss divided by that of a constant prediction.
    """
    result = {'test_loss': sums['loss'] / sums['count'] - self.data.floor}
    # The accuracy of a text would be how often the likeliest symbol was right:
    # the loss says more.
    if self.data.targets.ndim == 1 and np.issubdtype(
      self.data.targets.dtype, np.integer
    ):
      result['accuracy'] = sums['correct'] / sums['count']
      if self.data.outputs == 2:
        frequency = (
          np.bincount(self.data.test_targets) / self.data.test_targets.size
        )
        entropy = -np.sum(frequency * np.log(frequency))
        result['normalized_entropy'] = sums['loss'] / sums['count'] / entropy
    return result


def supervised_task(
  model: models.Model,
  dataset: datasets.Dataset,
  *,
  label_smoothing: float = 0.0,
) -> Task:
  """Returns the task of fitting a model to a data set.

  Args:
    model: the model.
    dataset: the data set.
    label_smoothing: how much of each label the training loss spreads evenly over
      all classes.

  >>> task = supervised_task(models.linear(datasets.digits()), datasets.digits())
  >>> params = task.init(jax.random.key(0))
  >>> batch = (task.data.inputs[:5], task.data.targets[:5])
  >>> jax.tree.map(np.shape, task.gradient(params, batch, {}, jax.random.key(1)))
  {'layer_0': {'kernel': (64, 10)}}
  """

  def loss(params, batch, batch_stats, key, tier=None):
    inputs, *targets_and_mask = batch

    def mean(outputs):
      return losses.mean(outputs, *targets_and_mask, smoothing=label_smoothing)

    if tier is not None and model.split is not None:
      # The server's part, or the whole model; and the client's part.
      outputs, client_outputs = model.split(params, inputs, tier)
      client_loss = jnp.where(tier > 0, mean(client_outputs), 0)
      return mean(outputs) + client_loss, batch_stats
    if model.train is None:
      outputs = model.apply(params, inputs)
    else:
      outputs, batch_stats = model.train(params, inputs, batch_stats, key)
    return mean(outputs), batch_stats

  def evaluate(params, batch, batch_stats):
    inputs, targets, mask = batch
    statistics = (batch_stats,) if model.init_stats else ()
    return losses.sums(model.apply(params, inputs, *statistics), targets, mask)

  return Task(
    init=model.init,
    init_stats=model.init_stats or dict,
    loss=loss,
    evaluate=evaluate,
    data=dataset,
    tiers=model.tiers,
  )
