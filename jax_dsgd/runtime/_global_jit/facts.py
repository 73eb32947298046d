"""How a value in one worker's step relates to the same value in the unwrapped step.

A value is shared, belongs to examples, or is a sum over them. Unless it has a `cause`,
the unwrapped value is W^degree times the workers' values, joined or averaged. A sum thus
has degree 1, and a mean degree 0.

A small sum or maximum also has a *global value*, which is reduced over the workers.
What follows from it is computed a second time, with the constants of the global batch.
Where such a statistic meets the examples again, the workers use that value; see `sharing`.
"""

from __future__ import annotations

import cmath
import enum
import functools
import math
import operator
import re
import sys
from collections.abc import Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np

# What a value depends on
BATCH = 1 << 0  # examples, or random numbers for them
ROWS = 1 << 1  # a worker's state, apart from its counters
PARAMS = 1 << 2
UPDATES = 1 << 3
OTHER = 1 << 4  # another array of floats among the arguments
DRAWN = 1 << 5  # random numbers for examples
LARGE = 1 << 6  # a sum that is too large to be reduced for a metric
UNEQUAL = 1 << 7  # what differs between workers, even in the global value
# What it is
EXAMPLES = 1 << 8
AXIS = 1 << 9  # It has an axis of examples, unlike a value in a loop over them.
SUM = 1 << 10
GLOBAL = 1 << 11
LOST = 1 << 12  # It needs a global value and has none, like a gradient.
RANK = 1 << 13  # It grows with a position among the examples; see `ranks`.
ROUNDED = 1 << 14  # It follows from a size or a count, but not in proportion.
AVERAGED = (
  1 << 15
)  # Its global value follows from a mean of the workers'; see `guards`.
NEW_STATE = 1 << 16  # It follows from the state that `update` returns.
GRADIENT = 1 << 17  # It follows from a sum in a backward pass.
FINISHED = (
  1 << 18
)  # That pass has ended, so the sum is no cotangent of a statistic.
ORDERED = (
  1 << 19
)  # Its axis of examples has their data, in the order of `blocks`.
# Its first axis runs over parts of the batch, as after `reshape(2, -1)`.
GROUPED = 1 << 20
UNSCALED = (
  1 << 21
)  # It follows from code that picks or pairs examples, so its degree is a guess.
FAULTS = 1 << 22  # It tells which entries of an array are finite.

PRODUCTS = {'conv_general_dilated', 'div', 'dot_general', 'mul'}

LINEAR = {
  *'add add_any sub neg broadcast_in_dim concatenate convert_element_type'.split(),
  *'copy cumsum device_put expand_dims name pad psum psum_invariant pvary real'.split(),
  *'reduce_precision reduce_sum reshape reshard rev sharding_constraint slice'.split(),
  *'split squeeze stack stop_gradient tile transpose unstack'.split(),
}
# The operands in which these are linear. The others are indices or conditions.
INDEXED = {
  'dynamic_slice': slice(1),
  'dynamic_update_slice': slice(2),
  'gather': slice(1),
  'scatter': slice(0, 3, 2),
  'scatter-add': slice(0, 3, 2),
  'select_n': slice(1, None),
  # Equinox's
  'maybe_set': slice(1, 3),
  'select_if_vmap': slice(1, None),
}
# Equinox marks values, and reduces flags over the examples only to skip work or raise an error.
MARKS = {'nonbatchable', 'nondifferentiable_backward', 'nontraceable'}
FLAGS = {'unvmap_all', 'unvmap_any', 'unvmap_max'}
HOMOGENEOUS = {'abs', 'clamp', 'max', 'min', 'reduce_max', 'reduce_min'}
_ROUNDINGS = {'ceil', 'floor', 'round'}
COMPARISONS = {'eq', 'ge', 'gt', 'is_finite', 'le', 'lt', 'ne'}
# Entrywise functions that are neither linear nor homogeneous
NONLINEAR = {
  *'acos acosh asin asinh atan atan2 atanh bessel_i0e bessel_i1e cbrt cos cosh digamma'.split(),
  *'erf erf_inv erfc exp exp2 expm1 igamma igamma_grad_a igammac integer_pow lgamma'.split(),
  *'log log1p logistic nextafter polygamma pow regularized_incomplete_beta rem rsqrt'.split(),
  *'sin sinh sqrt square tan tanh zeta'.split(),
  *'acospi asinpi atan2pi atanpi cospi exp2m1 log2 log2p1 one_minus_square sinpi tanpi'.split(),
  *_ROUNDINGS,
}
_LIBRARIES = ('jax', 'jax_dsgd', 'optax', 'flax', 'equinox', 'contextlib')


