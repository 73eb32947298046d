"""Follows a step that cuts its batch into parts, such as micro-batches or two halves.

A worker's own parts are not its shares of the global ones. That does not matter if the step treats
all parts alike and only adds them up, which the rules here prove. Otherwise the cause is
`REGROUPED`, and `variants` gives each worker its share of every part.
"""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from typing import Any

from jax_dsgd.runtime._global_jit import axes, facts, mixing
from jax_dsgd.runtime._global_jit.facts import Fact, Reason
from jax_dsgd.runtime._global_jit.rules import Context


def of_result(
  eqn: Any,
  fact: Fact,
  operands: Sequence[Fact],
  made_by: dict[int, Any],
  context: Context,
) -> Fact:
  """Completes the fact of a result that follows from a part of the batch, or from all parts."""
  is_backward = context.runs_backward(eqn)
  if facts.join(operands).bits & fact.bits & facts.GROUPED:
    is_reduction = eqn.primitive.name.startswith('reduce_')
    if not fact.bits & facts.AXIS:
      if is_reduction and 0 in eqn.params.get('axes', ()):
        return fact.of_parts(eqn.invars[0].aval.shape[0])
      if is_backward:
        return fact.of_parts(fact.blocks.denominator)
    if not (is_backward or _are_alike(eqn, operands, made_by)):
      return context.out_of_order(
        eqn, fact.changed(drop=facts.GROUPED), Reason.REGROUPED
      )
  # Even the global value of a part's statistic covers the wrong examples.
  is_statistic = fact.cause.reason == Reason.STATISTIC and not is_backward
  if is_statistic and context.synchronizes:
    return context.coupled(eqn, fact, Reason.REGROUPED)
  return fact


def of_slice(
  eqn: Any,
  operands: Sequence[Fact],
  before: Sequence[Any],
  after: Sequence[Any],
  context: Context,
) -> Fact | None:
  """Returns the fact of a dynamic slice that takes a part of the batch; None for all else."""
  if share := _of_share(eqn, operands, before, after):
    return share
  if (axis := _tiled_axis(eqn, operands, context.iterations)) is None:
    return None
  others = list(operands)
  reason = others.pop(axis - eqn.invars[0].aval.ndim).cause.reason
  fact = facts.of_operation(eqn, others, True)[0]
  if eqn.primitive.name == 'dynamic_update_slice':
    is_in_turn = reason in (Reason.POSITION, Reason.REGROUPED)
    is_cotangent = axis == before[0] and context.runs_backward(eqn)
    return (
      fact._replace(blocks=Fraction(1)) if is_in_turn and is_cotangent else None
    )
  if axis != before[0]:
    is_part = (
      axis == 0 and fact.bits & facts.GROUPED and reason == Reason.REGROUPED
    )
    return fact.changed(drop=facts.GROUPED) if is_part else None
  if after[0] is None:  # The slices have a fixed size.
    is_whole = (
      reason == Reason.POSITION and context.iterations % fact.blocks == 0
    )
    return fact.changed(drop=facts.AXIS) if is_whole else None
  fact = fact._replace(blocks=fact.blocks / context.iterations)
  context.parts.add(fact.blocks.denominator)
  return fact if reason == Reason.REGROUPED else None


def _of_share(
  eqn: Any,
  operands: Sequence[Fact],
  before: Sequence[Any],
  after: Sequence[Any],
) -> Fact | None:
  """Returns the fact of a dynamic slice that is a worker's share of the global slice."""
  axis = before[0] if eqn.primitive.name == 'dynamic_slice' else None
  if axis in (None, axes.IRREGULAR) or axis != after[0]:
    return None
  others = list(operands)
  start = others.pop(1 + axis)
  length, size = eqn.invars[0].aval.shape[axis], eqn.params['slice_sizes'][axis]
  block = length / operands[0].blocks
  is_size = start.degrees <= {1} and not (
    start.cause or start.bits & ~facts.GLOBAL
  )
  if size == length or not is_size or start.multiple % block or size % block:
    return None
  return facts.of_operation(eqn, others, True)[0]._replace(blocks=size / block)


def _are_alike(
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


def _tiled_axis(eqn: Any, operands: Sequence[Fact], length: int) -> int | None:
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
