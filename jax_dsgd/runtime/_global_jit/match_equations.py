"""Pairs the equations of a step on one worker's examples with those on the global batch."""

from __future__ import annotations

import collections
from collections.abc import Callable, Hashable, Sequence
from typing import Any

from jax.extend import source_info_util

from jax_dsgd._internal import jaxprs

_ON_AXES = ('broadcast_in_dim', 'reduce_sum', 'reshape', 'squeeze')


def pair(
  part: Sequence[Any], whole: Sequence[Any], count: int
) -> dict[Any, Any]:
  """Returns the twin in `whole` of each equation in `part` that has one.

  The programs are equal up to their sizes, unless JAX has left out operations that do
  nothing, such as a sum over one example.
  """
  if list(map(_kind, part)) == list(map(_kind, whole)):
    return dict(zip(part, whole, strict=True))

  # With one example per worker, one line may have several sums, of which some do nothing.
  sources = _sources(part) | _sources(whole)

  def role(eqn):
    sizes = (_without_factor(x, count) for x in (*eqn.invars, *eqn.outvars))
    return _place(eqn), *sizes, *(sources.get(id(x)) for x in eqn.invars)

  twins = {}
  for key in (lambda x: (role(x), _ranks(x)), role, _ranks, _place, _kind):
    taken = set(twins.values())
    others = _groups([x for x in whole if x not in taken], key)
    for name, group in _groups(
      [x for x in part if x not in twins], key
    ).items():
      if len(group) == len(others[name]):
        twins.update(zip(group, others[name], strict=True))
  return twins


def atoms(own: Sequence[Any], others: Sequence[Any]) -> Sequence[Any]:
  """Returns a call's operands or results, with the twins of their literals."""

  def types(atoms):
    return [
      (bool(jaxprs.variables([x])), getattr(x.aval, 'ndim', 0)) for x in atoms
    ]

  if types(own) != types(others):
    return own
  pairs = zip(own, others, strict=True)
  return [x if jaxprs.variables([x, y]) else y for x, y in pairs]


def _kind(eqn: Any) -> Hashable:
  # Programs may pass other residuals between their forward and backward passes.
  is_call = eqn.primitive.name in jaxprs.CONTROL_FLOW or jaxprs.is_call(eqn)
  arity = is_call or (len(eqn.invars), len(eqn.outvars))
  name = eqn.primitive.name, eqn.params.get('name')
  return name, arity, eqn.source_info.name_stack


def _place(eqn: Any) -> Hashable:
  return _kind(eqn), source_info_util.summarize(eqn.source_info)


def _ranks(eqn: Any) -> Hashable:
  atoms = (*eqn.invars, *eqn.outvars)
  return _place(eqn), *(getattr(x.aval, 'ndim', 0) for x in atoms)


def _sources(eqns: Sequence[Any]) -> dict[int, Hashable]:
  """Returns by the id of each value the last operation on it that did more than change axes."""
  sources = {}
  for eqn in eqns:
    is_on_axes = eqn.primitive.name in _ON_AXES
    source = sources.get(id(eqn.invars[0])) if is_on_axes else _kind(eqn)
    sources |= dict.fromkeys(map(id, eqn.outvars), source)
  return sources


def _without_factor(atom: Any, count: int) -> int:
  """Returns what is left of a size without the number of workers, as in its twin."""
  size = getattr(atom.aval, 'size', 0)
  while size and count > 1 and size % count == 0:
    size //= count
  return size


def _groups(
  eqns: Sequence[Any], key: Callable[[Any], Hashable]
) -> dict[Hashable, list[Any]]:
  groups = collections.defaultdict(list)
  for eqn in eqns:
    groups[key(eqn)].append(eqn)
  return groups