class Reason(enum.IntEnum):
  """Why workers do not compute what the unwrapped step does. The first is the most certain."""

  REGROUPED = enum.auto()
  COUPLED = enum.auto()
  SIZE = enum.auto()
  OPAQUE = enum.auto()
  CLIPPED = enum.auto()
  POSITION = enum.auto()
  GRADIENT = enum.auto()
  STATISTIC = enum.auto()
  UNKNOWN = enum.auto()
  NONE = enum.auto()


class Cause(NamedTuple):
  """A reason, its source line, and whether the user vouches for the code there."""

  reason: Reason = Reason.NONE
  line: str = ''
  is_vouched: bool = False

  def __bool__(self) -> bool:
    return self.reason != Reason.NONE

  def __lt__(self, other: Any) -> bool:
    """Whether it is the graver cause. One that the user vouches for hides no other."""
    if self and other and self.is_vouched != other.is_vouched:
      return other.is_vouched
    return self[:2] < other[:2]


class Span(NamedTuple):
  """The length that some positions index, and their column among the indices of other axes."""

  length: int
  column: int | None = None


class Fact(NamedTuple):
  """What is known of a value.

  Attributes:
    bits: what it depends on, and what it is.
    degrees: those of its terms. Zeros have none.
    blocks: how often its axis of examples passes through all workers, as twice after a
      concatenation. It is a fraction if the axis holds only a part of the batch.
    cause: why it is not a worker's share of the unwrapped value.
    error: why its global value is not the unwrapped one; without one, the same as `cause`.
    root: a `sqrt_rules.Root`, if it is one.
    doubt: the line after which all this is a guess, as at another library's primitive.
    span: if it holds the plain positions of examples, or counts a loop's iterations, their `Span`.
    multiple: a number that divides all its entries, if they follow from a size of the batch.
  """

  bits: int = 0
  degrees: frozenset[int] = frozenset({0})
  blocks: Fraction = Fraction(1)
  cause: Cause = Cause()
  error: Cause = Cause()
  root: Any = None
  doubt: Cause = Cause()
  span: Span | None = None
  multiple: int = 1

  @property
  def degree(self) -> int:
    """That of its leading term, as of a count beside an epsilon."""
    return max(self.degrees, key=abs, default=0)

  @property
  def has_global(self) -> bool:
    """Whether it has a global value."""
    return self.bits & (GLOBAL | LOST) == GLOBAL

  def doubted(self, cause: Cause) -> Cause:
    """Returns what a warning may claim of a cause."""
    is_doubted = self.doubt and self.doubt.is_vouched <= cause.is_vouched
    return self.doubt if cause and is_doubted else cause

  def changed(self, add: int = 0, drop: int = 0) -> Fact:
    """Returns it with other bits."""
    return self._replace(bits=self.bits & ~drop | add)

  def wrong(self, cause: Cause) -> Fact:
    """Returns it with a cause that also holds for the global value."""
    return self._replace(
      cause=min(self.cause, cause), error=min(self.error, cause)
    )

  def noting(self, cause: Cause) -> Fact:
    """Returns it with a cause that spares the global value, unless it has a graver one."""
    is_graver = cause.reason < self.cause.reason
    is_graver |= self.cause.is_vouched and cause.reason == Reason.GRADIENT
    return self._replace(cause=cause) if is_graver else self

  def vouched(self) -> Fact:
    """Returns it as vouched code sees it. JAX may move the positions that it uses out of there."""
    if self.cause.reason != Reason.POSITION or self.bits & (BATCH | PARAMS):
      return self
    cause = self.cause._replace(is_vouched=True)
    return self._replace(cause=cause, error=self.error and cause)

  def trusted(self) -> Fact:
    """Returns it as other code sees it, if it comes from code that the user vouches for."""
    causes = {'cause': self.cause, 'error': self.error, 'doubt': self.doubt}
    cleared = {name: Cause() for name, x in causes.items() if x.is_vouched}
    if 'cause' in cleared and self.has_global and self.bits & SUM:
      cleared['cause'] = Cause(Reason.STATISTIC, self.cause.line)
    return (
      self._replace(bits=self.bits & ~(RANK | UNSCALED), **cleared)
      if cleared
      else self
    )

  def local(self) -> Fact:
    """Returns it without a global value."""
    is_lost = self.bits & SUM or self.degrees - {0}
    fact = self.changed(LOST if is_lost else 0, GLOBAL | LOST)
    return fact._replace(error=self.cause)

  def of_parts(self, count: int) -> Fact:
    """Returns the fact of its total over so many parts of the batch."""
    return self._replace(bits=self.bits & ~GROUPED, blocks=self.blocks * count)

  def summed(self) -> Fact:
    """Returns the fact of its sum over the examples."""
    degrees = frozenset(x + 1 for x in self.degrees)
    fact = self.changed(SUM, EXAMPLES | AXIS | ROUNDED | ORDERED)
    is_part = self.blocks.denominator > 1
    return fact._replace(
      degrees=degrees, blocks=self.blocks if is_part else Fraction(1)
    )


