"""The training loss, and the sums from which a test set is evaluated."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.models import _model


def loss(
  model: _model.Model,
  params: PyTree,
  inputs: _model.Array,
  targets: _model.Array,
  mask: _model.Array | None = None,
) -> jax.Array:
  """Returns the mean loss: cross entropy for int targets, 0.5 (f(x) - y)^2 for float targets.

  Args:
    model: the model.
    params: its parameters.
    inputs: [B, ...].
    targets: int classes [B] or [B, T], of which -100 is masked; or float
      values [B].
    mask: [B], 1 for the examples that count; None for all.

  Returns:
    A float32 scalar: the mean over examples, and over positions if there are
    any.

  Raises:
    ValueError: if the shapes of the model's outputs and of the targets do not
      match.

  >>> square = _model.Model(init=lambda key: (), apply=lambda params, x: x * x)
  >>> float(loss(square, (), jnp.array([1.0, 2.0]), jnp.array([1.0, 2.0])))
  1.0
  """
  return mean(model.apply(params, inputs), targets, mask)


def mean(
  outputs: jax.Array,
  targets: _model.Array,
  mask: _model.Array | None = None,
  *,
  smoothing: float = 0.0,
) -> jax.Array:
  """Returns the mean loss of the outputs of a model, see `loss`.

  Args:
    outputs: those of the model.
    targets: as in `loss`.
    mask: as in `loss`.
    smoothing: how much of each label is spread evenly over all classes.

  >>> logits = jnp.array([[9.0, 0.0]])
  >>> [round(float(mean(logits, jnp.array([0]), smoothing=a)), 2) for a in (0.0, 0.1)]
  [0.0, 0.45]
  """
  return masked_mean(_losses(outputs, targets, smoothing), targets, mask)


def masked_mean(
  losses: jax.Array, targets: _model.Array, mask: _model.Array | None = None
) -> jax.Array:
  """Returns the mean loss of the targets that count; 0 if none does."""
  if mask is None and not jnp.issubdtype(targets.dtype, jnp.integer):
    return jnp.mean(losses)
  weights = target_weights(targets, mask)
  count = jnp.sum(weights)
  return jnp.sum(losses * weights) / jnp.where(count > 0, count, 1)


def sums(
  outputs: jax.Array, targets: _model.Array, mask: _model.Array
) -> dict[str, jax.Array]:
  """Returns sums over the examples of a batch with mask 1; sums of several batches may be added.

  Args:
    outputs: those of a model, as `Model.apply` returns them.
    targets: as in `loss`.
    mask: [B], 1 for an example and 0 for padding.

  Returns:
    Float32 scalars: `loss`, the sum of the losses; `correct`, the number of
    correct classes (0 for regression); `count`, the number of targets. The
    means are `loss / count` and `correct / count`.

  Raises:
    ValueError: if the shapes of the model's outputs and of the targets do not
      match.

  >>> parity = jnp.eye(2)[jnp.array([0, 1, 0, 1])]
  >>> total = sums(parity, jnp.array([0, 1, 1, 1]), mask=jnp.array([1, 1, 1, 0]))
  >>> float(total['correct']), float(total['count'])
  (2.0, 3.0)
  """
  losses = _losses(outputs, targets)
  weights = target_weights(targets, mask)
  correct = jnp.zeros_like(losses)
  if jnp.issubdtype(targets.dtype, jnp.integer):
    correct = (jnp.argmax(outputs, axis=-1) == targets).astype(jnp.float32)
  return {
    'loss': jnp.sum(losses * weights),
    'correct': jnp.sum(correct * weights),
    'count': jnp.sum(weights),
  }


def target_weights(
  targets: _model.Array, mask: _model.Array | None = None
) -> jax.Array:
  """Returns 1 for each target that counts, else 0. The mask covers its leading axes.

  >>> target_weights(jnp.array([[3, -100], [1, 2]]), jnp.array([1, 0])).tolist()
  [[1.0, 0.0], [0.0, 0.0]]
  """
  weights = jnp.ones(targets.shape, jnp.float32)
  if jnp.issubdtype(targets.dtype, jnp.signedinteger):
    weights = jnp.asarray(targets >= 0, jnp.float32)
  if mask is None:
    return weights
  positions = (1,) * (targets.ndim - mask.ndim)
  return weights * mask.astype(jnp.float32).reshape(mask.shape + positions)


def _losses(
  outputs: jax.Array, targets: _model.Array, smoothing: float = 0.0
) -> jax.Array:
  """Returns the loss of each target."""
  is_class = jnp.issubdtype(targets.dtype, jnp.integer)
  if (outputs.shape[:-1] if is_class else outputs.shape) != targets.shape:
    raise ValueError(
      f'outputs of shape {outputs.shape} do not match {targets.dtype} targets of shape '
      f'{targets.shape}'
    )
  if smoothing and not is_class:
    raise ValueError('smoothing must be 0 for targets that are no classes')
  outputs = leaves.at_least_float32(outputs)
  if is_class:
    targets = jnp.maximum(targets, 0)  # Masked targets get the weight 0.
  if smoothing:
    labels = jax.nn.one_hot(targets, outputs.shape[-1])
    labels = optax.smooth_labels(labels, smoothing)
    return optax.losses.softmax_cross_entropy(outputs, labels)
  if is_class:
    return optax.losses.softmax_cross_entropy_with_integer_labels(
      outputs, targets
    )
  return 0.5 * jnp.square(outputs - targets)
