"""What programs share whose clients train another part of the model in each round."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._policies.programs import central
from jax_dsgd.actors._shared import jobs

Counters = dict[str, Any]  # the integers of an optimizer's state, by path


class Partial(central.LocalSteps):
  """Local steps on a part of the model. Only the optimizer's counters outlast a round."""

  is_personal = True

  def __init__(self, job: jobs.Job, parts: Mapping[str, Any]):
    super().__init__(job, parts)
    self.begin = jax.jit(self._begin)

  def check_optimizer(
    self,
    params: PyTree,
    take: Callable[[PyTree], PyTree],
    mask: Callable[[PyTree], PyTree] = lambda x: x,
    subnets: tuple[Any, Any] = (None, None),
  ) -> None:
    """Raises `ValueError` if the optimizer updates a part unlike the whole model.

    Args:
      params: the whole model.
      take: from a tree like it to the part.
      mask: sets to zero what has no gradient in the whole model.
      subnets: `Cut.subnet` for the whole model, and for the part.
    """

    def two_steps(params, state, gradients, subnet):
      history = []
      for g in gradients:
        updates, state = self.local_update(
          g, state, params, lambda _, g=g: g, 0, subnet
        )
        history.append(updates)
      return state, history

    @jax.jit
    def second_round(params, gradients):
      state = self.init_optimizer(params)
      state, _ = two_steps(params, state, gradients, subnets[0])
      renewed = self._after_round(state, params, jnp.int32(1))
      _, expected = two_steps(params, renewed, gradients, subnets[0])
      part = take(params)
      fresh = self._begin(counters_of(state), part, jnp.int32(1))
      _, updates = two_steps(part, fresh, [*map(take, gradients)], subnets[1])
      return updates, [*map(take, expected)]

    # One gradient is large enough to be clipped.
    gradients = [noise_like(params, 1e-2, 1), noise_like(params, 1e3, 2)]
    rule = (
      'for clients with a part of the model, the local optimizer must treat entries '
      'independently and reset its moments in each round, see transforms.reset_state'
    )
    with explained(rule):
      results = second_round(
        noise_like(params, 1.0, 0), [*map(mask, gradients)]
      )
    if not agree(*results):
      raise ValueError(rule)

  def _begin(self, counters: Counters, part: PyTree, round_: jax.Array) -> Any:
    """Returns the optimizer's state for a part, at the start of a round."""
    state = jax.tree.map_with_path(
      lambda path, x: counters.get(jax.tree_util.keystr(path), x),
      self.init_optimizer(part),
    )
    renewed = self._after_round(state, part, round_)
    return leaves.select(round_ > 0, renewed, state)


def counters_of(state: Any) -> Counters:
  """Returns the leaves of a state that are not floats."""
  return {
    jax.tree_util.keystr(path): x
    for path, x in jax.tree.leaves_with_path(state)
    if not leaves.is_communicated(x)
  }


def noise_like(tree: PyTree, scale: float, seed: int) -> PyTree:
  """Returns normal noise for floats, and zeros for other leaves."""
  rng = np.random.default_rng(seed)

  def noise(x):
    values = rng.standard_normal(x.shape, np.float32)
    return np.asarray(scale * leaves.is_communicated(x) * values, x.dtype)

  return jax.tree.map(noise, tree)


def agree(actual: PyTree, expected: PyTree, tolerance: float = 1e-4) -> bool:
  """Whether the floats of two trees are equal up to rounding, relative to their norm."""
  error = norm = 0.0
  for x, y in zip(*map(central.floats, (actual, expected)), strict=True):
    tolerance = max(tolerance, 4 * float(jnp.finfo(y.dtype).eps))
    y = np.asarray(y, np.float64)
    error += np.sum((np.asarray(x, np.float64) - y) ** 2)
    norm += np.sum(y**2)
  return bool(error <= tolerance**2 * norm)


@contextlib.contextmanager
def explained(rule: str) -> Iterator[None]:
  """Reports the error of a user's function on a part of the model in one line."""
  try:
    yield
  except Exception as error:  # Flax has its own classes for wrong shapes.
    reason = str(error).partition('\n')[0]
    raise ValueError(f'{rule}; got {type(error).__name__}: {reason}') from error
