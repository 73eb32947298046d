"""Ranks dense training and the six methods by their predicted time to the dense loss."""

from __future__ import annotations

import dataclasses
import math
import numbers
import textwrap

import jax
import optax

from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.introspection import TracedOptimizer
from jax_dsgd.planning._methods import candidates
from jax_dsgd.planning._methods.steps import cost_of, measured
from jax_dsgd.transforms._methods import quantized

# The share of a step's computation that a dense all-reduce may overlap
_BACKWARD = 2 / 3
_TIE = 1.03  # No cost is measured more precisely.
_UNITS = {'days': 86_400, 'hours': 3600, 'minutes': 60}


@dataclasses.dataclass(frozen=True)
class PlannedMethod:
  """The prediction for one candidate of `plan_method`.

  Attributes:
    name: such as 'local_steps, period 4'.
    seconds: until it reaches the dense loss, without compilation.
    low: the same at the 10th percentile of the measured costs; for dense training, if its
      all-reduce overlaps the whole backward pass.
    high: the same at the 90th percentile; for dense training, without overlap.
    steps: how many it needs. Stretch your learning rate schedule to this length.
    link_bytes: per worker and step.
    round_trips: per step.
    memory: the bytes per worker that it adds to the peak of dense training, on GPUs.
  """

  name: str
  seconds: float
  low: float
  high: float
  steps: int
  link_bytes: float
  round_trips: float
  memory: float
  _candidate: candidates.Candidate = dataclasses.field(repr=False)

  def build(
    self, optimizer: optax.GradientTransformation, *, axis_name: str
  ) -> optax.GradientTransformationExtraArgs:
    """Returns this method around your optimizer."""
    checks.transform('plan_method: optimizer', optimizer)
    return self._candidate.build(optimizer, axis_name=axis_name)


@dataclasses.dataclass(frozen=True, repr=False)
class MethodPlan:
  """The result of `plan_method`. It prints as a table.

  Attributes:
    methods: the candidates that fit, fastest first.
    limit: the seconds of dense training without any communication.
    note: on what the predictions rest.
  """

  methods: tuple[PlannedMethod, ...]
  limit: float
  note: str

  @property
  def best(self) -> PlannedMethod:
    """Of the candidates within 3 % of the fastest, the one nearest to dense training."""
    longest = _TIE * self.methods[0].seconds
    tied = {x.name: x for x in self.methods if x.seconds <= longest}
    return next((tied[x] for x in candidates.ALL if x in tied), self.methods[0])

  @property
  def seconds(self) -> float:
    """Its predicted time to the dense loss."""
    return self.best.seconds

  def build(
    self, optimizer: optax.GradientTransformation, *, axis_name: str
  ) -> optax.GradientTransformationExtraArgs:
    """Returns the best candidate around your optimizer."""
    return self.best.build(optimizer, axis_name=axis_name)

  def __repr__(self) -> str:
    fitting = (x for x in _UNITS.items() if self.seconds >= 2 * x[1])
    unit, scale = next(fitting, ('seconds', 1))
    line = '{:26}{:>9}{:>18}{:>11}{:>12}'.format
    lines = [line('Predicted time', unit, 'range', 'steps', 'memory (GB)')]
    for x in self.methods:
      time, low, high = (_digits(y / scale) for y in (x.seconds, x.low, x.high))
      rest = f'{low} to {high}', f'{x.steps:,}', _digits(x.memory / 1e9)
      lines.append(line(x.name, time, *rest))
    limit = _digits(self.limit / scale)
    lines.append(line('without communication', limit, '', '', '').rstrip())
    if self.best is not self.methods[0]:
      lines += [
        '',
        f'The choice is {self.best.name}, which is within 3 % of the fastest.',
      ]
    return '\n'.join([*lines, '', textwrap.fill(self.note, 76)])


