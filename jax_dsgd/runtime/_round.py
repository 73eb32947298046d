"""A round of local steps as one program, in which communication overlaps with training."""

from __future__ import annotations

import functools
import itertools
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks, jaxprs
from jax_dsgd._internal.fragments import RoundStep, Timing
from jax_dsgd._internal.leaves import PyTree

Step = Callable[..., tuple[PyTree, PyTree]]


def one_round(
  step: Step,
  period: int | None = None,
  *,
  delay: int = 0,
  phases: Sequence[int] | None = None,
) -> Callable[[PyTree, PyTree], tuple[PyTree, PyTree]]:
  """Runs a round of `local_steps` as one program, which sends while the workers train.

      loop of steps | end of the round: sends | loop of steps | uses the result

  XLA moves no work across the border of a loop or a condition, so in a loop over
  steps all workers wait for each mean. Here the steps that communicate stand
  between the loops. On TPU, the second loop runs while the mean is sent. In the
  other steps there is nothing to decide, so that they cost as much as those of the
  inner optimizer alone.

  The schedule is that of the transform in `step`. Each fragment adds up to three
  copies of the step to the compiled program. `one_round(step)` computes what a
  loop over the steps computes, and waits for what is sent after the last one.

  To overlap that too, pass the transform's `delay`, and its `phases` if it has
  any. Calls are then shifted to begin at the first step at which nothing is in
  flight. The first round of a run is shorter by that shift: `delay` steps for
  `diloco`.

  The state must be new, or at the step at which a call begins, and `step` must
  update it once. Otherwise the updates are NaN: compiled code cannot raise.

  Wrappers such as `accumulate` and `skip_nonfinite` decide at run time whether
  `local_steps` takes a step. With them this is a plain loop, and warns.

  Args:
    step: the step of one worker, `(carry, x, **extra) -> (carry, y)`. It passes
      `extra` on to `tx.update`.
    period: the steps per round, to be checked; None for those of the transform.
    delay: the transform's delay, to shift the calls; 0 for no shift.
    phases: all phases of its leaves, to shift the calls. If one is missing, it
      does not shift.

  Returns:
    A function `(carry, xs) -> (carry, ys)` of one worker, as `jax.lax.scan` of
    `step`; the leaves of xs begin with an axis of `period` steps. Use it with
    `Workers.spmd`.

  Raises:
    ValueError: an argument outside the ranges of `local_steps`; `phases` so close
      to each other that something is always in flight; when called, another
      number of steps, period or delay than those of `local_steps`; no period, and
      no `local_steps` that receives `extra`.

  >>> from jax_dsgd import runtime, transforms
  >>> outer = optax.chain(transforms.mean_over('workers'), optax.sgd(1.0))
  >>> tx = transforms.local_steps(optax.sgd(0.5), outer, 4, delay=2, pull=0.9)
  >>> def step(carry, target, **extra):
  ...   x, state = carry
  ...   updates, state = tx.update(x - target, state, x, **extra)
  ...   return (x + updates, state), x
  >>> workers = runtime.emulate(2)
  >>> round_fn = workers.spmd(one_round(step, 4, delay=2))
  >>> x = jnp.zeros(2)
  >>> carry = (x, workers.init(tx, x))
  >>> targets = jnp.array([[0.0] * 4, [2.0] * 4])
  >>> for _ in range(20):
  ...   carry, _ = round_fn(carry, targets)
  >>> carry[0].mean().round(2).tolist()
  1.0
  """
  if period is not None:
    period = checks.integer('one_round: period', period)
    _first_step(period, delay, phases)  # Checks the other arguments now.

  def run(carry, xs):
    _require_steps(xs, period)
    timings, is_regular = _find_timings(step, carry, xs)
    steps = _checked_period(timings, period, delay)
    _require_steps(xs, steps)
    if timings and not is_regular:
      warnings.warn(
        'one_round: runs a plain loop without overlap, because a wrapper decides when local_steps '
        'takes a step; put accumulation and skipping into its inner optimizer',
        stacklevel=2,
      )
    if not (timings and is_regular):
      return jax.lax.scan(step, carry, xs, length=steps)

    first = _shift(timings, steps, delay, phases)
    outputs = []
    start = 0
    for span in _spans(timings, steps, first):
      carry, ys = jax.lax.scan(
        functools.partial(step, round_step=RoundStep(span[0], first)),
        carry,
        _slice(xs, start, len(span)),
        length=len(span),
        unroll=len(span) == 1,
      )
      outputs.append(ys)
      start += len(span)
    return carry, jax.tree.map(lambda *ys: jnp.concatenate(ys), *outputs)

  return run


