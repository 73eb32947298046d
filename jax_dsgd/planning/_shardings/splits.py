"""Along which dimensions an operation can be cut into equal parts, one per device.

A matrix product y[b, n] = sum_k x[b, k] w[k, n] has three such splits: b (data
parallel), n (column parallel) and k (row parallel, whose result is a sum over
devices).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

Shape = tuple[int, ...]


class Split(NamedTuple):
  """One way to cut an operation.

  An operand without the split dimension is whole on all devices, and its
  gradient is a sum over them. So is a result without it.
  """

  operands: tuple[int | None, ...]  # the dimension of each operand
  result: int | None  # the dimension of each result


_ELEMENTWISE = frozenset(
  'abs add add_any and atan2 cbrt ceil clamp convert_element_type copy copy_p '
  'cos cosh div eq erf erf_inv erfc exp exp2 expm1 floor ge gt integer_pow '
  'is_finite le log log1p logistic lt max min mul ne neg nextafter not '
  'optimization_barrier or population_count pow real reduce_precision rem round '
  'rsqrt select_n shift_left shift_right_arithmetic shift_right_logical sign sin '
  'sinh sqrt square stop_gradient sub tan tanh xor'.split()
)
_REDUCTIONS = frozenset(
  'reduce_sum reduce_max reduce_min reduce_and reduce_or'.split()
)


def splits_of(
  name: str,
  params: dict[str, Any],
  operands: Sequence[Shape],
  result: Shape,
) -> list[Split]:
  """Returns the splits of a primitive of JAX; none if it is not known.

  Args:
    name: the name of the primitive.
    params: its parameters.
    operands: their shapes.
    result: the shape of the result, or of each result.
  """
  if name in _ELEMENTWISE:
    return _same_place(operands, result)
  if name in _REDUCTIONS:
    return _reduction(params['axes'], operands[0])
  rule = _RULES.get(name)
  return [] if rule is None else rule(params, operands, result)


def _same_place(operands: Sequence[Shape], result: Shape) -> list[Split]:
  """Each dimension of the result is that of all operands; scalars have none."""
  return [
    Split(tuple(d if shape else None for shape in operands), d)
    for d in range(len(result))
  ]


def _reduction(axes: Sequence[int], operand: Shape) -> list[Split]:
  remaining = [d for d in range(len(operand)) if d not in axes]
  return [
    Split((d,), remaining.index(d) if d in remaining else None)
    for d in range(len(operand))
  ]


def _dot_general(params, operands, result) -> list[Split]:
  (left_sums, right_sums), (left_batch, right_batch) = params[
    'dimension_numbers'
  ]
  splits = [
    Split((left, right), i)
    for i, (left, right) in enumerate(zip(left_batch, right_batch, strict=True))
  ]
  place = len(splits)
  for d in range(len(operands[0])):
    if d not in (*left_sums, *left_batch):
      splits.append(Split((d, None), place))
      place += 1
  for d in range(len(operands[1])):
    if d not in (*right_sums, *right_batch):
      splits.append(Split((None, d), place))
      place += 1
  return splits + [
    Split((left, right), None)
    for left, right in zip(left_sums, right_sums, strict=True)
  ]


def _convolution(params, operands, result) -> list[Split]:
  """Splits examples and channels; pixels would need their neighbors."""
  numbers = params['dimension_numbers']
  batch, channels = numbers.lhs_spec[:2]
  outputs, inputs = numbers.rhs_spec[:2]
  splits = [Split((batch, None), numbers.out_spec[0])]
  if params['feature_group_count'] == params['batch_group_count'] == 1:
    splits.append(Split((None, outputs), numbers.out_spec[1]))
    splits.append(Split((channels, inputs), None))
  return splits


def _broadcast(params, operands, result) -> list[Split]:
  places = [int(d) for d in params['broadcast_dimensions']]
  splits = []
  for d in range(len(result)):
    source = places.index(d) if d in places else None
    if source is not None and operands[0][source] != result[d]:
      source = None
    splits.append(Split((source,), d))
  return splits


def _transpose(params, operands, result) -> list[Split]:
  return [Split((d,), i) for i, d in enumerate(params['permutation'])]


def _reshape(params, operands, result) -> list[Split]:
  """Splits the first dimension of each group of dimensions that are joined or cut."""
  # Dimensions of size 1 belong to no group.
  sources = [(d, size) for d, size in enumerate(operands[0]) if size != 1]
  targets = [(d, size) for d, size in enumerate(result) if size != 1]
  splits = []
  while sources and targets:
    d, before = sources.pop(0)
    place, after = targets.pop(0)
    splits.append(Split((d,), place))
    while before != after:
      if before < after:
        before *= sources.pop(0)[1]
      else:
        after *= targets.pop(0)[1]
  return splits


def _unchanged(params, operands, result) -> list[Split]:
  """Splits dimensions whose size does not change, as in a slice or a padded array."""
  return [
    Split((d,) + (None,) * (len(operands) - 1), d)
    for d, size in enumerate(result)
    if operands[0][d] == size
  ]


def _concatenate(params, operands, result) -> list[Split]:
  return [
    Split((d,) * len(operands), d)
    for d in range(len(result))
    if d != params['dimension']
  ]


def _along_others(params, operands, result) -> list[Split]:
  """Splits all dimensions but the one along which an operation runs, such as a cumulative sum."""
  along = params.get('axis', params.get('dimension'))
  return [
    Split((d,) * len(operands), d) for d in range(len(result)) if d != along
  ]


def _squeeze(params, operands, result) -> list[Split]:
  remaining = [
    d for d in range(len(operands[0])) if d not in params['dimensions']
  ]
  return [Split((d,), i) for i, d in enumerate(remaining)]


def _gather(params, operands, result) -> list[Split]:
  """Splits the indices, whole rows, and the table, whose devices then add what they find."""
  numbers = params['dimension_numbers']
  sizes = params['slice_sizes']
  table, indices = operands
  index_places = [d for d in range(len(result)) if d not in numbers.offset_dims]
  splits = []
  for d in range(len(indices) - 1):
    row = None
    if d in numbers.start_indices_batching_dims:
      batch = numbers.start_indices_batching_dims.index(d)
      row = numbers.operand_batching_dims[batch]
    splits.append(Split((row, d), index_places[d]))

  dropped = (*numbers.collapsed_slice_dims, *numbers.operand_batching_dims)
  kept = [d for d in range(len(table)) if d not in dropped]
  for d, place in zip(kept, numbers.offset_dims, strict=True):
    if sizes[d] == table[d]:
      splits.append(Split((d, None), place))
  return splits + [Split((d, None), None) for d in numbers.collapsed_slice_dims]


_RULES: dict[str, Callable[[Any, Any, Any], list[Split]]] = {
  'broadcast_in_dim': _broadcast,
  'concatenate': _concatenate,
  'conv_general_dilated': _convolution,
  'cumlogsumexp': _along_others,
  'cummax': _along_others,
  'cumsum': _along_others,
  'dot_general': _dot_general,
  'gather': _gather,
  'pad': _unchanged,
  'reshape': _reshape,
  'slice': _unchanged,
  'sort': _along_others,
  'squeeze': _squeeze,
  'transpose': _transpose,
}


def parts(split: Split, operands: Sequence[Shape], result: Shape) -> int:
  """Returns the largest number of equal parts, of which all smaller ones are divisors."""
  sizes = [
    shape[d]
    for shape, d in zip(operands, split.operands, strict=True)
    if d is not None
  ]
  if split.result is not None:
    sizes.append(result[split.result])
  return math.gcd(*sizes)
