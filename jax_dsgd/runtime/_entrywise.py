"""Finds out whether a function computes on a shard what it computes on whole leaves."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import numpy as np
from jax.extend import core

from jax_dsgd import shards

# Primitives that keep entries apart, although shapes change
_LAYOUT = ('broadcast_in_dim', 'optimization_barrier', 'squeeze', 'transpose')
# Primitives that combine entries, although shapes may stay the same
_OPAQUE = (
  'cholesky',
  'conv_general_dilated',
  'fft',
  'ffi_call',
  'pallas_call',
  'pure_callback',
  'random_bits',
  'reduce_window',
  'triangular_solve',
)


def signature(
  jaxpr: Any, operands: Sequence[Hashable] = ()
) -> Iterator[Hashable]:
  """Yields what a program may owe to the shapes of its inputs, apart from its exchange.

  These are the lengths of the axes along which it combines entries, as a norm
  does, and its constants, such as a fan-in. If they are the same for a shard
  as for whole leaves, then so is the result.

  Args:
    jaxpr: the program.
    operands: which constants its last inputs are; None for other values.
  """
  known = {v: v.aval.shape for v in jaxpr.constvars}
  known.update(zip(jaxpr.invars[::-1], operands[::-1], strict=False))

  def constant(v):
    if v.aval.dtype == np.uint32:  # Byte counts
      return None
    if isinstance(v, core.Literal):
      return np.asarray(v.val).tobytes()
    return known.get(v)

  for eqn in jaxpr.eqns:
    if shards.SCOPE in str(eqn.source_info.name_stack).split('/'):
      continue
    name = eqn.primitive.name
    constants = [constant(v) for v in eqn.invars]
    inner = list(core.jaxprs_in_params(eqn.params))
    if name.startswith(_OPAQUE):
      yield name, *_shapes(eqn)
    elif inner and not name.startswith(('scatter', 'reduce')):
      if name == 'scan':
        yield name, eqn.params['length']
      for program in inner:
        yield from signature(program, constants)
    else:
      yield from ((name, x) for x in constants if x is not None)
      if name not in _LAYOUT and (lengths := _combined_lengths(eqn)):
        yield name, *lengths


def _shapes(eqn: Any) -> list[tuple[int, ...]]:
  """Returns the shapes of operands and results, without scalars."""
  return [v.aval.shape for v in (*eqn.invars, *eqn.outvars) if v.aval.shape]


def _combined_lengths(eqn: Any) -> list[Any]:
  """Returns the lengths of the axes along which an operation is not entrywise."""
  shapes = _shapes(eqn)
  if not shapes:
    return []
  if eqn.primitive.name == 'dot_general':
    (contracted, _), _ = eqn.params['dimension_numbers']
    return [shapes[0][axis] for axis in contracted]
  for key in ('axes', 'axis', 'dimension', 'dimensions'):
    if (axes := eqn.params.get(key)) is not None:
      axes = axes if isinstance(axes, (tuple, list)) else (axes,)
      return [shapes[0][axis] for axis in axes if not isinstance(axis, str)]
  if len(set(map(len, shapes))) > 1:
    return shapes
  by_axis = zip(*shapes, strict=True)
  if 'slice' in eqn.primitive.name:
    return [lengths for lengths in by_axis if len(set(lengths)) > 1]
  # Operands of length 1 are broadcast.
  return [lengths for lengths in by_axis if set(lengths) - {1, lengths[-1]}]
