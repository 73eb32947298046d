"""What the workers share beside their steps: second moments, and the norms of their gradients."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, exchange
from jax_dsgd._internal.optimizers.introspection import SecondMoment
from jax_dsgd.transforms._methods import sampling, shared_moments, shared_norm
from jax_dsgd.transforms._methods.recipe import Recipe


class Statistics(NamedTuple):
  """The parts of a worker's state that an exchange changes beside its own."""

  arrays: dict[int, jax.Array]  # by their index in the optimizer's state
  norms: shared_norm.NormState


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sharing:
  """How one step's statistics travel.

  Attributes:
    recipe: the constants.
    moments: the optimizer's second moments.
    part: the number of margins in each exchange.
    norms: the message of `shared_norm`; None unless the optimizer clips.
    period: the steps per exchange.
    workers: their number.
    senders: the number of workers whose messages this one averages.
  """

  recipe: Recipe
  moments: list[SecondMoment]
  part: int
  norms: jax.Array | None
  period: int
  workers: int
  senders: int

  def take(self, inner: Any, norms: shared_norm.NormState) -> Statistics:
    """Returns the statistics in an optimizer's state."""
    flat = jax.tree.leaves(inner)
    indices = {i for x in self.moments for i in (x.index, x.center)}
    return Statistics({i: flat[i] for i in indices if i is not None}, norms)

  def depart(
    self, own: Statistics, count: jax.Array, is_active: Any
  ) -> tuple[Any, Callable[[Any], Statistics]]:
    """Returns the rider of an exchange, and a function from its result to the new statistics."""
    if not own or (self.norms is None and not self.moments):
      return (), lambda _: own
    vectors = [] if self.norms is None else [self.norms]
    arrays, margins, turn = own.arrays, jnp.zeros(0), count
    if self.moments:
      # Without a barrier, XLA keeps the gradients to compute the moments again after the exchange.
      arrays = jax.lax.optimization_barrier(arrays)
      margins = shared_moments.margins(self.moments, arrays, self.part)
      turn = count % len(margins)
      vectors.append(margins[turn])

    def arrive(rider):
      pairs = zip(rider.vectors, vectors, strict=True)
      means = [sampling.replicated(x).ravel()[: y.size] for x, y in pairs]
      if is_active is not None:
        means = [*map(jnp.where, [is_active] * 2, means, vectors)]
      new = own
      if self.moments:
        targets = margins.at[turn].set(means[-1])
        new = new._replace(
          arrays=shared_moments.fit(
            self.moments, arrays, margins, targets, self.recipe
          )
        )
      if self.norms is not None:
        counts = self.senders, self.workers, self.period
        norms = shared_norm.update_norms(
          own.norms, means[0], *counts, self.recipe
        )
        if is_active is not None:
          norms = jax.tree.map(lambda x, y: jnp.where(is_active, x, y), norms, own.norms)
        new = new._replace(norms=norms)
      return collectives.vary_like(new, own)

    # Each device of a worker sends its own row.
    devices = math.prod(collectives.inner_axes().values())
    rows = [
      jnp.pad(x, (0, -x.size % devices)).reshape(devices, -1) for x in vectors
    ]
    weight = None
    if is_active is not None:
      weight = jnp.full((devices, 1), is_active, jnp.float32)
    return exchange.Rider(rows, weight), arrive


def put(statistics: Statistics, inner: Any) -> Any:
  """Returns an optimizer's state with these second moments."""
  flat, structure = jax.tree.flatten(inner)
  return structure.unflatten(statistics.arrays.get(*x) for x in enumerate(flat))
