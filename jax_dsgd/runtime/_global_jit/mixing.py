"""Which of JAX's operations are known to treat each example alone. All others are refused."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from fractions import Fraction
from typing import Any

from jax_dsgd._internal.unstable import batching
from jax_dsgd.runtime._global_jit import axes, facts
from jax_dsgd.runtime._global_jit.facts import Fact

_LAYOUTS = {
  *'broadcast_in_dim concatenate convert_element_type copy reshape reshard'.split(),
  *'sharding_constraint squeeze stack stop_gradient tile transpose'.split(),
}
# These act along no axis, or show it in their shapes, their indices or `keeps_order`.
_ALONG_NONE = {
  *facts.LINEAR,
  *facts.INDEXED,
  *facts.NONLINEAR,
  *facts.HOMOGENEOUS,
  *facts.COMPARISONS,
  *'and argmax argmin bitcast_convert_type clz complex conj div dot_general eq_to'.split(),
  *'imag le_to lt_to mul mulhi not or population_count sign threefry2x32 xor'.split(),
  *'reduce reduce_and reduce_or reduce_prod reduce_xor layout_constraint'.split(),
  *'custom_linear_solve triangular_solve ragged_dot_general ffi_call'.split(),
  *'all_to_all pbroadcast pmax pmin ppermute ragged_all_to_all reduce_scatter'.split(),
  *'addupdate get new_ref swap'.split(),
}
_ALSO = 'all_gather dot_product_attention random_ scaled_matmul scatter shift_ unreduced_'
_OF_MATRICES = {
  *'cholesky eig eigh geqp3 geqrf hessenberg householder_product lu qr schur svd'.split()
}


def _along(eqn: Any, i: int) -> Collection[int] | None:
  """Returns the axes of operand i along which an operation joins entries; None if unknown."""
  name, params, shape = eqn.primitive.name, eqn.params, eqn.invars[i].aval.shape
  last = range(len(shape))[::-1]
  if name.startswith(('cum', 'sort', 'top_k', 'approx_top_k')):
    return [params.get(x) for x in ('axis', 'dimension', 'reduction_dimension')]
  if name == 'rev':
    return params['dimensions']
  if name == 'fft':
    return last[: len(params['fft_lengths'])]
  if name == 'conv_general_dilated':
    return params['dimension_numbers'][i][2:]
  if 'window_dimensions' in params:
    windows = zip(
      params['window_dimensions'], params['window_strides'], strict=True
    )
    return [k for k, x in enumerate(windows) if max(x) > 1]
  if name == 'gather' and i == 0:
    return [k for k, n in enumerate(params['slice_sizes']) if 1 < n < shape[k]]
  if name in _OF_MATRICES:
    return last[: 1 if i else 2]
  if name in ('lu_pivots_to_permutation', 'tridiagonal_solve'):
    return last[: 2 if i == 3 else 1]
  is_listed = name in _ALONG_NONE or name.startswith(tuple(_ALSO.split()))
  return () if is_listed or _is_entrywise(eqn.primitive) else None


def _is_entrywise(primitive: Any) -> bool:
  """Whether JAX batches a primitive as an entrywise one. Each release adds some."""
  rule = batching.fancy_primitive_batchers.get(primitive)
  name = getattr(getattr(rule, 'func', None), '__name__', '')
  return name in ('vectorized_batcher', 'broadcast_batcher')


def mixes(eqn: Any, before: Sequence[int | None]) -> bool:
  """Whether an operation acts along these axes of its operands, as a sort or a convolution may."""
  return any(
    axis in (_along(eqn, i) or ())
    for i, axis in enumerate(before)
    if axis is not None
  )


def is_unlisted(eqn: Any, twin: Any, before: Sequence[int | None]) -> bool:
  """Whether JAX runs something on examples of which nothing is known here, such as a callback."""
  if (
    eqn.primitive.name == 'pallas_call'
  ):  # Equal blocks hold the same examples in both traces.
    own, whole = (
      [v.aval.shape for v in x.params['jaxpr'].invars] for x in (eqn, twin)
    )
    return own != whole
  operands = (i for i, axis in enumerate(before) if axis is not None)
  return any(_along(eqn, i) is None for i in operands) and facts.is_known(
    eqn.primitive
  )


def are_misaligned(
  eqn: Any, operands: Sequence[Fact], before: Sequence[Any]
) -> bool:
  """Whether operands hold their examples in different orders, as after `tile` and `repeat`."""
  is_joined = (
    eqn.primitive.name == 'concatenate' and eqn.params['dimension'] in before
  )
  if is_joined or (before and before[0] in axes.indexed(eqn)):
    return False
  both = facts.ORDERED | facts.AXIS
  return len({x.blocks for x in operands if x.bits & both == both}) > 1


def keeps_order(
  eqn: Any, old: Fact, new: Fact, before: Sequence[Any], i: int, axis: int
) -> bool:
  """Whether result i of a forward operation has whole blocks of examples along its axis."""
  name, shape = eqn.primitive.name, eqn.outvars[i].aval.shape
  if new.bits & facts.GROUPED:
    # The axis of the parts must stay before that of the examples, and nothing may act along it.
    earlier = (
      mixes(eqn, [k if at else None for at in before]) for k in range(axis)
    )
    if any(earlier) or math.prod(shape[:axis]) % new.blocks.denominator:
      return False
  if name == 'reshape':
    return new.blocks.denominator > 1 or shape[axis] % new.blocks == 0
  if name == 'dynamic_update_slice':
    return (
      eqn.invars[1].aval.shape[axis] == shape[axis] and before[1] is not None
    )
  if name not in (*axes.CUTS, 'pad') or before[0] is None:
    return True
  length = eqn.invars[0].aval.shape[before[0]]
  if length == shape[axis]:
    return name != 'pad' or not any(eqn.params['padding_config'][axis])
  if name == 'pad':
    start, end, between = eqn.params['padding_config'][axis]
    return min(start, end) >= 0 and not between and not start % length
  if name == 'dynamic_slice' or new.blocks.denominator > 1:
    return False
  starts = eqn.params.get('start_indices') or (0,) * len(shape)
  start = sum(eqn.params['sizes'][:i]) if name == 'split' else starts[axis]
  stride = (eqn.params.get('strides') or (1,) * len(shape))[axis]
  return start % (Fraction(length) / old.blocks) < stride


def span_of(eqn: Any, operands: Sequence[Fact], made_by: dict[int, Any]) -> int:
  """Returns the `Fact.span` of a result. A position that is shifted is that of another example."""
  name, spans = eqn.primitive.name, [x.span for x in operands]
  if name in _LAYOUTS or not any(spans):
    return facts.join(operands).span
  # NumPy's indexing adds the length to negative indices.
  if name == 'select_n':
    test: Any = made_by.get(id(eqn.invars[0]))
    is_negative = (
      test
      and test.primitive.name == 'lt'
      and getattr(test.invars[1], 'val', 1) == 0
    )
    return spans[1] if is_negative and test.invars[0] is eqn.invars[1] else 0
  if name not in ('mul', 'add') or all(spans):
    return 0
  # A flat index multiplies the position by the length of a row, and adds a column.
  other = spans.index(0)
  if name == 'add':
    # Some libraries add the start of an `arange` even if it is 0.
    is_zero = getattr(eqn.invars[other], 'val', 1) == 0
    return max(spans) if is_zero or operands[other].bits & facts.BATCH else 0
  return max(max(spans) * int(getattr(eqn.invars[other], 'val', 0)), 0)
