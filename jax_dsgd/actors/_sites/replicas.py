"""Notices what differs between the members: models on a faulty device, or an undeclared state."""

from __future__ import annotations

import functools
import math
import warnings
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import checkpoint, collectives
from jax_dsgd._internal import leaves, membership
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites import summaries
from jax_dsgd.actors._sites.group import Group
from jax_dsgd.actors._sites.learner import Learner, Members, Row

# The bounds of a leaf's tolerance. Some devices multiply float32 matrices in bfloat16.
_TOLERANCE = 0.02, 0.25
_LEAST_SCALE = 1e-3


class Witness:
  """Compares the members' models.

  Attributes:
    checkpoints: those of the run, if any.
  """

  def __init__(self, group: Group, learner: Learner):
    self.checkpoints: checkpoint.Checkpoints | None = None
    self._group = group
    self._learner = learner
    self._own = functools.cache(functools.partial(_own_leaves, learner))
    self._equal = functools.cache(self._equal_leaves)
    self._scales: dict[str, np.ndarray] = {}
    self._refuse_undeclared()

  def note_start(self) -> None:
    """Forgets the magnitudes of earlier models."""
    self._scales = {}

  def _refuse_undeclared(self) -> None:
    """Raises if a user's state may lack `coupled`, since any site may leave."""
    everyone = tuple(range(self._learner.workers))
    row = learner_lib.row_shapes(self._learner, everyone)
    doubts = membership.undeclared(row['state'], row['params'], is_users=True)
    if any(doubts) and (own := self._own(everyone)):
      differ = jax.tree.leaves(own['state'])
      doubts = [x and y for x, y in zip(doubts, differ, strict=True)]
    membership.refuse_undeclared({'state': row['state']}, doubts)

  def keeps_all(self) -> bool:
    """Compares models before one is copied; returns whether all members are left."""
    members = self._group.members
    if self._equal(self._group.history.members):
      self.compare()
    return self._group.members == members

  def compare(self) -> float:
    """Restarts the members whose model of the last commit the majority contradicts.

    Returns:
      The largest relative distance of a site to the median, over the leaves that the method
      keeps equal. If there are none, as in gossip, it is over all, and has no consequence.

    Raises:
      ValueError: the models differ, and none has a majority.
    """
    group = self._group
    step = group.committed
    equal = self._equal(group.history.members)
    by_site = group.call_members('summarize', step)
    members = group.members
    if not (members and (names := equal or by_site[members[0]])):
      return 0.0
    stacked = np.array([[by_site[x][k] for k in names] for x in members], float)
    # Rounding errors add up like a random walk.
    rounding = np.array([*equal.values()]) * math.sqrt(step + 1)
    if equal and not self._vote(stacked, [*equal], rounding.clip(*_TOLERANCE)):
      saved = self.checkpoints and self.checkpoints.latest_step()
      raise ValueError(
        f"the sites' models have diverged without a majority at step {step}: check the devices; "
        f'the run resumes from step {saved or 0}'
      )
    return summaries.distance(stacked)

  def _vote(
    self, stacked: np.ndarray, names: Sequence[str], tolerance: np.ndarray
  ) -> bool:
    """Restarts the members outside the majority; returns whether there is one."""
    group = self._group
    # A leaf that has shrunk keeps the rounding errors of its larger values.
    medians = np.quantile(stacked, 0.5, axis=0, method='lower')
    for name, x in zip(names, medians, strict=True):
      self._scales[name] = np.maximum(x, self._scales.get(name, _LEAST_SCALE))
    scale = np.array([self._scales[x] for x in names])
    # [sites, leaves], against the site with which the most others agree
    differs = min(
      (summaries.differences(stacked, x, scale) > tolerance for x in stacked),
      key=lambda x: x.any(1).sum(),
    )
    if 2 * differs.any(1).sum() >= len(stacked):
      return False
    for index, by_leaf in zip(group.members, differs, strict=True):
      if by_leaf.any():
        where = f'in {names[by_leaf.argmax()]} at step {group.committed}'
        group.roster.restart(index, f'differs from the majority {where}')
        group.lose([index])
    return True

  def _equal_leaves(self, members: Members) -> dict[str, float]:
    """Returns the leaves that the method keeps equal, each with its precision."""
    if not (own := self._own(members)):
      return {}
    differs = leaves.by_name(membership.models(own))
    row = learner_lib.row_shapes(self._learner, members)
    return {
      name: float(jnp.finfo(x.dtype).eps)
      for name, x in summaries.models(row).items()
      if not differs[name]
    }


def _own_leaves(learner: Learner, members: Members) -> Row:
  """Returns which leaves of a row may differ between the members; empty if that is unknown."""
  found = {}

  def trace(params):
    own = collectives.own_parts(
      learner.method(members), params, learner.axis_name
    )
    found.update(params=own.updates, state=own.state)

  axes = [(learner.axis_name, len(members))]
  try:
    with collectives.cut_axis(learner.axis_name), warnings.catch_warnings():
      warnings.simplefilter('ignore')  # The sites have traced the real step.
      jax.make_jaxpr(trace, axis_env=axes)(learner.shapes['params'])
  except Exception:  # It needs extra arguments, such as `grad_fn`.
    return {}
  return found
