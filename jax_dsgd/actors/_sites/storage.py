"""The checkpoints of sites: one row per member, as on a mesh, and the history."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import checkpoint
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites import rows as rows_lib
from jax_dsgd.actors._sites.history import History

_HISTORY = 'history'


class Download:
  """Collects the results of `Site.leaves`, one site after the other."""

  def __init__(self):
    self._arrays: dict[bytes, Any] = {}
    self._hashes: list[list[bytes]] = []

  @property
  def nbytes(self) -> int:
    """The bytes that were sent."""
    return rows_lib.nbytes(self._arrays.values())

  def known(self) -> set[bytes]:
    """Returns the hashes of the leaves that need not be sent again."""
    return set(self._arrays)

  def add(self, hashed: Iterable[tuple[bytes, Any]]) -> None:
    """Adds the row of the next member."""
    self._hashes.append([key for key, _ in hashed])
    self._arrays |= {key: x for key, x in hashed if x is not None}

  def rows(self, like: PyTree) -> PyTree:
    """Returns the rows, in the structure of one."""
    by_leaf = zip(*self._hashes, strict=True)
    return jax.tree.structure(like).unflatten(
      jnp.stack([self._arrays[key] for key in keys]) for keys in by_leaf
    )


def save(
  checkpoints: checkpoint.Checkpoints, step: int, rows: PyTree, history: History
) -> None:
  """Saves a step. Raises `FloatingPointError` for a model that is not finite."""
  floats = filter(leaves.is_communicated, jax.tree.leaves(rows['params']))
  if not all(np.isfinite(x).all() for x in floats):
    raise FloatingPointError(f'the model is not finite at step {step}')
  checkpoints.save(step, rows | {_HISTORY: history.encoded()})


def history_of(checkpoints: checkpoint.Checkpoints) -> tuple[int, History]:
  """Returns the step and the history of the newest checkpoint."""
  readers = checkpoints.readers()
  if _HISTORY not in readers:
    raise ValueError(
      'the checkpoint is not one of sites: only a run across sites resumes on them'
    )
  return checkpoints.latest_step() or 0, History.decoded(readers[_HISTORY]())


def load(
  checkpoints: checkpoint.Checkpoints | None, learner: learner_lib.Learner
) -> tuple[int, PyTree, History]:
  """Returns the step, the rows and the history of the newest checkpoint; no rows without one."""
  if checkpoints is None or not checkpoints.latest_step():
    return 0, None, History()
  step, history = history_of(checkpoints)
  # The members of the last quorum, some of which may no longer exist
  count = len(history.changes[-1][1])
  like = jax.tree.map(
    lambda x: jnp.zeros((count, *x.shape), x.dtype),
    learner_lib.row_shapes(learner, (0,) * count),
  )
  size = checkpoints.readers()[_HISTORY]()
  rows = checkpoints.restore(like | {_HISTORY: size})
  del rows[_HISTORY]
  return step, rows, history


def by_member(rows: PyTree, count: int) -> list[rows_lib.Named]:
  """Returns the leaves of each of so many members, see `checkpoint.resize_workers`."""
  named = rows_lib.by_name(checkpoint.resize_workers(rows, count))
  return [
    {name: rows_lib.on_host(x[i]) for name, x in named.items()}
    for i in range(count)
  ]
