"""Notices what differs between the members: models on a faulty device, or an undeclared state."""

from __future__ import annotations

import functools
import logging
import math
import warnings
from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import checkpoint, collectives
from jax_dsgd._internal import leaves, membership
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites import summaries
from jax_dsgd.actors._sites.group import Group
from jax_dsgd.actors._sites.history import Change
from jax_dsgd.actors._sites.learner import Learner, Members, Row

# The bounds of a leaf's tolerance. Some devices multiply float32 matrices in bfloat16.
_TOLERANCE = 0.02, 0.25
_LEAST_SCALE = 1e-3
_INTERVAL = 100  # segments between two regular comparisons
_LOG = logging.getLogger('jax_dsgd.actors')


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
    self._checked = 0  # the segments before the last regular comparison
    self._refuse_undeclared()

  @property
  def is_due(self) -> bool:
    """Whether it is time for the regular comparison."""
    history = self._group.history
    is_late = len(history.segments) >= self._checked + _INTERVAL
    return is_late and bool(self._equal(history.members))

  def note_start(self) -> None:
    """Forgets earlier models, and realigns those of a checkpoint if they have drifted."""
    self._scales, self._checked = {}, 0
    if self._group.committed and self._equal(self._group.members):
      self.compare(is_restored=True)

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

  def compare(self, *, is_restored: bool = False) -> float:
    """Restarts the members whose model of the last commit the majority contradicts.

    If it `is_due`, it also realigns models that have drifted by half of the tolerance. A fault is
    therefore what exceeds the tolerance within one interval. Restored models have none.

    Returns:
      The largest relative distance of a site to the median, over the leaves that the method
      keeps equal. If there are none, as in gossip, it is over all, and has no consequence.

    Raises:
      ValueError: the models differ, and none has a majority.
    """
    group = self._group
    equal = self._equal(group.history.members)
    by_site = group.call_members('summarize', group.committed)
    members = group.members
    if not (members and (names := equal or by_site[members[0]])):
      return 0.0
    stacked = np.array([[by_site[x][k] for k in names] for x in members], float)
    if equal:
      center, gaps = self._gaps(stacked, equal)
      if not is_restored:
        self._vote(gaps > 1, [*equal])
      if group.has_quorum and (self.is_due or is_restored):
        self._checked = len(group.history.segments)
        if gaps.max() > 0.5:
          donors = (members[center],)
          self.realign(Change(group.committed, members, donors, 'realign'))
    return summaries.distance(stacked)

  def realign(self, change: Change) -> None:
    """Gives all members the first survivor's values of the floats that should be equal."""
    assert change.survivors
    group, donor = self._group, change.survivors[0]
    own = leaves.by_name(self._own(group.members))
    row = leaves.by_name(learner_lib.row_shapes(self._learner, group.members))
    names = [k for k in own if not own[k] and leaves.is_communicated(row[k])]
    _LOG.info('step %d: the sites realign with site %d', change.step, donor)
    group.call_members('realign', change.step, donor, names)
    if group.has_quorum:
      group.history.add_change(change)

  def _gaps(
    self, stacked: np.ndarray, precisions: Mapping[str, float]
  ) -> tuple[int, np.ndarray]:
    """Returns the most central site, and the distances to it in tolerances: [sites, leaves]."""
    # Rounding errors add up like a random walk.
    steps = self._group.committed + 1
    rounding = np.array([*precisions.values()]) * math.sqrt(steps)
    # A leaf that has shrunk keeps the rounding errors of its larger values.
    medians = np.quantile(stacked, 0.5, axis=0, method='lower')
    for name, x in zip(precisions, medians, strict=True):
      self._scales[name] = np.maximum(x, self._scales.get(name, _LEAST_SCALE))
    scale = np.array([self._scales[x] for x in precisions])
    gaps = [summaries.differences(stacked, x, scale) for x in stacked]
    return min(
      enumerate(gaps / rounding.clip(*_TOLERANCE)),
      key=lambda x: ((x[1] > 1).any(1).sum(), x[1].sum()),
    )

  def _vote(self, differs: np.ndarray, names: Sequence[str]) -> None:
    """Restarts the members outside the majority, or raises if there is none."""
    group = self._group
    if 2 * differs.any(1).sum() >= len(differs):
      saved = self.checkpoints and self.checkpoints.latest_step()
      raise ValueError(
        f"the sites' models have diverged without a majority at step {group.committed}: check the "
        f'devices; the run resumes from step {saved or 0}'
      )
    for index, by_leaf in zip(group.members, differs, strict=True):
      if by_leaf.any():
        where = f'in {names[by_leaf.argmax()]} at step {group.committed}'
        group.roster.restart(index, f'differs from the majority {where}')
        group.lose([index])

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
