"""The chains of transforms that a config needs besides the published methods."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import transforms
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import by_name
from jax_dsgd.trainer.config import errors, kinds
from jax_dsgd.trainer.tasks import initial

__all__ = ('data_parallel', 'partition')
# These algorithms clip the mean gradient.
CLIP_MEAN = ('data_parallel', 'quantized_all_reduce')

Wrap = Callable[[optax.GradientTransformation], optax.GradientTransformation]


def data_parallel(
  inner: optax.GradientTransformation,
  mean: optax.GradientTransformation | None = None,
  *,
  axis_name: str,
  wrap_mean: Wrap | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages gradients with any mean, then applies any optax optimizer.

  Args:
    inner: the optimizer.
    mean: a mean of `transforms`; None for a plain all-reduce.
    axis_name: the name of the workers' axis.
    wrap_mean: applies the fields `per_shard` and `clip_norm` to the mean.
  """
  mean = mean or transforms.mean_over(axis_name)
  tx = optax.chain(wrap_mean(mean) if wrap_mean else mean, inner)
  return transforms.skip_empty(tx, axis_name=axis_name)


def partition(
  leaves: str | Sequence[str],
  method: optax.GradientTransformation,
  others: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
  """Trains some leaves with one algorithm, and the others with another.

  Args:
    leaves: patterns of their names, such as `('*bias', '*scale')`.
    method: their algorithm, such as `data_parallel`.
    others: that of all other leaves, which may be a further `partition`.
  """

  def labels(params):
    names = by_name(params)
    with errors.config_errors('config.algorithm: leaves'):
      chosen = initial.matching(names, kinds.patterns(leaves))
    groups = ('method' if x in chosen else 'others' for x in names)
    return jax.tree.structure(params).unflatten(groups)

  return optax.partition({'method': method, 'others': others}, labels)


class ClipState(NamedTuple):
  """The global norm of the last gradient, before clipping."""

  gradient_norm: jax.Array

  optimizer_fields = ()  # See `checkpoint.from_dense`


def clip(max_norm: float | None) -> optax.GradientTransformation:
  """Clips by the global norm, and keeps it for the metrics; None only measures it."""

  def init(params):
    return ClipState(gradient_norm=jnp.zeros((), jnp.float32))

  def update(updates, state, params=None):
    norm = jnp.sqrt(leaves.squared_norm(updates))
    if max_norm is not None:
      updates = optax.tree.scale(
        max_norm / jnp.maximum(norm, max_norm), updates
      )
    return updates, ClipState(gradient_norm=norm)

  return optax.GradientTransformation(init, update)
