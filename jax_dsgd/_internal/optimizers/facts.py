"""An abstract interpretation of an optimizer's step, which finds what each value is made of.

The length of a step follows from dimensional analysis. The gradient has degree 1, its
square degree 2, and Adam's step degree 0. A clipping is taken to be inactive, and
an epsilon to be negligible.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend import core

from jax_dsgd._internal import dataflow, jaxprs

# The sources of a value, as bits: what it depends on in any way.
PER_WORKER = 1  # gradients or extra arguments, which differ between workers
PARAMS = 2
STATE = 4
OPAQUE = 8  # a function of the gradient that has no degree, such as tanh
FACTOR = (
  1 << 25
)  # such a function that is a scalar, until a normalization cancels it
SIZE_TEST = 1 << 19  # a bound or test of the gradient's size, as in clipping
HISTORY = 1 << 23  # gradients before this step's micro-batches
RESCALED = 1 << 24  # gradients that have shrunk unevenly, as under a mask
_LEFT, _RIGHT = 1 << 20, 1 << 21  # singular vectors

# The terms of a value, as bits: what it holds entry by entry. Norms and divisors have none.
GRADIENT = 16
MOMENTUM = 32  # earlier gradients
MATRIX = 64  # a product of the step with itself, as in Muon
COUPLED = 128  # a penalty that has entered a momentum or a nonlinear function
SETS_PARAMS = 256  # new parameters that are no sum of a step and a decay, as after a projection
WEIGHTS = 512  # the parameters, without a factor
SCALED = 1024  # the parameters times a scalar
UNEVEN = 2048  # a penalty that is not just such a multiple
ADAPTIVE = 4096  # a penalty whose factor follows the size of the gradients
BOUNDED = 1 << 13  # a penalty that was clipped together with its step
DIFFERENCE = 1 << 14  # The update is new minus old parameters.
MODEL = 1 << 15  # the parameters, which nothing has scaled or canceled yet
STORED_MATRIX = 1 << 16  # an earlier `MATRIX`, such as a preconditioner
DIVIDED = 1 << 17  # a step divided by a second moment, as in Adam
ACCUMULATED = 1 << 18  # the gradients of several micro-batches
LATE_PENALTY = 1 << 22  # a penalty that is added after the normalization
AVERAGED = 1 << 26  # a late penalty that has passed through a moving average
STORED = 1 << 27  # such an average, before this step's penalty joins it
STEP = GRADIENT | MOMENTUM
_OF_PENALTY = WEIGHTS | SCALED | UNEVEN

# The largest epsilon. A larger lower bound of a norm is a clipping threshold.
_LARGEST_EPSILON = 1e-4
_SUMS = {'add', 'add_any', 'sub'}
_MOVES = {
  *'broadcast_in_dim convert_element_type copy expand_dims pvary reshape'.split(),
  *'real reshard sharding_constraint slice split squeeze transpose unstack'.split(),
}
_LINEAR = {
  *_SUMS,
  *_MOVES,
  *'all_gather all_to_all clamp concatenate conj dynamic_slice gather max min'.split(),
  *'cumsum dynamic_update_slice neg pad psum psum_invariant reduce_precision'.split(),
  *'rev scatter scatter-add scatter_add stack'.split(),
}
_NORMS = {'abs', 'reduce_max', 'reduce_min', 'reduce_sum'}
_RANKINGS = {'approx_top_k', 'argmax', 'argmin', 'sort', 'top_k'}
_POWERS = {'square': 2, 'sqrt': 0.5, 'rsqrt': -0.5, 'cbrt': 1 / 3}
_THRESHOLDS = {'lt', 'le', 'gt', 'ge'}
_GUARDS = {'eq', 'ne', 'is_finite'}
_LIMITS = {*_THRESHOLDS, 'clamp', 'is_finite', 'max', 'min'}
_PRODUCTS = {'mul', 'dot_general'}
# The position of the result that has a degree; the others are orthonormal.
_DECOMPOSITIONS = {'svd': 0, 'eigh': 1, 'qr': 1}


class Fact(NamedTuple):
  """What is known of a value.

  Attributes:
    value: the number in all its entries, if it is a constant.
    sources: what the value depends on, as bits.
    degree: d, if c times the gradients give c^d times the value; None without gradients.
    terms: what the value holds entry by entry, as bits.
    decay: the sources of the penalty that was added to it; 0 if none. Also `UNEVEN`, `ADAPTIVE`,
      `BOUNDED`, `AVERAGED`, `STORED`, and `SCALED` if it is more than the parameters themselves.
    leaves: as bits, the leaves whose gradient it holds.
    rates: the shape of the constant factors of its step, such as a rate per layer.
    factors: the numbers and variables from which it is computed; of a step, its scalar factors.
  """

  value: float | None = None
  sources: int = 0
  degree: float | None = None
  terms: int = 0
  decay: int = 0
  leaves: int = 0
  rates: tuple[int, ...] = ()
  factors: frozenset[Any] = frozenset()


OF_GRADIENT = Fact(sources=PER_WORKER, degree=1, terms=GRADIENT)
OF_WEIGHTS = Fact(sources=PARAMS, terms=WEIGHTS)


class Facts(dataflow.Analysis[Fact]):
  """Finds the facts of a program's values."""

  def constant(self, atom: Any) -> Fact:
    """Returns a fact that has the value of a real scalar."""
    is_scalar = isinstance(atom, core.Literal) and np.ndim(atom.val) == 0
    is_real = is_scalar and np.isrealobj(atom.val)
    value = float(atom.val) if is_real else None
    name = repr(value) if is_real else id(atom)
    return Fact(value=value, factors=frozenset({name} - {'0.0'}))

  def join(self, facts: Sequence[Fact]) -> Fact:
    """Returns the fact of a sum of values with these facts."""
    return _join(facts)

  def choice(self, eqn: Any, condition: Fact, cases: Sequence[Fact]) -> Fact:
    """Returns the fact of a branch or a loop. The test of a loop is no clipping."""
    if eqn.primitive.name == 'while':
      condition = Fact(sources=condition.sources)
    return _choice(condition, cases)

  def equation(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    """Returns the facts of an equation. A penalty that enters a loop becomes coupled."""
    name = eqn.primitive.name
    results = super().equation(eqn, operands)
    is_other_call = jaxprs.is_call(eqn) and not jaxprs.can_inline(eqn)
    if is_other_call or name in ('scan', 'while'):
      return list(map(with_coupled_penalty, results))
    return results

  def primitive(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    """Returns the facts of an operation's results."""
    name, count = eqn.primitive.name, len(eqn.outvars)
    if name in ('device_put', 'optimization_barrier'):
      return operands
    if name in _DECOMPOSITIONS:
      fact = with_coupled_penalty(_join(operands))
      unit = fact._replace(degree=fact.degree and 0, terms=0)
      if name == 'svd' and count == 3 and not fact.terms & MATRIX:
        return [
          fact,
          *(unit._replace(sources=unit.sources | x) for x in (_LEFT, _RIGHT)),
        ]
      return [
        fact if i == _DECOMPOSITIONS[name] else unit for i in range(count)
      ]
    if name in _RANKINGS and any(x.degree is not None for x in operands):
      return _ranked(eqn, operands)
    fact = _primitive_fact(eqn, operands)
    if all(getattr(v.aval, 'size', 1) == 1 for v in eqn.outvars):
      fact = fact._replace(sources=fact.sources & ~RESCALED)
    elif fact.value is None and not _is_even(eqn, operands):
      fact = fact._replace(sources=fact.sources | RESCALED)
    return [fact._replace(factors=_factors(eqn, operands, fact))] * count


def analyze(jaxpr: Any, inputs: Sequence[Fact]) -> Facts:
  """Returns the facts of all values of a program, given those of its arguments."""
  known = Facts()
  known.run(jaxpr, inputs)
  return known


def with_coupled_penalty(fact: Fact) -> Fact:
  """Returns a fact whose penalty can no longer be told from its step."""
  terms = fact.terms & ~_OF_PENALTY | (COUPLED if fact.decay else 0)
  terms |= SETS_PARAMS if terms & DIFFERENCE else 0
  return fact._replace(terms=terms, decay=0)


def penalty_operand(eqn: Any, operands: Sequence[Fact]) -> int | None:
  """Returns which operand of a sum is a function of the parameters that joins a step."""
  if eqn.primitive.name not in _SUMS:
    return None
  for i, (x, other) in enumerate((operands, operands[::-1])):
    is_penalty = x.sources & PARAMS and not x.terms & STEP
    is_step = other.terms & STEP or (x.terms and other.degree is not None)
    if is_penalty and is_step and (x.terms or not x.degree):
      return i
  return None


def stored_operand(eqn: Any, operands: Sequence[Fact]) -> int | None:
  """Returns which operand of a sum is a moving average that this step's penalty joins."""
  if eqn.primitive.name != 'add' or not all(x.decay for x in operands):
    return None
  stored = [i for i, x in enumerate(operands) if x.decay & STORED]
  return stored[0] if len(stored) == 1 else None


def has_threshold(eqn: Any, operands: Sequence[Fact]) -> bool:
  """Whether an equation compares a value with a bound that is more than an epsilon."""
  name = eqn.primitive.name
  values = [x.value for x in operands if x.value is not None]
  is_small = name != 'min' and any(x <= _LARGEST_EPSILON for x in values)
  return name in (*_THRESHOLDS, 'max', 'min') and not is_small


def _primitive_fact(eqn: Any, operands: list[Fact]) -> Fact:
  name = eqn.primitive.name
  if (value := _constant(name, [x.value for x in operands])) is not None:
    return Fact(value=value)
  if name == 'select_n':
    condition, *cases = operands
    is_guard = condition.sources & PER_WORKER and condition.degree is None
    if eqn.invars[0].aval.size > 1 and not is_guard:
      condition = condition._replace(sources=condition.sources | UNEVEN)
    return _choice(condition, cases)

  fact = _join(operands or [Fact()])._replace(value=None)
  # A comparison with 0 tests only the sign.
  is_size = fact.degree is not None and all(x.value != 0 for x in operands)
  if name in _LIMITS and is_size:
    fact = fact._replace(sources=fact.sources | SIZE_TEST)
  degree = _degree(eqn, operands)
  if degree == 'unknown':
    is_factor = eqn.outvars[0].aval.size == 1 and not fact.terms & STEP
    sources = fact.sources | (FACTOR if is_factor else OPAQUE)
    fact, degree = fact._replace(sources=sources), 0
  if (i := penalty_operand(eqn, operands)) is not None:
    return _with_penalty(operands[1 - i], operands[i])
  fact = fact._replace(degree=degree)
  if fact.sources & FACTOR and name in ('mul', 'div', 'sign'):
    fact = _cancel_factor(operands, fact)
  if stored_operand(eqn, operands) is not None:
    fact = fact._replace(decay=fact.decay & ~STORED)

  if name in _LINEAR or (name == 'integer_pow' and eqn.params['y'] == 1):
    if name in ('max', 'min', 'clamp') and fact.decay:
      own = 0 if name == 'clamp' else PER_WORKER
      fact = fact._replace(decay=fact.decay | own | BOUNDED)
    keeps_shape = eqn.outvars[0].aval.shape == eqn.invars[0].aval.shape
    return fact if keeps_shape or name in _SUMS else fact._replace(rates=())
  if _is_magnitude(eqn):
    return Fact(sources=fact.sources, degree=degree)
  if name in ('mul', 'div'):
    return _product(eqn, operands, fact)
  fact = with_coupled_penalty(fact)
  if name == 'dot_general' and all(x.terms & STEP for x in operands):
    fact = fact._replace(terms=fact.terms | MATRIX)
  sides = {x.sources & (_LEFT | _RIGHT) for x in operands if not x.terms}
  if name == 'dot_general' and sides == {_LEFT, _RIGHT} and degree == 0:
    fact = fact._replace(
      terms=MATRIX | (MOMENTUM if fact.sources & STATE else GRADIENT)
    )
  return fact


def _ranked(eqn: Any, operands: list[Fact]) -> list[Fact]:
  """Returns the facts of sorted entries, which keep their degree, and of indices, without one."""
  sources = _join(operands).sources | RESCALED
  # This bit decides the tree of a stored state, in which `argmax` has never counted.
  sources |= 0 if eqn.primitive.name == 'argmax' else SIZE_TEST
  return [
    Fact(sources=sources)
    if v.aval.dtype.kind == 'i'
    else with_coupled_penalty(operands[i])._replace(sources=sources, rates=())
    for i, v in enumerate(eqn.outvars)
  ]


def _cancel_factor(operands: list[Fact], fact: Fact) -> Fact:
  """Returns the fact of a product. A normalization cancels an unknown factor of all operands."""
  moving = [x for x in operands if x.degree is not None]
  if not all(x.sources & FACTOR for x in moving):
    return fact
  if fact.degree == 0 and all(x.degree for x in moving):
    return fact._replace(sources=fact.sources & ~FACTOR)
  # A second factor of a step would be missing from its divisor.
  is_second = len(moving) == 2 and not all(x.degree for x in moving)
  if is_second and fact.terms & STEP:
    return fact._replace(sources=fact.sources | OPAQUE)
  return fact


def _is_even(eqn: Any, operands: list[Fact]) -> bool:
  """Whether an operation is known to shrink no entry of a gradient far below the others."""
  name = eqn.primitive.name
  others = [
    x
    for x, v in zip(operands, eqn.invars, strict=True)
    if v.aval.size > 1 and not x.terms & STEP
  ]
  if name in ('and', 'or'):  # A guard that includes a mask
    return all(x.sources & PER_WORKER for x in others)
  if not any(x.terms & STEP for x in operands):
    return True
  if name in ('mul', 'div'):
    return not others
  if name == 'select_n':
    is_guard = operands[0].sources & PER_WORKER and operands[0].degree is None
    return eqn.invars[0].aval.size == 1 or bool(is_guard)
  if name in ('max', 'min', 'clamp'):
    return all(x.value != 0 for x in operands) and all(x.value for x in others)
  if name == 'concatenate':
    return not others and len({x.factors for x in operands}) == 1
  return name in (*_SUMS, *_MOVES, 'conj', 'integer_pow') or _is_magnitude(eqn)


def _factors(eqn: Any, operands: list[Fact], result: Fact) -> frozenset[Any]:
  """Returns what tells learning rates apart. Clipping, masks and weight decay do not count."""
  if result.terms & STEP:
    is_product = eqn.primitive.name in ('mul', 'div')
    operands = [
      x
      for x, v in zip(operands, eqn.invars, strict=True)
      if x.terms & STEP or (is_product and v.aval.size == 1 and not x.terms)
    ]
  elif result.degree is not None or result.value == 0:
    return frozenset()
  return frozenset().union(*(x.factors for x in operands))


def _with_penalty(step: Fact, penalty: Fact) -> Fact:
  """Returns the fact of step + penalty. New minus old parameters are a step with a decay."""
  terms = (step.terms or GRADIENT) & ~MODEL
  terms |= 0 if step.degree == 1 else LATE_PENALTY
  if penalty.terms & WEIGHTS:
    terms |= DIFFERENCE if step.decay else DIFFERENCE | MODEL
    terms |= SETS_PARAMS if step.decay & (UNEVEN | ADAPTIVE | BOUNDED) else 0
  kind = 0 if penalty.terms == WEIGHTS else SCALED
  kind |= 0 if _is_multiple(penalty.terms) else UNEVEN
  return step._replace(
    sources=step.sources | penalty.sources,
    terms=terms,
    decay=step.decay | penalty.sources | kind | _adaptive(penalty),
  )


def _is_multiple(terms: int) -> bool:
  return terms in (WEIGHTS, SCALED, WEIGHTS | SCALED)


def _product(eqn: Any, operands: list[Fact], fact: Fact) -> Fact:
  """Returns the fact of a step or a penalty times a factor."""
  is_swapped = eqn.primitive.name == 'mul' and (
    (operands[1].terms & STEP, operands[1].terms)
    > (operands[0].terms & STEP, operands[0].terms)
  )
  x, factor = operands[:: -1 if is_swapped else 1]
  aval = eqn.invars[not is_swapped].aval
  uneven = UNEVEN if aval.size > 1 or factor.terms else 0
  if eqn.primitive.name == 'mul' and factor.terms & STEP:
    return with_coupled_penalty(fact)
  result = x._replace(value=None, sources=fact.sources, degree=fact.degree)
  if not x.terms & STEP:
    return result._replace(terms=x.terms and x.terms & UNEVEN | SCALED | uneven)
  if x.terms & (MODEL | COUPLED) == MODEL:  # As in rate * (corner - parameters)
    x = x._replace(decay=x.decay | SCALED)
    result = result._replace(terms=x.terms & ~MODEL)
  is_moment = factor.degree and factor.sources & STATE
  if is_moment and (aval.size > 1 or eqn.outvars[0].aval.size == 1):
    result = result._replace(terms=result.terms | DIVIDED)
  elif factor.degree is not None and factor.sources & PARAMS:  # A trust ratio
    result = result._replace(terms=result.terms & ~DIVIDED)
  is_rate = factor.degree is None and aval.size > 1
  return result._replace(
    decay=x.decay and x.decay | factor.sources | uneven | _adaptive(factor),
    rates=_broadcast([x.rates, aval.shape]) if is_rate else x.rates,
  )


def _adaptive(factor: Fact) -> int:
  return 0 if factor.degree is None else ADAPTIVE


def _choice(condition: Fact, cases: Sequence[Fact]) -> Fact:
  """Returns the fact of one of several values."""
  fact = _join(cases)
  if fact.value is not None:
    return fact
  if condition.degree is not None:  # The case below a threshold keeps most.
    degrees = [x.degree or 0 for x in cases if x.value != 0]
    fact = fact._replace(
      degree=max(degrees), decay=fact.decay and fact.decay | BOUNDED
    )
    if not all(x.decay & ADAPTIVE for x in cases if x.decay):
      fact = fact._replace(decay=fact.decay & ~ADAPTIVE)
  return fact._replace(
    sources=fact.sources | condition.sources & ~UNEVEN,
    decay=fact.decay and fact.decay | condition.sources,
  )


def _join(facts: Sequence[Fact]) -> Fact:
  """Returns the fact of a sum. For small gradients, the lowest degree dominates."""
  if len(facts) == 1:
    return facts[0]
  values, sources, degrees, terms, decays, leaves, rates, factors = zip(
    *facts, strict=True
  )
  all_terms = _union(terms)
  if all_terms & STEP:
    all_terms |= SETS_PARAMS if all_terms & WEIGHTS else 0
    all_terms &= ~_OF_PENALTY
  elif len(set(terms)) > 1 and not all(map(_is_multiple, terms)):
    all_terms |= UNEVEN
  degree = min((x for x in degrees if x is not None), default=None)
  return Fact(
    value=values[0] if len(set(values)) == 1 else None,
    sources=_union(sources),
    degree=degree and max(round(8 * degree) / 8, -8),  # So that loops end
    terms=all_terms,
    decay=_union(decays),
    leaves=_union(leaves),
    rates=_broadcast(rates),
    factors=frozenset().union(*factors),
  )


def _constant(name: str, values: list[Any]) -> float | None:
  """Returns the value of a result, as far as zeros and thresholds need it."""
  if (name in _PRODUCTS and 0 in values) or (name == 'div' and values[0] == 0):
    return 0.0
  if None in values or not values:
    return None
  if name in _MOVES:
    return values[0]
  if name in ('max', 'min'):
    return {'max': max, 'min': min}[name](values)
  keeps_zero = name in (
    *_LINEAR,
    *_NORMS,
    'integer_pow',
    'square',
    'sqrt',
    'sign',
  )
  return 0.0 if keeps_zero and not any(values) else None


def _degree(eqn: Any, operands: list[Fact]) -> Any:
  """Returns the degree of a result: None, a number or 'unknown'."""
  name = eqn.primitive.name
  known = [x.degree for x in operands if x.degree is not None]
  if not known or name in _GUARDS:
    return None
  first, *others = (x.degree or 0 for x in operands)
  exponent = eqn.params.get('y', _POWERS.get(name))
  if name == 'pow':
    exponent = operands[1].value
  if exponent is not None:
    return first * exponent
  if name in _PRODUCTS:
    return first + others[0]
  if name in ('div', 'atan2'):
    return first - others[0]
  if name in ('sign', *_THRESHOLDS) or _is_at_threshold(name, operands):
    return 0
  if name in _SUMS and not any(x.terms & STEP for x in operands):
    return max(known)  # The other term is an epsilon, such as Prodigy's.
  is_known = name in (*_LINEAR, *_NORMS, 'stop_gradient') or not any(known)
  return min(known) if is_known else 'unknown'


def _is_at_threshold(name: str, operands: list[Fact]) -> bool:
  """Whether max(norm, c) or min(c / norm, 1) is its constant for a small gradient."""
  if name not in ('max', 'min'):
    return False
  limit, x = sorted(operands, key=lambda x: x.degree is not None)
  if limit.degree is not None or not x.degree or x.terms & STEP:
    return False
  if name == 'min':
    return x.degree < 0
  is_small = limit.value is not None and limit.value <= _LARGEST_EPSILON
  return x.degree > 0 and not is_small and not limit.sources & STATE


def _is_magnitude(eqn: Any) -> bool:
  """Whether a result has lost the signs or the entries of its operands."""
  name = eqn.primitive.name
  if name == 'integer_pow':
    return eqn.params['y'] % 2 == 0
  if name in _PRODUCTS:
    is_inner = name == 'dot_general' and not eqn.outvars[0].aval.shape
    return is_inner or (name == 'mul' and eqn.invars[0] is eqn.invars[1])
  return name in (*_NORMS, *_POWERS, *_THRESHOLDS, *_GUARDS, 'pow')


def _broadcast(shapes: Iterable[tuple[int, ...]]) -> tuple[int, ...]:
  shapes = [x for x in shapes if x]
  longest = [x for x in shapes if len(x) == max(map(len, shapes))]
  return tuple(map(max, zip(*longest, strict=True)))


def _union(bits: Iterable[int]) -> int:
  return functools.reduce(operator.or_, bits)