ZERO = Fact(degrees=frozenset(), multiple=0)


def join(facts: Sequence[Fact]) -> Fact:
  """Returns the fact of a sum of values, or of any of them."""
  bits, degrees, blocks, causes, errors, _, doubts, spans, multiples = zip(
    *facts or [Fact()], strict=True
  )
  return Fact(
    bits=functools.reduce(operator.or_, bits),
    degrees=frozenset().union(*degrees),
    blocks=next((x for x in blocks if x != 1), blocks[0]),
    cause=min(causes),
    error=min(errors),
    doubt=min(doubts),
    span=spans[0] if spans.count(spans[0]) == len(spans) else None,
    multiple=math.gcd(*multiples),
  )


def of_operation(
  eqn: Any, operands: Sequence[Fact], is_backward: bool
) -> tuple[Fact, Reason]:
  """Returns the fact of a result, apart from its axes, and why a worker's may be wrong."""
  # Equinox's `vprim` maps another primitive over an axis.
  name = eqn.params.get('prim', eqn.primitive).name
  if name == 'select_n' and operands[0].bits & FAULTS:
    # Replacing what is not finite, as `nan_to_num` does, leaves a finite gradient as it is.
    is_gradient = join(operands[1:]).bits & GRADIENT
    if is_gradient and operands[0].cause.reason == Reason.GRADIENT:
      operands = [Fact(), *operands[1:]]
  fact, reason = join(operands), Reason.NONE
  is_moved = name in ('and', 'broadcast_in_dim', 'not', 'or')
  if not (is_moved and all(x.bits & FAULTS for x in operands)):
    fact = fact.changed(drop=FAULTS)
  degrees = fact.degrees
  sums = [x.bits & SUM for x in operands]
  is_linear = name in LINEAR or name in INDEXED
  if name in PRODUCTS:
    first, second = (x.degrees for x in operands)
    if name == 'div':
      second = {-operands[1].degree}
    degrees = {x + y for x in first for y in second or {0}}
    is_linear = not (sums[1] if name == 'div' else all(sums))
  elif (power := _power(eqn, fact)) is not None:
    degrees, is_linear = {int(power * fact.degree)}, power == 1
  elif name in HOMOGENEOUS:
    is_cotangent = is_backward and fact.bits & EXAMPLES and fact.degree < 0
    if is_cotangent and any(x.degrees == {0} for x in operands):
      degrees, reason = {fact.degree}, Reason.CLIPPED
  elif name in INDEXED:
    values = join(operands[INDEXED[name]])
    of_indices = RANK | ROUNDED | (0 if 'select' in name else UNSCALED)
    fact = fact.changed(values.bits, of_indices)
    degrees = values.degrees
  elif not is_linear:
    scaled = degrees - {0}
    is_alike = name in (*COMPARISONS, 'sign') and len(degrees) == 1
    # A backward pass is linear in its cotangents, whatever its operations are.
    if scaled and not is_backward and not is_alike:
      fact, reason = fact.changed(ROUNDED), Reason.SIZE
    if name not in _ROUNDINGS:
      fact = fact.changed(drop=RANK)
    degrees = scaled if scaled and (is_backward or name in _ROUNDINGS) else {0}
  is_nonlinear = name in (
    *NONLINEAR,
    *HOMOGENEOUS,
    *COMPARISONS,
    *PRODUCTS,
    'sign',
  )
  if (
    any(sums)
    and (not is_linear or _rounds(eqn))
    and (is_nonlinear or not is_backward)
  ):
    # A backward pass may multiply a cotangent by a statistic.
    is_scaled = name in PRODUCTS and not all(
      x.bits & GRADIENT for x in operands
    )
    reason = of_sum(fact, is_backward and is_scaled)
  bounded = frozenset(max(min(x, 4), -4) for x in degrees)  # So that loops end
  return fact._replace(
    degrees=bounded, multiple=_multiple(eqn, operands)
  ), reason