def _find_timings(
  step: Step, carry: PyTree, xs: PyTree
) -> tuple[set[Timing], bool]:
  """Traces a step: returns its schedules, and whether their counters always advance."""
  probe = RoundStep(step=0, first=0)

  def next_counters(carry, xs):
    x = jax.tree.map(lambda x: x[0], xs)
    return _counters(step(carry, x, round_step=probe)[0])

  jaxpr = jax.make_jaxpr(next_counters)(carry, xs).jaxpr

  def inputs(with_outputs):
    results = jaxpr.outvars if with_outputs else []
    used = jaxprs.used_inputs(jaxprs.with_results(jaxpr, results))
    return {i for i, is_used in enumerate(used) if is_used}

  # They do if they depend only on themselves. Inputs of prints do not count.
  structure = jax.tree.structure(carry)
  counters = _counters(structure.unflatten(range(structure.num_leaves)))
  return probe.timings, inputs(True) - inputs(False) <= set(counters)


def has_rounds(node: Any) -> bool:
  """Whether a node is a `LocalStepsState`, which is of a higher layer."""
  return {'step', 'round', 'anchor'} <= set(getattr(node, '_fields', ()))


def _counters(carry: PyTree) -> list[Any]:
  """Returns the counters of each outermost `LocalStepsState`."""
  nodes = jax.tree.leaves(carry, is_leaf=has_rounds)
  return jax.tree.leaves([(x.step, x.round) for x in nodes if has_rounds(x)])


def _checked_period(
  timings: set[Timing], period: int | None, delay: int
) -> int:
  """Returns the period, on which the arguments and all transforms must agree."""
  for timing in timings:
    period = period or timing.period
    if period != timing.period or delay not in (0, timing.delay):
      raise ValueError(
        'one_round: [period, delay] must be those of local_steps, '
        f'{[timing.period, timing.delay]}, got {[period, delay]}'
      )
  if period is None:
    raise ValueError(
      'one_round: step must pass **extra on to a transform with local steps, got none that '
      'received it'
    )
  return period


def _shift(
  timings: set[Timing], period: int, delay: int, phases: Sequence[int] | None
) -> int:
  """Returns the step at which a call begins: 0 unless the caller named the schedule."""
  sends = {phase for timing in timings for phase in timing.phases}
  named = {phase % period for phase in ([-1] if phases is None else phases)}
  return _first_step(period, delay, phases) if sends <= named else 0


def _spans(timings: set[Timing], period: int, first: int) -> list[list[int]]:
  """Groups the steps of a call: events stand alone, and the steps between form loops."""
  events = {period - 1}
  for timing in timings:
    events |= timing.phases
    events |= {(phase + timing.delay) % period for phase in timing.phases}
  order = [(first + i) % period for i in range(period)]
  return [
    list(span)
    for _, span in itertools.groupby(order, lambda i: i in events and i + 1)
  ]


def _slice(xs: PyTree, start: int, length: int) -> PyTree:
  return jax.tree.map(lambda x: x[start : start + length], xs)


def _first_step(period: int, delay: int, phases: Sequence[int] | None) -> int:
  """Returns the first step of the round at which nothing is in flight."""
  delay = checks.integer('one_round: delay', delay, at_least=0, at_most=period)
  if phases is None:
    phases = [period - 1]
  for phase in phases:
    checks.integer(
      'one_round: every phase', phase, at_least=-1, at_most=period - 1
    )
  if delay == period:
    return 0
  for step in range(period):
    if all((step - 1 - phase) % period >= delay for phase in phases):
      return step
  raise ValueError(
    f'one_round: delay must leave a step at which nothing is in flight, got delay={delay} with '
    f'phases {sorted(phases)} of {period} steps'
  )


def _require_steps(xs: PyTree, period: int | None) -> None:
  for path, x in jax.tree_util.tree_leaves_with_path(xs):
    if jnp.ndim(x) == 0 or period not in (None, len(x)):
      name = jax.tree_util.keystr(path)
      raise ValueError(
        f'one_round: leaf {name!r} of xs must begin with an axis of {period or "period"} steps, '
        f'got shape {jnp.shape(x)}'
      )
