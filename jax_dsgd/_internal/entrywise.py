"""Finds out whether a transform computes on parts of leaves what it does on whole ones.

Private to the library. The parts are the shards of `Workers.per_shard`, or the
chunks of `transforms.sharded`. The transform is traced for both shapes, and
nothing is computed. Only the lengths along which it combines entries, as a norm
does, and its constants, such as a fan-in, can make the results differ.
"""

from __future__ import annotations

import collections
import math
import warnings
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend import core

from jax_dsgd import collectives
from jax_dsgd._internal import dataflow, jaxprs, leaves, shards
from jax_dsgd._internal.leaves import PyTree

Program = Any  # a jaxpr
# Returns the equations of a program that are compared.
Selection = Callable[[Program], Sequence[Any]]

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
# Primitives that only move entries
_MOVES = ('concatenate', 'reshape', 'split')


class Operation(NamedTuple):
  """An operation whose result may depend on the shapes of leaves.

  Attributes:
    primitive: its name.
    detail: the lengths along which it combines entries, or a constant operand.
    is_matrix_product: whether it multiplies matrices.
  """

  primitive: str
  detail: Hashable
  is_matrix_product: bool


def trace(
  tx: optax.GradientTransformationExtraArgs,
  like: PyTree,
  axis_name: collectives.Axes,
  extra: Mapping[str, Any],
) -> Program | None:
  """Returns the program from a tree to the updates of a transform's second step.

  Two steps show what acts through the state.

  Args:
    tx: the transform.
    like: the shapes of its parameters.
    axis_name: the workers' axis, which must be bound.
    extra: further arguments of `update`. Functions, which need whole
      parameters, are dropped.

  Returns:
    None if it fails, for example without an argument or on these shapes.
  """

  @jax.jit
  def step(x, state):
    arguments = {k: zeros(v) for k, v in extra.items() if not callable(v)}
    return tx.update(x, state, x, **arguments)

  def two_steps(x):
    x = collectives.vary(x, axis_name)
    _, state = step(x, tx.init(x))
    return step(x, state)[0]

  try:
    with warnings.catch_warnings(action='ignore'):
      return jax.make_jaxpr(two_steps)(
        jax.tree.map(leaves.shape_of, like)
      ).jaxpr
  except Exception:  # An error that matters is raised again when it runs.
    return None


def zeros(like: PyTree) -> PyTree:
  """Returns a tree with zeros in place of arrays, of their shapes and dtypes only."""
  return jax.tree.map(
    lambda x: jnp.zeros(x.shape, x.dtype) if leaves.is_array(x) else x, like
  )


def _beside_exchange(program: Program) -> list[Any]:
  """Selects the equations that are not part of an exchange."""
  return [eqn for eqn in program.eqns if not _is_in_exchange(eqn)]


def differences(
  on_parts: Program, on_leaves: Program, select: Selection = _beside_exchange
) -> list[Operation]:
  """Returns the operations that only one program has. Without any, results are equal."""
  first = collections.Counter(_operations(on_parts, select))
  second = collections.Counter(_operations(on_leaves, select))
  return list((first - second) + (second - first))


def within_worker(axis_name: str) -> Selection:
  """Selects the arithmetic that no collective completes, as a sum completes a norm."""

  def communicates(eqn):
    return collectives.is_collective(eqn, axis_name)

  def select(program):
    # Backward: drop what only the collectives use.
    needed = set(jaxprs.variables(program.outvars))
    local = []
    for eqn in reversed(program.eqns):
      if needed.intersection(eqn.outvars) and not communicates(eqn):
        needed.update(jaxprs.variables(eqn.invars))
        local.append(eqn)

    # Forward: drop the scalars that follow from their results, such as a mean.
    reduced = {
      v for eqn in program.eqns if communicates(eqn) for v in eqn.outvars
    }
    selected = []
    for eqn in reversed(local):
      operands = jaxprs.variables(eqn.invars)
      if reduced.intersection(operands) and not _shapes(eqn):
        reduced.update(eqn.outvars)
      elif eqn.primitive.name not in _MOVES:
        selected.append(eqn)
    return selected

  return select


