"""Checks of inner transforms, and of the arguments that some transforms need in `update`."""

from __future__ import annotations

import optax

from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree


def require_params(name: str, params: PyTree | None) -> None:
  """Refuses an update without the parameters."""
  if params is None:
    raise ValueError(
      f'{name} needs params: call update(updates, state, params)'
    )


def with_extra_args(
  where: str, tx: optax.GradientTransformation
) -> optax.GradientTransformationExtraArgs:
  """Checks that an argument is a transform, and lets its `update` take extra arguments."""
  return optax.with_extra_args_support(checks.transform(where, tx))
