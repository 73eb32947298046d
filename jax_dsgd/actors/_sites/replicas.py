"""Notices what differs between the members: models on a faulty device, or an undeclared state."""

from __future__ import annotations

import functools
import logging
import math
import warnings
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, membership
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites import rows
from jax_dsgd.actors._sites.learner import Learner, Members, Row

_LOG = logging.getLogger('jax_dsgd.actors')
_PER_LEAF = 32  # entries
# Per step and relative to the weights. Rounding errors add up like a random walk.
_ROUNDING = 1e-6


class Witness:
  """Compares the samples of each evaluation, and watches changes of members."""

  def __init__(self, learner: Learner):
    self._learner = learner
    self._own = functools.cache(functools.partial(_own_leaves, learner))
    self._has_changed = False

  def note_start(self, step: int, members: Members) -> None:
    """Takes a resume without some of the sites for a change of members."""
    if step and len(members) < self._learner.workers:
      self.note_change()

  def note_change(self) -> None:
    """Warns at the first change of members if a user's state may lack `coupled`."""
    if self._has_changed:
      return
    self._has_changed = True
    everyone = tuple(range(self._learner.workers))
    row = learner_lib.row_shapes(self._learner, everyone)
    doubts = membership.undeclared(row['state'], row['params'], is_users=True)
    if any(doubts) and (own := self._own(everyone)):
      differ = jax.tree.leaves(own['state'])
      doubts = [x and y for x, y in zip(doubts, differ, strict=True)]
    membership.warn_of_undeclared({'state': row['state']}, doubts)

  def compare(
    self, samples: Mapping[int, Mapping[str, np.ndarray]], step: int
  ) -> float:
    """Returns the largest distance of a site to the median, relative to the median's norm.

    It is taken over the leaves that the method keeps equal, and warns if it is more than
    rounding. If there are none, as in gossip, it is taken over all.
    """
    first, *others = samples.values()
    if not (first and others):
      return 0.0
    own = self._own(tuple(samples))
    differs = rows.by_name(membership.models(own)) if own else {}
    equal = [x for x in first if not differs.get(x, True)]
    stacked = np.array(
      [[x[k] for k in equal or first] for x in samples.values()], float
    ).reshape(len(samples), -1)
    median = np.median(stacked, 0)
    distances = np.linalg.norm(stacked - median, axis=1)
    distance = float(distances.max() / (np.linalg.norm(median) or 1))
    precisions = (float(jnp.finfo(first[x].dtype).eps) for x in equal)
    if equal and distance > max(_ROUNDING * math.sqrt(step + 1), *precisions):
      _LOG.warning(
        'step %d: the models should be equal, but differ by %.1e of their norm, most of all on '
        'site %d; a device may be faulty, or compute in another precision',
        step,
        distance,
        [*samples][distances.argmax()],
      )
    return distance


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


@functools.partial(jax.jit, static_argnums=1)
def sample(row: Row, mesh: Any) -> dict[str, jax.Array]:
  """Returns the same few entries of the parameters and anchors on every site, by name."""
  rng = np.random.default_rng(0)
  parts = {}
  for name, x in rows.by_name(membership.models(row)).items():
    if leaves.is_communicated(x):
      x = jnp.atleast_1d(x)
      entries = rng.integers(x.size, size=_PER_LEAF)
      parts[name] = jnp.real(x[np.unravel_index(entries, x.shape)])
  if mesh is None:
    return parts
  return jax.lax.with_sharding_constraint(
    parts, jax.NamedSharding(mesh, jax.P())
  )
