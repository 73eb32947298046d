"""Moves a clipping that is chained before one of the six methods into the method's optimizer.

    chain(clip, method(optimizer))   runs as   method(chain(clip, optimizer))

A worker's own norm would cut a rare example W times too much. The *front* is all that a chain does
before its method. It keeps its place in the state, so the state's tree stays that of the chain.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import jaxprs, leaves, membership, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import facts, norms
from jax_dsgd._internal.optimizers.facts import Fact

Transform = optax.GradientTransformationExtraArgs
Update = Callable[..., tuple[PyTree, Any]]
_MARK = 'dsgd_method_input'
_CLIPPED, _NOISE = 1 << 30, 1 << 31  # further sources of a `Fact`


class OwnClippingError(ValueError):
  """A chain clips each worker's own gradient before a method."""


class _Reached(Exception):  # noqa: N818
  """A chain has arrived at its method. The argument is the gradient that the method would get."""


class _Front(NamedTuple):
  """The gradients that a chain got, and the function (gradients, params) -> its method's input."""

  gradients: PyTree
  apply: Callable[[PyTree, PyTree], PyTree]


# What a method does in place of its update: 'mark' its input, or 'stop' there
_probe = jax.make_user_context(None)
# The fronts that wait for the next method, and those that the running one has taken
_fronts: contextvars.ContextVar[Any] = contextvars.ContextVar(
  'fronts', default=((), ())
)


def method_update(update: Update) -> Update:
  """Decorates the `update` of a method, so that it gets the gradients from before a front."""

  @functools.wraps(update)
  def entered(updates, state, params=None, **extra):
    # Ray cannot pickle a closure that refers to a context variable.
    return _enter(update, updates, state, params, extra)

  return entered


def with_fronts(
  optimizer: optax.GradientTransformation,
) -> optax.GradientTransformation:
  """Returns the optimizer of the running method, after the fronts that the method has taken."""
  _, taken = _fronts.get()
  inner = optax.with_extra_args_support(optimizer)

  def update(updates, state, params=None, **extra):
    for front in taken:
      updates = front.apply(updates, params)
    return inner.update(updates, state, params, **extra)

  return Transform(inner.init, update) if taken else optimizer


def clipping_inside(tx: optax.GradientTransformation) -> Transform:
  """Returns a transform with the same state, whose method runs any clipping that precedes it."""
  tx = optax.with_extra_args_support(tx)

  def update(updates, state, params=None, **extra):
    return _update(tx, updates, state, params, extra)

  return Transform(tx.init, update)


def is_probing() -> bool:
  """Whether this trace only looks for fronts, so that the methods do not run in it."""
  return _probe.value is not None


def checked_init(tx: optax.GradientTransformation, params: PyTree) -> Any:
  """Returns the state of a chain that will run as it is. Raises if it clips before a method."""
  state, tx = tx.init(params), optax.with_extra_args_support(tx)
  try:
    clips = _clips_before_method(tx, params, state, params, {})
  except OwnClippingError:
    raise
  except (AssertionError, LookupError, TypeError, ValueError):
    return state  # The chain needs extra arguments.
  if clips:
    raise OwnClippingError(
      "a chain clips each worker's own gradient before a method, which underweights rare "
      'examples: clip inside the optimizer that the method wraps, or keep the tree of the state '
      'with transforms.transform_gradients(clip, method)'
    )
  return state


@contextlib.contextmanager
def _visiting(
  probe: str | None, waiting: tuple[_Front, ...], taken: tuple[_Front, ...]
) -> Iterator[None]:
  token = _fronts.set((waiting, taken))
  try:
    with _probe(probe):
      yield
  finally:
    _fronts.reset(token)


def _for_probe(extra: dict[str, Any], gradients: PyTree) -> dict[str, Any]:
  """Returns the extra arguments with new objects in place of those that belong to one call."""
  extra = dict(extra)
  if hasattr(extra.get('grad_fn'), 'gradients'):
    extra['grad_fn'] = dataclasses.replace(
      extra['grad_fn'], gradients=gradients
    )
  if cut := extra.get('cut'):
    extra['cut'] = type(cut)(cut.subnet)
  return extra


def _enter(
  update: Update, updates: PyTree, state: Any, params: PyTree, extra: Any
) -> tuple[PyTree, Any]:
  waiting, _ = _fronts.get()
  updates = waiting[0].gradients if waiting else updates
  if _probe.value == 'stop':
    raise _Reached(updates)
  if _probe.value == 'mark':
    floats = leaves.communicated(updates, params)
    with jax.named_scope(_MARK):
      jax.lax.optimization_barrier(floats)
    return leaves.merge(optax.tree.zeros_like(floats), updates), state
  with _visiting(None, (), waiting):
    return update(updates, state, params, **extra)


