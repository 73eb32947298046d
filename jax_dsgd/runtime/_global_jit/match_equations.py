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

  # With one example per worker, JAX sums and broadcasts along other axes, or not at all.
  # Such operations are paired last, among those that follow from the same twins.
  def sizes(eqn):
    return tuple(_without_factor(x, count) for x in (*eqn.invars, *eqn.outvars))

  def on_axes(eqns, wanted):
    return [x for x in eqns if (x.primitive.name in _ON_AXES) == wanted]

  keys = lambda x: (_ranks(x), sizes(x)), _ranks, _place, _kind
  twins = _by_keys(on_axes(part, False), on_axes(whole, False), keys)
  sources = _sources(part, twins) | _sources(
    whole, {x: x for x in twins.values()}
  )

  def source(eqn):
    return _place(eqn), sources[eqn][0]

  def growth(eqn):
    old, new = (x[0].aval.size for x in (eqn.invars, eqn.outvars))
    return source(eqn), new / max(old, 1)

  def role(eqn):
    return source(eqn), sizes(eqn)

  return twins | _by_keys(
    on_axes(part, True),
    on_axes(whole, True),
    (
      lambda x: (role(x), _ranks(x), sources[x]),
      growth,
      lambda x: (role(x), sources[x]),
      lambda x: (role(x), _ranks(x)),
      role,
      source,
    ),
  )


def _by_keys(
  part: Sequence[Any],
  whole: Sequence[Any],
  keys: Sequence[Callable[[Any], Hashable]],
) -> dict[Any, Any]:
  """Pairs, for one key after the other, the groups of equations that are equally long."""
  twins = {}
  for key in keys:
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


def _sources(
  eqns: Sequence[Any], twins: dict[Any, Any]
) -> dict[Any, tuple[Any, int]]:
  """Returns for each operation on axes the twin of the last other one, and their distance."""
  sources, made_by = {}, {id(v): x for x in eqns for v in x.outvars}
  for eqn in (x for x in eqns if x.primitive.name in _ON_AXES):
    last = made_by.get(id(eqn.invars[0]))
    twin, distance = sources.get(last, (twins.get(last), 0))
    sources[eqn] = twin, distance + 1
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