def _multiple(eqn: Any, operands: Sequence[Fact]) -> int:
  name = eqn.primitive.name
  dtypes = (getattr(v.aval, 'dtype', None) for v in eqn.outvars)
  if any(getattr(x, 'kind', '') != 'i' for x in dtypes):
    return 1
  multiples = [x.multiple for x in operands[INDEXED.get(name, slice(None))]]
  if name == 'mul':
    return math.prod(multiples)
  return math.gcd(*multiples) if name in LINEAR or name in INDEXED else 1


def of_sum(fact: Fact, may_be_cotangent: bool = False) -> Reason:
  """Returns what is wrong if a worker uses its own part of this sum."""
  is_gradient = fact.bits & (FINISHED if may_be_cotangent else GRADIENT)
  return Reason.GRADIENT if is_gradient else Reason.STATISTIC


def finds_faults(eqn: Any) -> bool:
  """Whether an equation tests entries for NaN or infinity."""
  name = eqn.params.get('name', eqn.primitive.name)
  if name == 'ne':
    return eqn.invars[0] is eqn.invars[1]
  if name == 'eq':
    return any(np.isinf(getattr(x, 'val', 0)).all() for x in eqn.invars)
  return name in ('is_finite', 'isinf', 'isnan')


def _power(eqn: Any, fact: Fact) -> float | None:
  """Returns the exponent of a power. That of a root counts for examples, as in their norms."""
  if eqn.primitive.name == 'integer_pow':
    return eqn.params['y']
  power = {'square': 2, 'sqrt': 0.5, 'rsqrt': -0.5}.get(eqn.primitive.name)
  is_whole = power and not power * fact.degree % 1
  return power if is_whole and fact.bits & EXAMPLES else None


def _rounds(eqn: Any) -> bool:
  """Whether a division or a conversion rounds its result to an integer."""
  if eqn.primitive.name not in ('div', 'convert_element_type'):
    return False
  old, new = (np.dtype(x[0].aval.dtype).kind for x in (eqn.invars, eqn.outvars))
  is_cast = eqn.primitive.name != 'div' and old in 'iu' and new in 'iu'
  return new in 'biu' and not is_cast