def _update(
  tx: Transform, updates: PyTree, state: Any, params: PyTree, extra: Any
) -> tuple[PyTree, Any]:
  def apply(gradients, params):
    try:
      with _visiting('stop', (), ()):
        tx.update(gradients, state, params, **_for_probe(extra, gradients))
    except _Reached as reached:
      return reached.args[0]

  waiting, taken = _fronts.get()
  if _clips_before_method(tx, updates, state, params, extra):
    waiting += (_Front(updates, apply),)
  with _visiting(_probe.value, waiting, taken):
    return tx.update(updates, state, params, **extra)


def _clips_before_method(
  tx: Transform, updates: PyTree, state: Any, params: PyTree, extra: Any
) -> bool:
  """Whether a front clips a worker's own gradient. Raises if the method cannot take that front."""
  if not membership.has_builtin_method(state):
    return False

  floats = leaves.communicated(updates, params)
  if params is not None and optax.tree.size(floats) > optax.tree.size(
    leaves.arrays(params)
  ):
    return False  # DP-SGD clips the gradient of each example.

  # Trace the chain without its methods.
  def update(*arrays):
    grads, model, own = map(leaves.merge, arrays, (updates, params, state))
    _, new = tx.update(grads, own, model, **_for_probe(extra, grads))
    return leaves.arrays(new)

  arrays = floats, leaves.communicated(params), leaves.arrays(state)
  with _visiting('mark', (), ()):
    jaxpr = jax.make_jaxpr(update)(*arrays).jaxpr
  marks = list(filter(_is_mark, jaxprs.equations(jaxpr)))
  kinds = facts.OF_GRADIENT, facts.OF_WEIGHTS, Fact(sources=facts.STATE)
  inputs = []
  for fact, tree in zip(kinds, arrays, strict=True):
    inputs += [fact] * len(jax.tree.leaves(tree))
  known = _FrontFacts(marks)
  new_state = known.run(jaxpr, inputs)
  known.clipped = frozenset().union(*norms.find_clipping(jaxpr, known))
  if known.clipped:
    known.run(jaxpr, inputs)
  if not known.has_clipped_method:
    return False
  if len(marks) == 1 and _is_movable(jaxpr, marks[0], floats, new_state):
    return True
  raise OwnClippingError(
    "a chain clips each worker's own gradient before a method, which underweights rare examples, "
    'and cannot move past what stands between them: use transforms.clip_by_mean_norm in its '
    'place, or clip inside the optimizer that the method wraps'
  )


def _is_movable(
  jaxpr: Any, mark: Any, gradients: PyTree, new_state: list[Fact]
) -> bool:
  """Whether the front gives the method all leaves, and neither communicates nor keeps gradients."""
  place = next((i for i, x in enumerate(jaxpr.eqns) if x is mark), None)
  if place is None or any(x.effects for x in jaxpr.eqns[:place]):
    return False
  used = jaxprs.used_inputs(jaxprs.with_results(jaxpr, mark.invars))
  fields = zip(used[::-1], new_state[::-1], strict=False)
  if any(is_used and x.sources & facts.PER_WORKER for is_used, x in fields):
    return False
  shapes = [x.shape for x in jax.tree.leaves(gradients)]
  return shapes == [v.aval.shape for v in mark.invars]


def _is_mark(eqn: Any) -> bool:
  is_barrier = eqn.primitive.name == 'optimization_barrier'
  return is_barrier and _MARK in str(eqn.source_info.name_stack)


class _FrontFacts(facts.Facts):
  """Finds whether a variable in `clipped` leads to a method. The workers' mean is a constant."""

  def __init__(self, marks: list[Any]):
    super().__init__()
    scopes = ' '.join(str(x.source_info.name_stack) for x in marks)
    self._axes = {x for axes in tags.read_axes(scopes) for x in axes}
    self.clipped: norms.Variables = frozenset()
    self.has_clipped_method = False

  def primitive(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    causes = self.join(operands or [Fact()]).sources & (_CLIPPED | _NOISE)
    causes |= _CLIPPED if self.clipped.intersection(eqn.outvars) else 0
    causes |= _NOISE if eqn.primitive.name == 'random_bits' else 0
    # A clipping together with noise is meant for differential privacy.
    if _is_mark(eqn) and causes == _CLIPPED:
      # A method that runs once per round gets a difference of parameters, and no gradient.
      is_round = any(x.terms & facts.DIFFERENCE for x in operands)
      self.has_clipped_method |= not is_round
    if any(collectives.is_collective(eqn, x) for x in self._axes):
      return [Fact(sources=causes)] * len(eqn.outvars)
    results = super().primitive(eqn, operands)
    return [x._replace(sources=x.sources | causes) for x in results]
