"""The task of a run: which loss is minimized on which data.

The training loop, the replay of traces and the runs of real processes all use
this one object.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import planning
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.models import losses
from jax_dsgd.trainer.tasks import objectives

Batch = tuple[Any, ...]
# The one result of `Task.evaluate` that is a maximum, and not a sum
MAX_LOGIT = 'max_attention_logit'


class Task(NamedTuple):
  """A loss and its data.

  `batch_stats` are the running statistics of batch normalization, `{}` for a
  model that has none. Each worker keeps its own, which are averaged to evaluate
  the averaged model.

  Attributes:
    init: `key -> params`, random parameters, with None for frozen leaves. They
      are at least float32, whatever the model computes in.
    init_stats: `() -> batch_stats`, before training.
    loss: `(params, batch, batch_stats, key, tier=None) -> (loss, batch_stats)`,
      for training: the mean over a batch `(inputs, targets)`. With `(inputs,
      targets, mask)` it is the mean over examples with mask 1; the others still
      count for the statistics. The key is that of dropout. With a tier, the
      loss of a client's part of the model is added, see `models.Model.split`.
    tiers: the largest tier of the loss; 0 if the model cannot be split.
    evaluate: `(params, (inputs, targets, mask), batch_stats) -> sums` over the
      examples of a batch with mask 1: `loss`, `correct` and `count`. Sums of
      several batches may be added; `total` also handles `MAX_LOGIT`.
    data: the training set and the test set.
    model: the model.
    init_frozen: like `init`, with None for all but the frozen leaves; None if
      there are none. `loss` and `evaluate` need them too, see `with_frozen`.
    weights: returns the values that replace random ones, see `tasks.initial`.
    accumulation: the number of micro-batches of a gradient.
    masked: whether the data may have masked targets.
    plan: the shardings that `loss` follows; None for FSDP.
    objective: the user's loss and metrics.
  """

  init: Callable[[jax.Array], PyTree]
  init_stats: Callable[[], PyTree]
  loss: Callable[..., tuple[jax.Array, PyTree]]
  evaluate: Callable[[PyTree, Batch, PyTree], dict[str, jax.Array]]
  data: datasets.Dataset
  tiers: int = 0
  model: models.Model | None = None
  init_frozen: Callable[[jax.Array], PyTree] | None = None
  weights: Callable[[], models.Weights] = dict
  accumulation: int = 1
  masked: bool = False
  plan: planning.ShardingPlan | None = None
  objective: objectives.Objective = objectives.Objective()

  def with_frozen(self, frozen: PyTree) -> Task:
    """Returns the task whose functions take only the trained leaves."""
    if frozen is None:
      return self

    def completed(function):
      return lambda params, *rest: function(leaves.merge(frozen, params), *rest)

    return self._replace(
      loss=completed(self.loss), evaluate=completed(self.evaluate)
    )

  def fingerprint(self) -> str:
    """Returns a hash that is equal for equal data."""
    data = self.data
    if isinstance(data, corpora.Corpus):
      return data.fingerprint[:16]
    hashed = hashlib.sha256()
    for x in (data.inputs, data.targets, data.test_inputs, data.test_targets):
      hashed.update(np.ravel(x[:]).view(np.uint8).data)
    return hashed.hexdigest()[:16]

  def gradient(
    self,
    params: PyTree,
    batch: Batch,
    batch_stats: PyTree,
    key: jax.Array,
    tier: jax.Array | None = None,
    weight: jax.Array | float = 1.0,
  ) -> PyTree:
    """Returns the gradient of the loss on a batch."""
    return self.value_and_grad(params, batch, batch_stats, key, tier, weight)[1]

  def value_and_grad(
    self,
    params: PyTree,
    batch: Batch,
    batch_stats: PyTree,
    key: jax.Array,
    tier: jax.Array | None = None,
    weight: jax.Array | float = 1.0,
  ) -> tuple[tuple[jax.Array, PyTree], PyTree]:
    """Returns `(loss, batch_stats), gradients` of the loss times a weight."""

    @functools.partial(jax.value_and_grad, has_aux=True)
    def weighted(params, batch, batch_stats, key, weight):
      loss, batch_stats = self.loss(params, batch, batch_stats, key, tier)
      return weight * loss, batch_stats

    if self.accumulation == 1:
      return weighted(params, batch, batch_stats, key, weight)

    # Each micro-batch counts by its share of the real targets.
    micro_batches = _micro_batches(batch, self.accumulation)
    counts = losses.target_weights(*micro_batches[1:])
    counts = counts.reshape(self.accumulation, -1).sum(1)
    shares = weight * counts / jnp.maximum(counts.sum(), 1)

    def accumulate(carry, x):
      total, batch_stats = carry
      micro_batch, key, share = x
      (loss, batch_stats), gradients = weighted(
        params, micro_batch, batch_stats, key, share
      )
      return (optax.tree.add(total, gradients), batch_stats), loss

    (gradients, batch_stats), loss = jax.lax.scan(
      accumulate,
      (leaves.zeros(params), batch_stats),
      (micro_batches, jax.random.split(key, self.accumulation), shares),
    )
    return (loss.sum(), batch_stats), gradients

  def measures(self, sums: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the measures of a model, from the sums that `evaluate` returns.

    Args:
      sums: numbers, or arrays with one entry per model.

    Returns:
      `test_loss`, above the least possible loss where that is known, and
      `accuracy` for classes. For two classes, such as clicks, also
      `normalized_entropy`: the loss divided by that of a constant prediction.
      For sequences of tokens, `perplexity`. `MAX_LOGIT` if the sums have it.
    """
    floor = 0.0 if self.objective.loss else self.data.floor
    result = {'test_loss': sums['loss'] / sums['count'] - floor}
    own = (name for name in sums if name.startswith(objectives.PREFIX))
    result |= {name: sums[name] / sums['count'] for name in own}
    # The accuracy of a text would be how often the likeliest symbol was right:
    # the loss says more.
    is_class = np.issubdtype(self.data.targets.dtype, np.integer)
    is_class = is_class and not self.objective.loss
    if is_class and self.data.targets.ndim == 2:
      with np.errstate(over='ignore'):
        result['perplexity'] = np.float64(np.e) ** result['test_loss']
    if is_class and self.data.targets.ndim == 1:
      result['accuracy'] = sums['correct'] / sums['count']
      if self.data.outputs == 2:
        labels = self.data.test_targets[self.data.test_targets >= 0]
        frequency = np.unique(labels, return_counts=True)[1] / labels.size
        entropy = -np.sum(frequency * np.log(frequency)) or np.nan  # one class
        result['normalized_entropy'] = sums['loss'] / sums['count'] / entropy
    if MAX_LOGIT in sums:
      result[MAX_LOGIT] = sums[MAX_LOGIT]
    return result


