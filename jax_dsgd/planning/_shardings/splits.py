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


ELEMENTWISE = frozenset(
  'abs acos acosh add add_any and asin asinh atan atan2 atanh bessel_i0e '
  'bessel_i1e cbrt ceil clamp clz complex conj convert_element_type copy copy_p '
  'cos cosh device_put digamma div eq eq_to erf erf_inv erfc exp exp2 expm1 floor '
  'ge gt igamma igammac imag integer_pow is_finite le le_to lgamma log log1p '
  'logistic lt lt_to max min mul mulhi name ne neg nextafter not one_minus_square '
  'optimization_barrier or population_count pow random_clone random_fold_in '
  'random_seed real reduce_precision rem round rsqrt select_n shift_left '
  'shift_right_arithmetic shift_right_logical sign sin sinh sqrt square stage '
  'stop_gradient sub tan tanh threefry2x32 xor'.split()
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
    result: the shape of the first result.
  """
  if name in ELEMENTWISE:
    return _same_place(operands, result)
  rule = _RULES.get(name)
  return [] if rule is None else rule(params, operands, result)


def has_rule(name: str) -> bool:
  """Returns whether `splits_of` knows a primitive."""
  return name in ELEMENTWISE or name in _RULES


def of_shard_map(params: dict[str, Any]) -> dict[str, Split]:
  """Returns the split that a `jax.shard_map`, such as that of a kernel, makes along each axis."""

  def dimension(spec, axis):
    entries = [x if isinstance(x, tuple) else (x,) for x in spec]
    return next((d for d, names in enumerate(entries) if axis in names), None)

  splits = {}
  for axis in params['mesh'].axis_names:
    results = {dimension(spec, axis) for spec in params['out_specs']}
    if len(results) == 1 and None not in results:
      operands = tuple(dimension(spec, axis) for spec in params['in_specs'])
      splits[axis] = Split(operands, *results)
  return splits


def _same_place(operands: Sequence[Shape], result: Shape) -> list[Split]:
  """Each dimension of the result is that of all operands that are not broadcast along it."""
  return [
    Split(
      tuple(d if x[d : d + 1] == (size,) else None for x in operands),
      d,
    )
    for d, size in enumerate(result)
  ]


def _reduction(params, operands, result) -> list[Split]:
  dimensions = range(len(operands[0]))
  remaining = [d for d in dimensions if d not in params['axes']]
  return [
    Split((d,), remaining.index(d) if d in remaining else None)
    for d in dimensions
  ]


def _remaining(params, operands, result) -> list[Split]:
  """Splits the dimensions that an argmax or a squeeze keeps."""
  dropped = params.get('axes', params.get('dimensions'))
  remaining = [d for d in range(len(operands[0])) if d not in dropped]
  return [Split((d,), i) for i, d in enumerate(remaining)]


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
  elif params['feature_group_count'] == operands[0][channels]:  # depthwise
    splits.append(Split((channels, outputs), numbers.out_spec[1]))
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
  """Splits dimensions whose size does not change, as in a slice."""
  return [
    Split((d,) + (None,) * (len(operands) - 1), d)
    for d, size in enumerate(result)
    if operands[0][d : d + 1] == (size,)
  ]


def _pad(params, operands, result) -> list[Split]:
  return [
    Split((d, None), d)
    for d, padding in enumerate(params['padding_config'])
    if not any(padding)
  ]


def _window(params, operands, result) -> list[Split]:
  """Splits the dimensions along which a pooling layer does not pool."""
  return [
    split
    for split in _unchanged(params, operands, result)
    if params['window_dimensions'][split.result] == 1
  ]


def _update_slice(params, operands, result) -> list[Split]:
  return [
    Split((d, d) + (None,) * (len(operands) - 2), d)
    for d, size in enumerate(result)
    if operands[1][d] == size
  ]


def _along_others(params, operands, result) -> list[Split]:
  """Splits all dimensions but those along which an operation runs, such as a cumulative sum."""
  along = params.get(
    'dimensions', [params.get('axis', params.get('dimension'))]
  )
  return [
    Split((d,) * len(operands), d) for d in range(len(result)) if d not in along
  ]


def _stack(params, operands, result) -> list[Split]:
  return [
    Split((d,) * len(operands), d + (d >= params['axis']))
    for d in range(len(operands[0]))
  ]


def _unstack(params, operands, result) -> list[Split]:
  return [Split((d + (d >= params['axis']),), d) for d in range(len(result))]


def _random_bits(params, operands, result) -> list[Split]:
  """Each device draws its own part from the same key, as `jax_threefry_partitionable` does."""
  return [
    Split((d if d < len(operands[0]) else None,), d) for d in range(len(result))
  ]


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


def _scatter(params, operands, result) -> list[Split]:
  """Splits the examples of a batched update, and whole rows."""
  numbers = params['dimension_numbers']
  table, _, updates = operands
  index_places = [
    d for d in range(len(updates)) if d not in numbers.update_window_dims
  ]
  splits = [
    Split((row, d, index_places[d]), row)
    for row, d in zip(
      numbers.operand_batching_dims,
      numbers.scatter_indices_batching_dims,
      strict=True,
    )
  ]
  dropped = (*numbers.inserted_window_dims, *numbers.operand_batching_dims)
  kept = [d for d in range(len(table)) if d not in dropped]
  for d, place in zip(kept, numbers.update_window_dims, strict=True):
    if updates[place] == table[d]:
      splits.append(Split((d, None, place), d))
  return splits


_RULES: dict[str, Callable[[Any, Any, Any], list[Split]]] = {
  name: rule
  for rule, names in {
    _along_others: 'concatenate cumlogsumexp cummax cummin cumprod cumsum rev '
    'sort split top_k',
    _broadcast: 'broadcast_in_dim',
    _convolution: 'conv_general_dilated',
    _dot_general: 'dot_general',
    _gather: 'gather',
    _pad: 'pad',
    _random_bits: 'random_bits',
    _reduction: 'reduce_and reduce_max reduce_min reduce_or reduce_prod '
    'reduce_sum reduce_xor',
    _remaining: 'argmax argmin squeeze',
    _reshape: 'reshape',
    _scatter: 'scatter scatter-add scatter-max scatter-min scatter-mul',
    _stack: 'stack',
    _transpose: 'transpose',
    _unchanged: 'bitcast_convert_type dynamic_slice random_split random_unwrap '
    'random_wrap slice tile',
    _unstack: 'unstack',
    _update_slice: 'dynamic_update_slice',
    _window: 'reduce_window_max reduce_window_min reduce_window_sum',
  }.items()
  for name in names.split()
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
