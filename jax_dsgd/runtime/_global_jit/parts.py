"""Follows a step that cuts its batch into parts, such as micro-batches or two halves.

A worker's own parts are not its shares of the global ones. That does not matter if the step treats
all parts alike and only adds them up, which the rules here prove. Otherwise the cause is
`REGROUPED`, and `variants` gives each worker its share of every part.
"""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import Any

import numpy as np

from jax_dsgd._internal import jaxprs
from jax_dsgd.runtime._global_jit import axes, facts, mixing
from jax_dsgd.runtime._global_jit.facts import Fact, Span

_COPIES = (
  'convert_element_type',
  'reduce_precision',
  'reshard',
  'sharding_constraint',
)


def are_alike(
  eqn: Any, operands: Sequence[Fact], made_by: dict[int, Any]
) -> bool:
  """Whether an operation keeps the parts on the first axis, and treats them alike and apart."""
  name, params = eqn.primitive.name, eqn.params
  is_grouped = [bool(x.bits & facts.GROUPED) for x in operands]
  first = eqn.invars[is_grouped.index(True)].aval.shape[:1]
  if mixing.mixes(eqn, [0 if x else None for x in is_grouped]):
    return False
  if name == 'dot_general':
    left, right = params['dimension_numbers'][1]
    if left or is_grouped[1]:
      return all(is_grouped) and (*left[:1], *right[:1]) == (0, 0)
    return True
  order = params.get('permutation', params.get('broadcast_dimensions', (0,)))
  if order[0] or 0 in params.get('axes', ()):
    return False
  if name.startswith(('gather', 'scatter')):
    return not (is_grouped[0] and 0 in axes.indexed(eqn))
  others = (x for x, y in zip(eqn.invars, is_grouped, strict=True) if not y)
  return all(v.aval.shape[:1] == first for v in eqn.outvars) and not any(
    x.aval.shape[:1] == first and not _is_repeated(x, made_by) for x in others
  )


def _is_repeated(atom: Any, made_by: dict[int, Any]) -> bool:
  """Whether a value is known to be equal along its first axis."""
  source = made_by.get(id(atom))
  if source is None or source.primitive.name != 'broadcast_in_dim':
    return False
  is_new = 0 not in source.params['broadcast_dimensions']
  return is_new or source.invars[0].aval.shape[0] == 1


def tiled_axis(eqn: Any, operands: Sequence[Fact], length: int) -> int | None:
  """Returns the axis that a dynamic slice covers once, in the `length` iterations of its loop."""
  name = eqn.primitive.name
  if name not in ('dynamic_slice', 'dynamic_update_slice'):
    return None
  shape = eqn.invars[0].aval.shape
  sizes = eqn.params.get('slice_sizes') or eqn.invars[1].aval.shape
  for axis, start in enumerate(operands[-len(shape) :]):
    if start.span and start.span.length == shape[axis] == length * sizes[axis]:
      return axis
  return None


def has_slices(eqn: Any, twin: Any) -> bool:
  """Whether a loop takes dynamic slices whose size follows the batch."""
  own, whole = (
    {x.params['slice_sizes'] for x in eqns if x.primitive.name == 'dynamic_slice'}
    for eqns in (next(jaxprs.inner(x)).jaxpr.eqns for x in (eqn, twin))
  )  # fmt: skip
  return own != whole


def with_counters(
  eqn: Any, operands: Sequence[Fact], made_by: dict[int, Any]
) -> list[Fact]:
  """Gives a span to the operands of a `scan` that count its iterations from 0."""
  body, span = next(jaxprs.inner(eqn)).jaxpr, Span(eqn.params['length'])
  constants, start, xs = jaxprs.scan_operands(eqn, operands)
  increments = {
    (id(x.invars[0]), id(x.outvars[0]))
    for x in body.eqns
    if x.primitive.name == 'add'
    and np.array_equal(getattr(x.invars[1], 'val', 0), 1)
  }
  for i, old in enumerate(jaxprs.scan_operands(eqn, body.invars)[1]):
    counts = (
      start[i] == facts.ZERO and (id(old), id(body.outvars[i])) in increments
    )
    if counts and old.aval.dtype.kind in 'iu':
      start[i] = Fact(span=span)
    elif not start[i].bits & facts.AXIS:
      start[i] = start[i]._replace(span=None)
  for i, x in enumerate(jaxprs.scan_operands(eqn, eqn.invars)[2]):
    source = made_by.get(id(x))
    if source and source.primitive.name == 'iota' and x.aval.ndim == 1:
      xs[i] = xs[i]._replace(span=span)
  return constants + start + xs


def kinds_of_carry(eqn: Any) -> list[str]:
  """Returns for each carry of a `scan` whether it is a 'sum', a 'constant' or 'other'."""
  body = next(jaxprs.inner(eqn)).jaxpr
  carry = jaxprs.scan_operands(eqn, body.invars)[1]
  return _kinds(body, list(zip(carry, body.outvars, strict=False)))


def _kinds(jaxpr: Any, pairs: list[tuple[Any, Any]]) -> list[str]:
  """Returns how each result follows from an input. Nothing else may read a running sum."""
  atoms = [*jaxpr.outvars, *(v for x in jaxpr.eqns for v in x.invars)]
  uses = collections.Counter(map(id, atoms))
  made_by = {id(v): x for x in jaxpr.eqns for v in x.outvars}

  def kind(old, new):
    if new is old:
      return 'constant'
    if (eqn := made_by.get(id(new))) is None:
      return 'other'
    name, is_once = eqn.primitive.name, uses[id(old)] == uses[id(new)] == 1
    if name in _COPIES:
      found = kind(old, eqn.invars[0])
    elif name in ('add', 'add_any'):
      is_sum = {kind(old, x) for x in eqn.invars} != {'other'}
      found = 'sum' if is_sum else 'other'
    elif name in jaxprs.CALLS and any(x is old for x in eqn.invars):
      inner = jaxprs.called(eqn)[0]
      first = inner.invars[[x is old for x in eqn.invars].index(True)]
      (found,) = _kinds(inner, [(first, inner.outvars[eqn.outvars.index(new)])])
    else:
      found = 'other'
    return 'other' if found == 'sum' and not is_once else found

  return [kind(*x) for x in pairs]