def total(sums: Mapping[str, Any]) -> dict[str, Any]:
  """Combines results of `Task.evaluate` that are stacked along a first axis."""
  return {
    name: x.max(0) if name == MAX_LOGIT else x.sum(0)
    for name, x in sums.items()
  }


def max_logit(
  logits: jax.Array, targets: jax.Array, mask: jax.Array
) -> dict[str, jax.Array]:
  """Returns `MAX_LOGIT` of a batch from that of each position [B, T], without padding."""
  # A masked position matters if a later target counts, as in a prompt.
  weights = losses.target_weights(targets, mask)
  matters = jax.lax.cummax(weights, axis=1, reverse=True) > 0
  return {MAX_LOGIT: jnp.max(logits, where=matters, initial=-jnp.inf)}


def supervised_task(
  model: models.Model,
  dataset: datasets.Dataset,
  *,
  label_smoothing: float = 0.0,
  log_attention_logit: bool = False,
  objective: objectives.Objective = objectives.Objective(),  # noqa: B008
) -> Task:
  """Returns the task of fitting a model to a data set.

  Args:
    model: the model.
    dataset: the data set.
    label_smoothing: how much of each label the training loss spreads evenly over
      all classes.
    log_attention_logit: whether `evaluate` also returns `MAX_LOGIT`, if the model
      has attention. It takes a second forward pass.
    objective: the user's loss and metrics.

  >>> task = supervised_task(models.linear(datasets.digits()), datasets.digits())
  >>> params = task.init(jax.random.key(0))
  >>> batch = (task.data.inputs[:5], task.data.targets[:5])
  >>> jax.tree.map(np.shape, task.gradient(params, batch, {}, jax.random.key(1)))
  {'layer_0': {'kernel': (64, 10)}}
  """
  if getattr(dataset, 'document_mask', False) and not model.masks_documents:
    raise ValueError(
      'document_mask must be False with a model other than gpt2, llama or pretrained'
    )

  @functools.cache
  def shapes():
    return jax.eval_shape(model.init, jax.random.key(0))

  def for_model(params):
    """Casts the master weights to the 16 bits that the model made them in."""
    if not any(map(leaves.is_16_bit, jax.tree.leaves(shapes()))):
      return params
    return optax.tree.cast_like(params, shapes())

  def init(key):
    # In bfloat16, small updates would be rounded away.
    return leaves.widen_16_bit(model.init(key))

  def loss(params, batch, batch_stats, key, tier=None):
    inputs, *targets_and_mask = batch
    params = for_model(params)
    if model.token_losses is not None and not objective.loss:
      targets = jnp.maximum(batch[1], 0)
      each = model.token_losses(
        params, inputs, targets, smoothing=label_smoothing, key=key
      )
      return losses.masked_mean(each, *targets_and_mask), batch_stats

    def mean(outputs):
      return objective.mean(
        outputs, *targets_and_mask, smoothing=label_smoothing
      )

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
    params = for_model(params)
    sums = loss_sums(params, batch, batch_stats)
    if log_attention_logit and model.max_attention_logits is not None:
      logits = model.max_attention_logits(params, inputs)
      sums |= max_logit(logits, targets, mask)
    return sums

  def loss_sums(params, batch, batch_stats):
    inputs, targets, mask = batch
    if model.token_losses is not None and not any(objective):
      each = model.token_losses(params, inputs, jnp.maximum(targets, 0))
      weights = losses.target_weights(targets, mask)
      return {'loss': jnp.sum(each * weights), 'count': jnp.sum(weights)}
    statistics = (batch_stats,) if model.init_stats else ()
    return objective.sums(
      model.apply(params, inputs, *statistics), targets, mask
    )

  return Task(
    init=init,
    init_stats=model.init_stats or dict,
    loss=loss,
    evaluate=evaluate,
    data=dataset,
    tiers=model.tiers,
    model=model,
    weights=dict if model.weights is None else lambda: model.weights or {},
    masked=_has_masked_targets(dataset),
    objective=objective,
  )


def _has_masked_targets(dataset: datasets.Dataset) -> bool:
  """Whether some targets may be masked. Other negative classes raise `ValueError`."""
  if isinstance(dataset, corpora.Corpus):
    return True
  if not np.issubdtype(dataset.targets.dtype, np.integer):
    return False
  negative = np.concatenate(
    [x[x < 0] for x in (dataset.targets, dataset.test_targets)]
  )
  if wrong := set(np.unique(negative).tolist()) - {datasets.MASKED}:
    raise ValueError(
      f'targets must be >= 0, or {datasets.MASKED} to be masked, got {max(wrong)}'
    )
  if dataset.test_targets.size and dataset.test_targets.max() < 0:
    raise ValueError('the test set must have a target that is not masked')
  return negative.size > 0


def _micro_batches(batch: Batch, count: int) -> Batch:
  """Cuts [B, ...] into [count, B / count, ...], interleaved to keep a sharded batch in place."""
  if len(batch[0]) % count:
    raise ValueError(
      f'config.accumulation must divide the {len(batch[0])} examples of a worker, got {count}'
    )
  return tuple(x.reshape(-1, count, *x.shape[1:]).swapaxes(0, 1) for x in batch)
