"""Checks of the arguments that some transforms need in `update`."""

from __future__ import annotations

from jax_dsgd._internal.leaves import PyTree


def require_params(name: str, params: PyTree | None) -> None:
  """Refuses an update without the parameters."""
  if params is None:
    raise ValueError(
      f'{name} needs params: call update(updates, state, params)'
    )
