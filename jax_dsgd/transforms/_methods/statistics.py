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

Arrays = shared_moments.Arrays


class Averages(NamedTuple):
  """What an exchange has found out."""

  own: jax.Array  # this worker's margins
  targets: jax.Array  # the same, with the workers' mean in this exchange's part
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
  """

  recipe: Recipe
  moments: list[SecondMoment]
  norm_message: jax.Array | None
  size: int
  period: int
  workers: int
  senders: int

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

  def depart(
    self,
    margins: jax.Array,
    norms: shared_norm.NormState,
    count: jax.Array,
    is_active: Any,
  ) -> tuple[Any, Callable[[Any], Averages]]:
    """Returns the rider of an exchange, and a function that reads it once it has arrived."""
    before = Averages(own=margins, targets=margins, norms=norms)
    turn = count % len(margins)
    vectors = [] if self.norm_message is None else [self.norm_message]
    vectors += [margins[turn]] if self.moments else []
    if not vectors:
      return (), lambda _: before

    def arrive(rider):
      pairs = zip(rider.vectors, vectors, strict=True)
      means = [shards.replicated(x).ravel()[: y.size] for x, y in pairs]
      after = before
      if self.moments:
        is_turn = jnp.arange(len(margins))[:, None] == turn
        targets = jnp.where(is_turn, means[-1][None], margins)
        after = after._replace(targets=targets)
      if self.norm_message is not None:
        counts = self.senders, self.workers, self.period
        new = shared_norm.update_norms(norms, means[0], *counts, self.recipe)
        after = after._replace(norms=collectives.vary_like(new, norms))
      if is_active is None:
        return after
      return leaves.select(is_active, after, before)

    return _rider(vectors, is_active), arrive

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


def _rider(vectors: list[jax.Array], is_active: Any) -> exchange.Rider:
  """Cuts each vector into one row per device of this worker."""
  rows = math.prod(collectives.inner_axes().values())
  weight = None if is_active is None else jnp.full((rows, 1), is_active, 'f4')
  padded = [jnp.pad(x, (0, -x.size % rows)) for x in vectors]
  return exchange.Rider([x.reshape(rows, -1) for x in padded], weight)
