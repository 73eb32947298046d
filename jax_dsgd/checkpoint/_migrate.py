"""Chains the migrations of checkpoints of earlier formats."""

from __future__ import annotations

from typing import Any

import numpy as np

from jax_dsgd._internal import matrices
from jax_dsgd._internal.formats import (
  stored_matrices,
  stored_rounds,
  stored_shards,
  stored_states,
  stored_tiles,
)
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.checkpoint import _named


def applies(
  saved: dict[str, str], expected: dict[str, str], version: int | None
) -> bool:
  """Whether a migration may explain why the leaves differ; unmarked formats have no version."""
  if version is not None:
    return version == 3 and stored_matrices.moves_only_moments(saved, expected)
  joined = saved | stored_shards.changed(saved, expected)
  return stored_states.is_format_1(saved) or stored_matrices.applies(
    joined, expected
  )


def upgrade(
  arrays: dict[str, np.ndarray], like: PyTree, expected: dict[str, str]
) -> dict[str, np.ndarray]:
  """Returns today's leaves by name; `expected` describes those of `like` on the host."""
  if stored_states.is_format_1(_named.descriptions(arrays)):
    arrays = stored_states.upgrade(arrays, like)
  arrays = stored_tiles.upgrade(arrays, expected, matrices.layout)
  changes = stored_shards.changed(_named.descriptions(arrays), expected)
  return stored_matrices.upgrade(
    stored_shards.upgrade(arrays, changes), expected
  )


def upgrade_counters(arrays: dict[str, Any], like: PyTree) -> dict[str, Any]:
  """Migrates the restored leaves that have changed their meaning, but not their shape."""
  return stored_rounds.upgrade(arrays, like)
