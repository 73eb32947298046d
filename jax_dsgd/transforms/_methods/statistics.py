"""What the workers share beside their steps: second moments, and the norms of their gradients."""

from __future__ import annotations

import dataclasses
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, exchange
from jax_dsgd._internal import shards
from jax_dsgd._internal.optimizers.introspection import SecondMoment
from jax_dsgd.transforms._methods import shared_moments, shared_norm
from jax_dsgd.transforms._methods.recipe import Recipe

Arrays = shared_moments.Arrays


class Averages(NamedTuple):
  """What an exchange has found out."""

  own: jax.Array  # this worker's margins
  # The same, with the workers' mean in this exchange's part. A mean that must wait is negated.
  targets: jax.Array
  norms: shared_norm.NormState


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sharing:
  """How the statistics of one step travel.

  Attributes:
    recipe: the constants.
    moments: the optimizer's second moments.
    norm_message: see `shared_norm`; None unless the optimizer clips.
    size: the number of trained parameters.
    period: the steps per exchange.
    workers: the number of workers.
    senders: the number of those whose messages this one averages, itself included.
    is_relative: whether each worker keeps the overall size of its moments. A faulty one can then
      not shorten the steps of the others.
  """

  recipe: Recipe
  moments: list[SecondMoment]
  norm_message: jax.Array | None
  size: int
  period: int
  workers: int
  senders: int
  is_relative: bool

  def take(self, inner: Any) -> Arrays:
    """Returns the arrays of an optimizer's state that `fit` changes."""
    flat = jax.tree.leaves(inner)
    places = {i for x in self.moments for i in (x.index, x.center)}
    return {i: flat[i] for i in places if i is not None}

  def margins(self, arrays: Arrays) -> jax.Array:
    """Returns this worker's margins, with one row for each exchange in turn."""
    if not self.moments:
      return jnp.zeros((1, 0), jnp.float32)
    shapes = [x.shape for x in self.moments]
    part = shared_moments.part_size(shapes, self.size, self.period, self.recipe)
    return shared_moments.margins(self.moments, arrays, part)

  def vectors(self, margins: jax.Array, count: jax.Array) -> list[jax.Array]:
    """Returns what rides on an exchange."""
    vectors = [] if self.norm_message is None else [self.norm_message]
    if self.moments:
      levels = shared_moments.levels(self.moments, margins)
      own = margins[count % len(margins)], levels
      vectors += [x / self._unit(margins) for x in own]
    return vectors

  def averages(
    self, before: Averages, means: list[jax.Array], count: jax.Array
  ) -> Averages:
    """Returns what an exchange has found out, given the means of its `vectors`."""
    margins, _, norms = after = before
    if self.moments:
      part, levels = (self._unit(margins) * x for x in means[-2:])
      is_turn = jnp.arange(len(margins))[:, None] == count % len(margins)
      is_turn &= self.recipe.shares_moments
      is_accepted = shared_moments.is_accepted(
        self.moments, margins, levels, self.recipe
      )
      means_in_turn = jnp.where(is_accepted, part[None], -part[None])
      targets = jnp.where(is_turn, means_in_turn, margins)
      after = after._replace(targets=targets)
    if self.norm_message is not None:
      counts = self.senders, self.workers, self.period
      new = shared_norm.update_norms(norms, means[0], *counts, self.recipe)
      after = after._replace(norms=collectives.vary_like(new, norms))
    return after

  def _unit(self, margins: jax.Array) -> Any:
    """Returns the unit in which margins travel. Neither rare nor unused rows move it much."""
    if not self.is_relative:
      return 1
    unit = jnp.sqrt(jnp.where(margins < jnp.inf, margins, 0)).mean() ** 2
    return jnp.where(unit > 0, unit, 1)

  def fit(self, arrays: Arrays, averages: Averages) -> Arrays:
    """Returns the arrays with the margins that the workers have shared."""
    if not self.moments:
      return arrays
    own, targets, _ = averages
    new = shared_moments.fit(self.moments, arrays, own, targets, self.recipe)
    return collectives.vary_like(new, arrays)


def put(arrays: Arrays, inner: Any) -> Any:
  """Returns an optimizer's state with other arrays in their places; undoes `Sharing.take`."""
  flat, structure = jax.tree.flatten(inner)
  return structure.unflatten(arrays.get(*x) for x in enumerate(flat))


def as_rider(vectors: list[jax.Array], common: Any, is_active: Any) -> Any:
  """Cuts each array into one row per device of this worker. Without arrays, it returns ()."""
  rows = math.prod(collectives.inner_axes().values())
  weight = None if is_active is None else jnp.full((rows, 1), is_active, 'f4')
  cut, common = jax.tree.map(
    lambda x: jnp.pad(x.ravel(), (0, -x.size % rows)).reshape(rows, -1),
    (vectors, common),
  )
  return exchange.Rider(cut, weight, common) if vectors else ()


def from_rider(rider: Any, vectors: list[jax.Array], common: Any) -> Any:
  """Returns the vectors and `common` as they have arrived; undoes `as_rider`."""
  return jax.tree.map(
    lambda x, y: shards.replicated(x).ravel()[: y.size].reshape(y.shape),
    (rider.vectors, rider.common) if rider else ([], None),
    (vectors, common),
  )