def of_constant(own: Any, whole: Any, count: int) -> tuple[Fact, Reason]:
  """Returns the fact of a constant from its values in both traces, and what is wrong with it."""
  known = (np.ndarray, np.generic, int, float, complex)
  if not (isinstance(own, known) and isinstance(whole, known)):
    is_equal = np.shape(own) == np.shape(whole)
    return Fact(), Reason.NONE if is_equal else Reason.POSITION
  own, whole = np.asarray(own), np.asarray(whole)
  if own.dtype.names or own.dtype.kind == 'O':
    return Fact(), Reason.NONE
  if own is whole or own.tobytes() == whole.tobytes():
    return Fact() if own.any() else ZERO, Reason.NONE
  if not own.size or any((x != x.flat[0]).any() for x in (own, whole)):
    return _of_array(own, whole, count)
  x, y = complex(own.flat[0]), complex(whole.flat[0])
  if x == y:
    return Fact() if x else ZERO, Reason.NONE
  ratio = (y / x).real if x else 0
  degree = math.log(ratio, count) if 0 < ratio < math.inf else 1
  multiple = int(x.real) if own.dtype.kind in 'iu' and y == x * count else 1
  fact = Fact(GLOBAL, frozenset({round(degree)}), multiple=multiple)
  is_power = cmath.isclose(y, x * count ** round(degree), rel_tol=0.01)
  return fact, Reason.NONE if is_power else Reason.SIZE


def _of_array(own: Any, whole: Any, count: int) -> tuple[Fact, Reason]:
  """Recognizes an array that is equal for all examples, or that holds their positions."""
  shapes = zip(own.shape, whole.shape, strict=False)
  longer = [i for i, (n, m) in enumerate(shapes) if m == count * n > 0]
  is_alike = own.ndim == whole.ndim and whole.size == count * own.size
  if is_alike and len(longer) == 1:
    pair = [np.moveaxis(x, longer[0], -1) for x in (own, whole)]
    if all((x == pair[0][..., :1]).all() for x in pair):
      return Fact(), Reason.NONE
    stride = pair[1].flat[1]
    counts = (stride * np.arange(x.shape[-1]) == x for x in pair)
    if own.dtype.kind in 'iu' and all(map(np.all, counts)):
      length = int(stride) * pair[0].shape[-1]
      return Fact(RANK, span=Span(length)), Reason.POSITION
  return Fact(), Reason.POSITION


@functools.cache
def is_known(primitive: Any) -> bool:
  """Whether a primitive has a rule here, or a module of JAX defines it."""
  modules = [x for name, x in [*sys.modules.items()] if name.startswith('jax.')]
  members = (y for x in modules for y in getattr(x, '__dict__', {}).values())
  return primitive.name in INDEXED or id(primitive) in map(id, members)


def line_of(eqn: Any) -> str:
  """Returns the user's line or Keras's layer that runs an equation; '' if it shows neither."""
  traceback, skipped = eqn.source_info.traceback, _library_folders()
  for frame in traceback.frames if traceback else ():
    if '/keras/src/' in frame.file_name:
      if layer := re.sub(r'\w+\(|\)', '', str(eqn.source_info.name_stack)):
        return f'the layer {layer.strip("/")!r}'
    elif not frame.file_name.startswith(skipped):
      return f'{frame.file_name}:{frame.line_num}'
  return ''


def place_of(eqn: Any) -> tuple[Any, ...]:
  """Returns the user's calls that lead to an equation. Its derivative has the same."""
  traceback, skipped = eqn.source_info.traceback, _library_folders()
  frames = zip(*traceback.raw_frames(), strict=True) if traceback else ()
  return tuple(x for x in frames if not x[0].co_filename.startswith(skipped))


def _library_folders() -> tuple[str, ...]:
  modules = [sys.modules[x] for x in _LIBRARIES if x in sys.modules]
  return tuple(str(x.__file__).removesuffix('__init__.py') for x in modules)