def joins_leaves(program: Program) -> bool:
  """Whether a transform combines leaves outside of its exchange, as a global norm does."""
  inputs = frozenset(program.invars)
  sources = _Sources()
  results = sources.run(program, [frozenset([v]) for v in program.invars])
  before_exchange = any(len(x & inputs) > 1 for x in sources.seen)
  after_exchange = sum(map(len, results)) > len(frozenset().union(*results))
  return before_exchange or after_exchange


class _Sources(dataflow.Sets):
  """The leaves that each value depends on. `seen` collects all such sets."""

  def __init__(self):
    super().__init__()
    self.seen: set[frozenset[Any]] = set()
    self._callers: list[Any] = []

  def choice(self, eqn: Any, condition: Any, cases: Sequence[Any]) -> Any:
    return self.join(cases)

  def primitive(self, eqn: Any, operands: list[Any]) -> list[Any]:
    if len(operands) == len(eqn.outvars):  # Such as a barrier
      return operands
    return [self.join(operands)] * len(eqn.outvars)

  def equation(self, eqn: Any, operands: list[Any]) -> list[Any]:
    self._callers.append(eqn)
    if _is_in_exchange(eqn):
      # An exchange packs leaves together, so each array from it is a new leaf.
      results = [
        frozenset([(*self._callers, v)] if v.aval.shape else [])
        for v in eqn.outvars
      ]
    else:
      results = super().equation(eqn, operands)
    self._callers.pop()
    self.seen.update(results)
    return results


def _operations(
  program: Program, select: Selection, operands: Sequence[Hashable] = ()
) -> Iterator[Operation]:
  """Yields what a program may owe to the shapes of its inputs.

  Args:
    program: the program.
    select: which of its equations count.
    operands: which constants its last inputs are; None for other values.
  """
  known = {v: v.aval.shape for v in program.constvars}
  known.update(zip(program.invars[::-1], operands[::-1], strict=False))

  def constant(v):
    if v.aval.dtype == np.uint32:  # Byte counts
      return None
    if isinstance(v, core.Literal):
      return np.asarray(v.val).tobytes()
    return known.get(v)

  for eqn in select(program):
    name = eqn.primitive.name
    constants = [constant(v) for v in eqn.invars]
    inner = []
    if name.startswith(_OPAQUE):
      details = [tuple(_shapes(eqn))]
    elif inner := _inner_programs(eqn):
      details = [eqn.params['length']] if name == 'scan' else []
    else:
      details = [x for x in constants if x is not None]
      if name not in _LAYOUT and (lengths := _combined_lengths(eqn)):
        details.append(tuple(lengths))
    if not details and not inner:
      continue

    is_product = name == 'dot_general' and eqn.outvars[0].aval.ndim > 1
    for detail in details:
      yield Operation(name, detail, is_product)
    for called in inner:
      yield from _operations(called, select, constants)


def _inner_programs(eqn: Any) -> list[Program]:
  """Returns the functions, branches or loop bodies that an equation runs."""
  if eqn.primitive.name.startswith(('scatter', 'reduce')):
    return []
  return list(core.jaxprs_in_params(eqn.params))


def _is_in_exchange(eqn: Any) -> bool:
  scopes = str(eqn.source_info.name_stack).split('/')
  return any(x in shards.SCOPES for x in scopes)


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
      shape = max(shapes, key=len)  # The axis of a stack is one of its result.
      lengths = [shape[axis] for axis in axes if not isinstance(axis, str)]
      is_reduction = eqn.primitive.name.startswith('reduce')
      return [math.prod(lengths)] if is_reduction else lengths
  if len(set(map(len, shapes))) > 1:
    return shapes
  by_axis = zip(*shapes, strict=True)
  if 'slice' in eqn.primitive.name:
    return [lengths for lengths in by_axis if len(set(lengths)) > 1]
  # Operands of length 1 are broadcast.
  return [lengths for lengths in by_axis if set(lengths) - {1, lengths[-1]}]
