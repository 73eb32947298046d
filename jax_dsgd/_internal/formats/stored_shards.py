"""Migrates states of formats 1 and 2 whose whole algorithm ran on each shard.

Only transforms that need whole leaves have other shapes now: statistics per row or
column are joined, and Dion's Q, which was that of a shard, is drawn anew.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from jax_dsgd._internal.formats.stored import shape_in

# The dtype and shape of each leaf, by name: 'float32[8, 4]'
Descriptions = Mapping[str, str]


def changed(saved: Descriptions, expected: Descriptions) -> dict[str, str]:
  """Returns today's descriptions of the leaves that `upgrade` changes."""
  # All byte counters have a row per worker and shard.
  rows = {
    shape_in(x)[:-1] for k, x in saved.items() if k.endswith('bytes_sent')
  }

  def has_grown(name):
    old = shape_in(saved[name])
    new = shape_in(expected[name])
    if old == new or min(len(old), len(new)) < 3:
      return False
    if not rows == {old[:2]} == {new[:2]}:
      return False
    if _is_dion_factor(name):
      return True
    return (
      len(old) == len(new)
      and all(n in (m, m * old[1]) for m, n in zip(old, new, strict=True))
      and np.prod(new) == np.prod(old) * old[1]
    )

  return {
    k: expected[k] for k in saved.keys() & expected.keys() if has_grown(k)
  }


def upgrade(
  arrays: Mapping[str, np.ndarray], changes: Descriptions
) -> dict[str, np.ndarray]:
  """Returns the leaves after the changes that `changed` has found."""
  upgraded = dict(arrays)
  for name, description in changes.items():
    x = arrays[name]
    shape = shape_in(description)
    if _is_dion_factor(name):
      upgraded[name] = np.zeros(shape, x.dtype)
      continue
    axis = int(np.argmax(np.not_equal(x.shape, shape)))
    whole = np.concatenate(np.split(x, x.shape[1], axis=1), axis=axis)
    upgraded[name] = np.broadcast_to(whole, shape)
  return upgraded


def _is_dion_factor(name: str) -> bool:
  return 'inner_states/True/' in name and '/channel/' in name
