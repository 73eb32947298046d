"""Which of JAX's operations are known to treat each example alone. All others are refused."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from fractions import Fraction
from typing import Any

from jax_dsgd._internal.unstable import batching
from jax_dsgd.runtime._global_jit import axes, facts
from jax_dsgd.runtime._global_jit.facts import Fact

# These act along no axis, or show it in their shapes, their indices or `keeps_order`.
_ALONG_NONE = {
  *facts.LINEAR,
  *facts.INDEXED,
  *facts.NONLINEAR,
  *facts.HOMOGENEOUS,
  *facts.COMPARISONS,
  *'and argmax argmin bitcast_convert_type clz complex conj div eq_to'.split(),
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
  if name == 'dot_general':
    return params['dimension_numbers'][0][i]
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
    axis == axes.IRREGULAR or axis in (_along(eqn, i) or ())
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


def orders(
  eqn: Any, operands: Sequence[Fact], before: Sequence[Any]
) -> set[Fraction]:
  """Returns the `blocks` of the operands that must hold their examples in the same order."""
  is_joined = (
    eqn.primitive.name == 'concatenate' and eqn.params['dimension'] in before
  )
  if is_joined or (before and before[0] in axes.indexed(eqn)):
    return set()
  both = facts.ORDERED | facts.AXIS
  return {x.blocks for x in operands if x.bits & both == both}


def keeps_order(
  eqns: tuple[Any, Any],
  old: Fact,
  new: Fact,
  before: Sequence[Any],
  i: int,
  axis: int,
) -> bool:
  """Whether result i of a forward operation has whole blocks of examples along its axis."""
  eqn, twin = eqns
  name, shape = eqn.primitive.name, eqn.outvars[i].aval.shape
  if name == 'reshape':
    if new.blocks.denominator == 1:
      return shape[axis] % new.blocks == 0
    count = old.blocks / new.blocks
    is_first = axis == 1 and not old.bits & facts.GROUPED
    return count == 1 or is_first and shape[0] == count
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
  start, other = (_start(x, i, axis) for x in eqns)
  stride = (eqn.params.get('strides') or (1,) * len(shape))[axis]
  offset = start % (Fraction(length) / old.blocks)
  count = twin.invars[0].aval.shape[before[0]] // length
  return offset < stride and other - offset == count * (start - offset)


def _start(eqn: Any, i: int, axis: int) -> int:
  """Returns where result i of a cut begins."""
  name = eqn.primitive.name
  if name == 'split':
    return sum(eqn.params['sizes'][:i])
  return eqn.params['start_indices'][axis] if name == 'slice' else 0
