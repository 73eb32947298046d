"""Schedules of the period of `local_steps`: from the round to its number of local steps."""

from __future__ import annotations

import fractions
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import checks

_NEVER = 2**31 - 1  # the length of a round that does not end


def growing_period(growth: float) -> Callable[[jax.Array], jax.Array]:
  """Makes rounds longer and longer, by `growth` steps per round.

  The i-th synchronization comes after `ceil(a i (i + 1) / 2)` steps in total, i
  >= 1. So T steps contain about `sqrt(2 T / a)` synchronizations, and R
  synchronizations need `a = 2 T / R^2`. If a is so small that two of them fall
  on the same step, the second one comes one step later.

  Args:
    growth: a, in (1/128, 2^31); it is rounded to a fraction with a denominator
      of at most 64.

  Returns:
    A schedule from the round (from 0) to its number of steps, in exact integers
    up to 2^31 steps.

  Raises:
    ValueError: a growth outside its range.

  >>> [int(growing_period(1.5)(i)) for i in range(4)]  # synchronized after 2, 5, 9, 15 steps
  [2, 3, 4, 6]

  Reference: Spiridonoff, Olshevsky, Paschalidis, "Communication-efficient SGD:
    From Local SGD to One-Shot Averaging", arXiv 2106.04759.
  """
  growth = checks.number(
    'growing_period: growth', growth, above=1 / 128, below=2**31
  )

  # Split a = whole + rest / q. The whole part adds whole * (i + 1) steps to
  # round i.
  ratio = fractions.Fraction(growth).limit_denominator(64)
  whole, rest = divmod(ratio.numerator, ratio.denominator)

  # The rest adds the differences of ceil(rest i (i + 1) / (2 q)). The square
  # would overflow int32, but the remainders repeat every 2 q rounds, and the
  # differences grow by 2 rest from one such cycle to the next.
  cycle = 2 * ratio.denominator
  i = np.arange(cycle + 1)
  first_cycle = np.diff(-(-rest * i * (i + 1) // cycle))

  def period(round_: jax.Array) -> jax.Array:
    cycles = jnp.asarray(round_, jnp.int32) // cycle
    extra = jnp.asarray(first_cycle, jnp.int32)[round_ % cycle] + cycles * (
      rest * 2
    )
    return whole * (round_ + 1) + extra

  return period


def listed_period(times: Sequence[int]) -> Callable[[jax.Array], jax.Array]:
  """Synchronizes after the listed numbers of steps, and never after the last.

  With a single number this is one-shot averaging.

  Args:
    times: numbers of steps since the start, in ascending order.

  Returns:
    A schedule from the round (from 0) to its number of steps.

  Raises:
    ValueError: times that are not ascending integers >= 1.

  >>> [int(listed_period([3, 4, 10])(i)) for i in range(3)]
  [3, 1, 6]
  """
  table = np.asarray(times)
  is_list = table.ndim == 1 and table.size > 0 and table.dtype.kind in 'iu'
  steps = np.diff(table.astype(np.int64), prepend=0) if is_list else np.zeros(1)
  if (steps < 1).any():
    raise ValueError(
      f'listed_period: times must be ascending integers >= 1, got {times!r}'
    )
  lengths = np.append(steps, _NEVER)

  def period(round_: jax.Array) -> jax.Array:
    return jnp.asarray(lengths, jnp.int32)[
      jnp.minimum(round_, lengths.size - 1)
    ]

  return period


def post_local_period(
  start: int, period: int
) -> Callable[[jax.Array], jax.Array]:
  """Post-local SGD: synchronizes after every step at first, and then once per `period` steps.

  Args:
    start: the number of steps of synchronous training at the start.
    period: steps per round after that.

  Returns:
    A schedule from the round (from 0) to its number of steps.

  Raises:
    ValueError: a start that is not an integer >= 0, or a period that is not an
      integer >= 1.

  >>> [int(post_local_period(2, 8)(i)) for i in range(4)]
  [1, 1, 8, 8]

  Reference: Lin, Stich, Patel, Jaggi, "Don't Use Large Mini-Batches, Use Local
    SGD", arXiv 1808.07217.
  """
  start = checks.integer('post_local_period: start', start, at_least=0)
  period = checks.integer('post_local_period: period', period)
  return lambda round_: jnp.where(round_ < start, 1, period)
