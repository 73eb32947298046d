"""What happens to state other than parameters when workers are synchronized.

The moments of an inner optimizer, batch statistics and moving averages have no
gradient, so the outer transform must not change them: its momentum could make a
variance negative. By default each worker keeps its own. Otherwise choose one of
these functions as `on_sync` of `local_steps`, or call it on any such tree:

    average_state   floats become their mean over workers; integers (counters) are kept
    reset_state     floats become what `init` returns at the new parameters; integers are kept, so
                    that schedules continue
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import checks, jaxprs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.branches import run_if

OnSync = Callable[[Any, PyTree], Any]


@dataclasses.dataclass(frozen=True)
class StateAverage:
  """What `average_state` returns. `local_steps` counts its bytes and its rounds."""

  axis_name: str
  periods: tuple[tuple[str, int], ...] = ()

  def __call__(self, state: Any, params: PyTree) -> Any:
    if self.periods:
      raise ValueError(
        'average_state: with periods, it must itself be the on_sync of local_steps, which counts '
        'the rounds'
      )
    return collectives.mean(state, self.axis_name)

  def period_of_leaves(self, state: Any) -> PyTree:
    """Returns the period of each float leaf: that of the outermost field with one, or 1."""
    periods = dict(self.periods)
    unused = set(periods)

    def period_of(path, _):
      for name in leaves.path_text(path).split('/'):
        if name in periods:
          unused.discard(name)
          return periods[name]
      return 1

    found = jax.tree.map_with_path(period_of, leaves.communicated(state))
    if unused:
      raise ValueError(
        f'average_state: periods must name fields of the inner state that hold floats, got '
        f'{min(unused)!r}'
      )
    return found


def average_state(
  axis_name: str, *, periods: Mapping[str, int] | None = None
) -> OnSync:
  """Averages float leaves over workers, and keeps integers, keys and counters of bytes.

  Args:
    axis_name: the workers' axis.
    periods: by the name of a field, the number of rounds from one of its averages to the next.
      Other fields are averaged in every round. Around Adam, `{'mu': 3, 'nu': 6}` is DES-LOC.

  Returns:
    `(state, params) -> state`. Sends each float leaf once per period. As the `on_sync` of
    `local_steps`, it adds these bytes to the counter of the outer transform, or else of the
    inner one. For batch statistics: `average_state('workers')(batch_stats, None)`, which counts
    nothing.

  >>> average = jax.vmap(average_state('workers'), in_axes=(0, None), axis_name='workers')
  >>> average({'moment': jnp.array([1.0, 3.0]), 'count': jnp.array([5, 6])}, None)
  {'count': Array([5, 6], dtype=int32), 'moment': Array([2., 2.], dtype=float32)}

  Reference: Iacob et al., "DES-LOC: Desynced Low Communication Adaptive Optimizers for Training
    Foundation Models", arXiv 2505.22549.
  """
  checked = tuple(
    (name, checks.integer(f'average_state: the period of {name!r}', period))
    for name, period in (periods or {}).items()
  )
  return StateAverage(axis_name, checked)


def reset_state(inner: optax.GradientTransformation) -> OnSync:
  """Resets float leaves to what `inner.init` returns, and keeps integers, so schedules continue.

  Adam's count of steps is also kept. So its first steps in a round are larger
  than those of a new Adam, by a factor of up to `(1 - b1) / sqrt(1 - b2)`.

  Args:
    inner: the transform that the state belongs to.

  Returns:
    `(state, params) -> state`. Sends nothing.

  >>> momentum = optax.trace(0.9)
  >>> reset_state(momentum)(optax.TraceState(trace=jnp.array([3.0])), jnp.zeros(1)).trace.tolist()
  [0.0]
  """

  def reset(state: Any, params: PyTree) -> Any:
    return jax.tree.map(
      lambda new, old: new if jnp.issubdtype(old.dtype, jnp.inexact) else old,
      inner.init(params),
      state,
    )

  return reset


def after_round(
  on_sync: OnSync,
  inner: Any,
  outer: Any,
  params: PyTree,
  *,
  round_ends: jax.Array | bool,
  round_: jax.Array,
) -> tuple[Any, Any]:
  """Returns the inner and the outer state after `on_sync`, if the round ends."""
  if isinstance(on_sync, StateAverage):
    periods = on_sync.period_of_leaves(inner)
    # The counter passes through all averages, which fixes the order of their collectives.
    meters = [x for x in leaves.meters((outer, inner)) if x.ndim == 1]
    if not meters and jax.tree.leaves(periods):
      raise ValueError(
        'local_steps: the ledger would omit the bytes of average_state, since neither inner nor '
        'outer has a counter; average with transforms.mean_over in outer'
      )
    first = meters[0] if meters else ledger.new_meter()
    meter = collectives.vary_like_any(first, params)
    for period in sorted(set(jax.tree.leaves(periods))):
      due = jax.tree.map(
        lambda n, x, period=period: x if n == period else None,
        periods,
        leaves.communicated(inner),
      )
      is_due = round_ends
      if period > 1 and round_ends is not False:
        is_due &= (round_ + 1) % period == 0
      average = functools.partial(_counted_mean, on_sync.axis_name)
      due, meter = run_if(is_due, average, (due, meter))
      inner = leaves.merge(due, inner)
    return jax.tree.map(lambda x: meter if x is first else x, (inner, outer))

  if not leaves.meters(inner) and _communicates(on_sync, inner, params):
    raise ValueError(
      'local_steps: on_sync communicates, but no counter has its bytes, which the ledger would '
      'omit; pass average_state(axis_name, periods=...) itself, or count in a field bytes_sent of '
      'the inner state'
    )
  return run_if(round_ends, lambda x: on_sync(x, params), inner), outer


def _counted_mean(axis_name: str, carry: tuple[PyTree, jax.Array]) -> Any:
  tree, meter = carry
  meter = exchange.count_all_reduce(meter, tree, axis_name)
  return collectives.mean(tree, axis_name), meter


def _communicates(function: Callable[..., Any], *args: Any) -> bool:
  jaxpr = jax.make_jaxpr(function)(*args).jaxpr
  axes = jaxprs.axis_names(jaxpr)
  return any(collectives.communicates(jaxpr, name) for name in axes)
