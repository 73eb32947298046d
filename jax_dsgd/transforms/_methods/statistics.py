"""What the workers share beside their steps: second moments, and the norms of their gradients."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, exchange
from jax_dsgd._internal import leaves, shards
from jax_dsgd._internal.optimizers.introspection import SecondMoment
from jax_dsgd.transforms._methods import shared_moments, shared_norm
from jax_dsgd.transforms._methods.recipe import Recipe


class Statistics(NamedTuple):
  """The parts of a worker's state that an exchange changes beside its own."""

  moments: shared_moments.Arrays
  norms: shared_norm.NormState

  def put_into(self, inner: Any) -> Any:
    """Returns an optimizer's state with these second moments."""
    flat, structure = jax.tree.flatten(inner)
    return structure.unflatten(self.moments.get(*x) for x in enumerate(flat))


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
  """

  recipe: Recipe
  moments: list[SecondMoment]
  norm_message: jax.Array | None
  size: int
  period: int
  workers: int
  senders: int

  def take(self, inner: Any, norms: shared_norm.NormState) -> Statistics:
    """Returns the statistics, given the states of the optimizer and of the norms."""
    flat = jax.tree.leaves(inner)
    places = {i for x in self.moments for i in (x.index, x.center)}
    return Statistics({i: flat[i] for i in places if i is not None}, norms)

  def depart(
    self, own: Statistics, count: jax.Array, is_active: Any
  ) -> tuple[Any, Callable[[Any], Statistics]]:
    """Returns the rider of an exchange, and a function from its result to the new statistics."""
    vectors = [] if self.norm_message is None else [self.norm_message]
    if not (own and (vectors or self.moments)):
      return (), lambda _: own
    arrays, margins, turn = own.moments, jnp.zeros(0), count
    if self.moments:
      if self.period == 1:
        # Without a barrier, XLA keeps the gradients to compute the moments again afterward.
        arrays = jax.lax.optimization_barrier(arrays)
      shapes = [x.shape for x in self.moments]
      part = shared_moments.part_size(
        shapes, self.size, self.period, self.recipe
      )
      margins = shared_moments.margins(self.moments, arrays, part)
      turn = count % len(margins)
      vectors.append(margins[turn])

    def arrive(rider):
      pairs = zip(rider.vectors, vectors, strict=True)
      means = [shards.replicated(x).ravel()[: y.size] for x, y in pairs]
      moments, norms = own
      if self.moments:
        targets = margins.at[turn].set(means[-1])
        moments = shared_moments.fit(
          self.moments, arrays, margins, targets, self.recipe
        )
      if self.norm_message is not None:
        counts = self.senders, self.workers, self.period
        norms = shared_norm.update_norms(norms, means[0], *counts, self.recipe)
      new = Statistics(moments, norms)
      new = new if is_active is None else leaves.select(is_active, new, own)
      return collectives.vary_like(new, own)

    return _rider(vectors, is_active), arrive


def _rider(vectors: list[jax.Array], is_active: Any) -> exchange.Rider:
  """Cuts each vector into one row per device of this worker."""
  rows = math.prod(collectives.inner_axes().values())
  weight = None if is_active is None else jnp.full((rows, 1), is_active, 'f4')
  padded = [jnp.pad(x, (0, -x.size % rows)) for x in vectors]
  return exchange.Rider([x.reshape(rows, -1) for x in padded], weight)
