"""Makes `optax.MultiSteps` around a wrapped optimizer communicate only when it steps.

`MultiSteps` has one accumulator for all workers, and runs its optimizer in every call. So when
its `init` calls a wrapped optimizer, that instance gets another `update`. Each worker then
accumulates in its own row, as in `transforms.accumulate`, and `acc_grads` stays zero.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import optax

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import accumulation


class _Update(NamedTuple):
  """Takes the place of `MultiSteps.update`."""

  inner: Any  # the `Optimizer` that accumulates
  schedule: Callable[..., Any]  # from the number of updates to k
  is_mean: bool

  def __call__(
    self, updates: PyTree, state: Any, params: PyTree = None, **extra: Any
  ) -> tuple[PyTree, optax.MultiStepsState]:
    k = self.schedule(state.gradient_step)
    if not self.is_mean:
      updates = optax.tree.scale(k, updates)
    updates, rows = self.inner.update(
      updates, state.inner_opt_state, params, **extra
    )
    return updates, state._replace(
      mini_step=(state.mini_step + 1) % k,
      gradient_step=state.gradient_step + (state.mini_step == k - 1),
      inner_opt_state=rows,
    )


def inner_of_caller(optimizer: Any) -> Any:
  """Returns the `Optimizer` that accumulates, if a `MultiSteps` directly around this one calls."""
  for outer in _callers(optax.MultiSteps.init):
    is_direct = getattr(outer.inner_opt.init, '__self__', None) is optimizer
    if not is_direct or type(outer).update is not optax.MultiSteps.update:
      continue
    never: Any = optax.MultiSteps(optax.identity(), 1)._should_skip_update_fn
    if getattr(outer._should_skip_update_fn, '__code__', 0) != never.__code__:
      raise ValueError(
        f'wrap_optimizer at {optimizer.line}: optax.MultiSteps must have no should_skip_update_fn: '
        'in place of MultiSteps, wrap transforms.skip_nonfinite(transforms.accumulate(method, k), '
        'axis_name=...)'
      )
    if not isinstance(outer.update, _Update):
      schedule = outer._every_k_schedule
      method = accumulation.accumulate(optimizer.method, schedule)
      inner = optimizer.with_method(method)
      outer.update = _Update(inner, schedule, outer._use_grad_mean)
    return outer.update.inner
  return None


def check_caller(line: str) -> None:
  """Raises `ValueError` if optax's own `MultiSteps.update` calls."""
  if any(_callers(optax.MultiSteps.update)):
    raise ValueError(
      f'wrap_optimizer at {line}: optax.MultiSteps must be directly around its result, and the '
      'step must call update on the object whose init has run: move other transforms into the '
      'method and drop gradient_transformation(), or wrap transforms.accumulate(method, k) instead'
    )


def _callers(method: Callable[..., Any]) -> Iterator[Any]:
  """Yields each object on which this method is running, from the innermost on."""
  frame = inspect.currentframe()
  while frame := frame and frame.f_back:
    if frame.f_code is method.__code__:
      yield frame.f_locals['self']
