"""Policies: a compressor for each leaf."""

from __future__ import annotations

import fnmatch
import inspect
from collections.abc import Callable, Sequence
from typing import Any

from jax_dsgd._internal import checks
from jax_dsgd.compressors._compressor import Compressor, Like
from jax_dsgd.compressors._dense import identity

Condition = int | str | Callable[[str, Like], bool]
Policy = Callable[[str, Like], Compressor | None]
CompressorOrPolicy = Compressor | Policy


def by_leaf(*rules: tuple[Condition, Compressor | None]) -> Policy:
  """Chooses a compressor for each leaf: that of the first rule that applies.

  Leaves to which no rule applies use `identity()`. A policy can be used
  wherever a compressor can. To *freeze* leaves, use `optax.partition` with
  `optax.set_to_zero()`: then they cost nothing.

  Args:
    rules: pairs of a condition and a compressor. A condition is a number of
      entries (it holds for leaves of at least that many), a pattern of the
      leaf's path ('*/kernel', as for file names), or a predicate `(path, shape)
      -> bool`. With None as the compressor a leaf is not sent, and each worker
      keeps its own value.

  Returns:
    A policy: a function from a leaf's path and shape to its compressor.

  Raises:
    ValueError: a rule that is not such a pair.

  >>> import jax
  >>> from jax_dsgd import compressors
  >>> policy = by_leaf(('*/bias', None), (1000, compressors.top_k(0.01)))
  >>> shapes = {'a/bias': (2000,), 'a/scale': (10,), 'a/kernel': (64, 64)}
  >>> [policy(path, jax.ShapeDtypeStruct(shape, 'float32')) for path, shape in shapes.items()]
  [None, identity(), top_k(fraction=0.01)]
  """
  checked_rules = [_check_rule(rule) for rule in rules]

  def choose(path, like):
    for applies, compressor in checked_rules:
      if applies(path, like):
        return compressor
    return identity()

  return choose


def _check_rule(
  rule: Sequence[Any],
) -> tuple[Callable[[str, Like], bool], Compressor | None]:
  """Returns a rule with its condition as a predicate."""
  if len(rule) != 2 or not isinstance(rule[1], Compressor | None):
    raise ValueError(
      f'by_leaf: a rule must be (condition, compressor or None), got {rule!r}'
    )
  condition, compressor = rule
  return _predicate(condition), compressor


def _predicate(condition: Any) -> Callable[[str, Like], bool]:
  if isinstance(condition, str):
    return lambda path, like: fnmatch.fnmatchcase(path, condition)
  if callable(condition):
    return lambda path, like: bool(condition(path, like))
  try:
    least = checks.integer('by_leaf: condition', condition, at_least=0)
  except ValueError:
    raise ValueError(
      'by_leaf: a condition must be a number of entries, a pattern of paths or a predicate, '
      f'got {condition!r}'
    ) from None
  return lambda path, like: like.size >= least


def require_compressor(compressor: Any) -> None:
  """Refuses what is neither a compressor nor a policy, such as a function that was not called.

  >>> require_compressor('top_k')
  Traceback (most recent call last):
  ValueError: compressor must be one, such as compressors.top_k(0.01), or a policy, got 'top_k'
  """
  if isinstance(compressor, Compressor):
    return
  try:
    inspect.signature(compressor).bind('path', 'like')
  except TypeError:
    raise ValueError(
      'compressor must be one, such as compressors.top_k(0.01), or a policy, '
      f'got {compressor!r}'
    ) from None


def with_check(
  compressor: CompressorOrPolicy, check: Callable[[Compressor], None]
) -> CompressorOrPolicy:
  """Checks a compressor now, and those of a policy when it chooses them.

  Args:
    compressor: a compressor or a policy.
    check: raises an error if a compressor does not fit.

  Returns:
    The compressor, or a policy that checks its choices.
  """
  if isinstance(compressor, Compressor):
    check(compressor)
    return compressor
  require_compressor(compressor)

  def choose(path, like):
    chosen = compressor(path, like)
    if chosen is not None:
      check(chosen)
    return chosen

  return choose


def require_contractive(
  where: str, compressor: CompressorOrPolicy
) -> CompressorOrPolicy:
  """Refuses compressors that do not declare `delta`; returns the compressor or checked policy."""

  def check(compressor):
    if compressor.delta is None:
      raise ValueError(
        f'{where} must be a contractive compressor, got {compressor!r}'
      )

  return with_check(compressor, check)


def require_unbiased(
  where: str, compressor: CompressorOrPolicy
) -> CompressorOrPolicy:
  """Refuses compressors that do not declare `omega`; returns the compressor or checked policy."""

  def check(compressor):
    if compressor.omega is None:
      raise ValueError(
        f'{where} must be an unbiased compressor, got {compressor!r}'
      )

  return with_check(compressor, check)