def plan_method(
  params: PyTree | float,
  workers: int,
  *,
  step_seconds: float,
  steps: int,
  bandwidth: float,
  round_trip: float = 0.0,
  memory: float | None = None,
  non_iid: bool = False,
  overlap: float = _BACKWARD,
  optimizer: optax.GradientTransformation | None = None,
  step_round_trips: float = 1,
) -> MethodPlan:
  """Predicts which method reaches the loss of dense training soonest on a network.

      wait = link bytes / bandwidth + round trips * round_trip
      time = cost * steps * (step_seconds + wait)

  Dense training waits up to `overlap * step_seconds` less.
  The candidates are dense training in bfloat16, the six methods, `error_feedback` in four bits, and
  `local_steps` with periods from 2 to 64. They are ranked by speed alone. A candidate's cost is the
  number of steps that it needs, relative to dense training, and was measured on small models. The
  prediction assumes as many round trips as Gloo's collectives take, and ignores the time spent on
  compression. Nothing is compiled.

  Args:
    params: the trained parameters, their shapes, or their number. Leave out frozen ones.
    workers: the number of workers. Each may have several devices.
    step_seconds: how long a worker computes one step, without communication between workers.
    steps: the number of steps that dense training takes.
    bandwidth: the bytes per second of one worker's link; 10 Gbit/s are 1.25e9.
    round_trip: the seconds of a round trip between two workers, as `ping` reports it.
    memory: the bytes per worker that a method may add to the peak of dense training; None for no
      limit.
    non_iid: whether the workers' data differ. `sign_momentum` has no correction for such data,
      and is then left out.
    overlap: the share of `step_seconds` during which a dense all-reduce can already run, by default
      the backward pass. Divide it by the number of micro-batches that you accumulate.
    optimizer: yours, which decides the bits of `quantized_all_reduce` and the memory of
      `local_steps`; None for Adam.
    step_round_trips: those for which every step waits besides the method's, also within a round:
      one for a returned loss, and one more for a count of tokens. `audit` shows their chain.
      With `local_statistics=True`, local steps have none.

  Returns:
    A plan with the ranked candidates. Its `build` applies the best one to your optimizer.

  >>> run = {'step_seconds': 0.6, 'steps': 20_000}
  >>> plan_method(1e9, 4, **run, bandwidth=4e11).best.name
  'dense, bfloat16'
  >>> plan = plan_method(1e9, 8, **run, bandwidth=1.25e8)
  >>> plan.best.name
  'local_steps...'
  >>> tx = plan.build(optax.adamw(1e-3), axis_name='workers')
  """
  shapes = _shapes(params)
  size = float(sum(map(math.prod, shapes)))
  workers = checks.integer('plan_method: workers', workers)
  steps = checks.integer('plan_method: steps', steps)
  checks.number('plan_method: step_seconds', step_seconds, above=0)
  checks.number('plan_method: bandwidth', bandwidth, above=0)
  checks.number('plan_method: round_trip', round_trip, at_least=0)
  checks.number('plan_method: step_round_trips', step_round_trips, at_least=0)
  checks.instance('plan_method: non_iid', non_iid, bool, 'True or False')
  checks.number('plan_method: overlap', overlap, at_least=0, at_most=1)
  if memory is not None:
    checks.number('plan_method: memory', memory, at_least=0)
  bits, is_muon = (
    (4, False) if optimizer is None else _analyzed(optimizer, params)
  )

  def predict(name, candidate):
    is_skewed = non_iid and candidate.sends_steps
    candidate = candidate._replace(
      non_iid=is_skewed, bits=bits, is_muon=is_muon
    )
    cost = cost_of(name, candidate, size, workers, steps)
    rounds = math.ceil(cost.typical * steps / candidate.period)
    own_steps = rounds * candidate.period
    nbytes, round_trips = candidate.traffic(shapes, workers, own_steps)
    round_trips += step_round_trips * (workers > 1)
    waits = nbytes / bandwidth + round_trips * round_trip
    window = step_seconds if candidate.method == 'dense' else 0
    hidden, most = (min(waits, x * window) for x in (overlap, _BACKWARD))
    return PlannedMethod(
      name=name,
      seconds=own_steps * (step_seconds + waits - hidden),
      low=cost.low * steps * (step_seconds + waits - max(hidden, most)),
      high=max(cost.high * steps, own_steps) * (step_seconds + waits),
      steps=own_steps,
      link_bytes=nbytes,
      round_trips=round_trips,
      memory=4 * size * candidate.copies,
      _candidate=candidate,
    )

  methods = [
    predict(name, x)
    for name, x in candidates.ALL.items()
    if x.period <= steps and not (non_iid and name == 'sign_momentum')
  ]
  fitting = [x for x in methods if memory is None or x.memory <= memory]
  return MethodPlan(
    methods=tuple(sorted(fitting, key=lambda x: x.seconds)),
    limit=steps * step_seconds,
    note=_note(non_iid),
  )


def _shapes(params: PyTree | float) -> list[tuple[float, ...]]:
  """Returns the shape of each communicated leaf. A number stands for a nearly square matrix."""
  if isinstance(params, numbers.Real):
    size = checks.number('plan_method: params', params, at_least=1)
    rows = 2 ** round(math.log2(size) / 2)
    return [(rows, size / rows)]
  floats = leaves.communicated(params)
  if not (shapes := [x.shape for x in jax.tree.leaves(floats)]):
    raise ValueError(
      'plan_method: params must be a number, or a tree with arrays of floats, got '
      f'{checks.brief(params)}'
    )
  return shapes


def _analyzed(
  optimizer: optax.GradientTransformation, params: PyTree | float
) -> tuple[float, bool]:
  """Returns the bits per entry of `quantized_all_reduce`, and whether the optimizer is Muon."""
  checks.transform('plan_method: optimizer', optimizer)
  if isinstance(params, numbers.Real):  # It stands for a hidden matrix.
    params = {'kernel': jax.ShapeDtypeStruct((64, 64), 'float32')}
  found = []

  def trace(x):
    traced = TracedOptimizer(optimizer, x, optimizer.init(x), x, {})
    found.append(quantized.bits_by_leaf(traced.traits, traced.gradient_units()))
    found.append(any(x.is_any_muon for x in jax.tree.leaves(traced.traits)))

  floats = leaves.communicated(params)
  jax.eval_shape(trace, floats)
  bits = jax.tree.map(lambda x, n: x.size * (n or 0), floats, found[0])
  return sum(jax.tree.leaves(bits)) / sum(
    map(math.prod, _shapes(floats))
  ), found[1]


def _note(non_iid: bool) -> str:
  table = measured()
  note = (
    f'The costs in steps were measured on models of at most {table["parameters"]:,} parameters, '
    f'in runs of at most {table["steps"]:,} steps with tuned and untuned learning rates, '
    'mostly with 8 workers, and on IID data.'
  )
  if non_iid:
    note += (
      ' Non-IID data may cost more than the range, so compression, gossip and local_steps are '
      'ranked by its upper end.'
    )
  return note


def _digits(x: float) -> str:
  return f'{x:,.0f}' if x >= 100 else f'{x:.3g}'
