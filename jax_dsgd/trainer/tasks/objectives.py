"""What a task measures of a model's outputs: the default loss or the user's, and their metrics."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd._internal import leaves
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.models import losses

PREFIX = 'test_'  # of the user's metrics


class Objective(NamedTuple):
  """Functions from outputs and targets to a value per example or per target.

  Attributes:
    loss: None for that of `losses`.
    metrics: returns a dict of such values.
  """

  loss: Callable[..., Any] | None = None
  metrics: Callable[..., Any] | None = None

  def mean(
    self, outputs: Any, *batch: Any, smoothing: float = 0.0
  ) -> jax.Array:
    """Returns the training loss, as `losses.mean` does."""
    if self.loss is None:
      return losses.mean(outputs, *batch, smoothing=smoothing)
    each = _per_target('config.loss', self.loss, outputs, batch[0])
    return losses.masked_mean(each, *batch)

  def sums(self, outputs: Any, targets: Any, mask: Any) -> dict[str, jax.Array]:
    """Returns those of `losses.sums`, and one per metric."""
    weights, each = losses.target_weights(targets, mask), {}
    if self.metrics:
      named = _per_target('config.metrics', self.metrics, outputs, targets)
      if not isinstance(named, Mapping) or 'loss' in named:
        raise errors.ConfigError(
          "config.metrics must return a dict without the key 'loss'"
        )
      each = {PREFIX + name: x for name, x in named.items()}
    if self.loss:
      each['loss'] = _per_target('config.loss', self.loss, outputs, targets)
    sums = {k: jnp.sum(x, where=weights > 0) for k, x in each.items()}
    if self.loss:
      return sums | {'count': weights.sum()}
    return sums | losses.sums(outputs, targets, mask)


def _per_target(
  field: str, function: Callable[..., Any], outputs: Any, targets: Any
) -> Any:
  """Calls a user's function, and gives its results the shape of the targets."""

  def spread(x):
    if not jnp.ndim(x) or x.shape != targets.shape[: x.ndim]:
      raise errors.ConfigError(
        f'{field} must return one value per example or per target, and not their mean, got '
        f'shape {jnp.shape(x)} for targets of shape {targets.shape}'
      )
    x = x.astype(jnp.float32)
    return jax.lax.broadcast_in_dim(x, targets.shape, tuple(range(x.ndim)))

  if jnp.issubdtype(targets.dtype, jnp.integer):
    targets = jnp.maximum(targets, 0)  # Masked targets get the weight 0.
  return jax.tree.map(
    spread, function(leaves.at_least_float32(outputs), targets)
  )
