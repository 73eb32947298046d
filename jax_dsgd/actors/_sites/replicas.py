"""Compares the members' models on a sample of entries, to notice a faulty device."""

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
from jax_dsgd.actors._sites import rows
from jax_dsgd.actors._sites.learner import Learner, Members, Row

_LOG = logging.getLogger('jax_dsgd.actors')
_PER_LEAF = 32  # entries
# Per step and relative to the weights. Rounding errors add up like a random walk.
_ROUNDING = 1e-6


class Witness:
  """Compares the samples of each evaluation."""

  def __init__(self, learner: Learner):
    self._equal = functools.cache(functools.partial(_equal_leaves, learner))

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
    equal = [x for x in self._equal(tuple(samples)) if x in first]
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


def _equal_leaves(learner: Learner, members: Members) -> list[str]:
  """Returns the parameters and anchors that the method keeps equal on all members, by name."""
  found = {}

  def trace(params):
    own = collectives.own_parts(
      learner.method(members), params, learner.axis_name
    )
    row = {'params': own.updates, 'state': own.state}
    found.update(rows.by_name(membership.models(row)))

  axes = [(learner.axis_name, len(members))]
  try:
    with collectives.cut_axis(learner.axis_name), warnings.catch_warnings():
      warnings.simplefilter('ignore')  # The sites have traced the real step.
      jax.make_jaxpr(trace, axis_env=axes)(learner.shapes['params'])
  except Exception:  # It needs extra arguments, such as `grad_fn`.
    return []
  return [name for name, is_own in found.items() if not is_own]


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
