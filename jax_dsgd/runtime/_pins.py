"""Warns of shardings that make XLA gather a state or a model from all workers.

A tracer does not know what the enclosing `jit` has pinned. So the check is a
primitive that computes nothing, and reads the program's signature when it is lowered.
"""

from __future__ import annotations

import re
import warnings
from typing import Any

import jax
import jax.core
from jax.extend import core

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.unstable import ad, batching, mlir
from jax_dsgd.runtime._axis import WorkerAxis

Shape = tuple[int, ...]

_DIMENSIONS = re.compile(r'#sdy\.sharding<.*?, \[(\{.*\})?\]')


def checked(
  workers: WorkerAxis,
  rows: PyTree,
  params: PyTree,
  *,
  fix: str,
  inputs: bool = False,
) -> PyTree:
  """Returns the rows. Warns if they are not sharded by worker, or if the parameters are.

  Args:
    workers: the workers.
    rows: a state with one row per worker.
    params: the one copy of the parameters.
    fix: what to do about the rows.
    inputs: whether to check the rows among the program's arguments too, and not only among
      its results. They show the effect of a constraint in the previous step.
  """
  arrays, structure = jax.tree.flatten(rows)
  if workers.mesh is None or workers.count == 1 or not arrays:
    return rows
  largest = max(range(len(arrays)), key=lambda i: arrays[i].size)
  if _CAN_CHECK and isinstance(arrays[largest], jax.core.Tracer):
    arrays[largest] = _check.bind(
      arrays[largest],
      rows=arrays[largest].shape,
      params=tuple(x.shape for x in jax.tree.leaves(leaves.arrays(params))),
      axes=tuple(name for name, size in workers.axes.items() if size > 1),
      fix=fix,
      inputs=inputs,
    )
  return structure.unflatten(arrays)


def _lower(
  ctx: Any,
  x: Any,
  *,
  rows: Shape,
  params: tuple[Shape, ...],
  axes: tuple[str, ...],
  fix: str,
  inputs: bool,
) -> list[Any]:
  main = ctx.module_context.module.body.operations[0]
  arguments = _shardings(main, main.type.inputs, 'arg_attrs')
  results = _shardings(main, main.type.results, 'res_attrs')

  def names_axis(dimensions):
    return any(f'"{axis}"' in ''.join(dimensions) for axis in axes)

  # Arrays are told by their shapes, so all arrays of a shape must be affected.
  if any(
    rows in side and all(x and not names_axis(x[:1]) for x in side[rows])
    for side in (results, arguments)[: 1 + inputs]
  ):
    warnings.warn(
      f"the optimizer's state is not sharded over the workers' axis {axes[0]!r}, so XLA may "
      f'gather the state of all workers in every step: {fix}',
      stacklevel=2,
    )
  if any(all(map(names_axis, arguments.get(x, [[]]))) for x in params):
    warnings.warn(
      f"parameters are sharded over the workers' axis {axes[0]!r}, so every step gathers them "
      'from all workers: give the workers a mesh axis of their own',
      stacklevel=2,
    )
  return [x]


def _shardings(
  main: Any, types: Any, name: str
) -> dict[Shape, list[list[str]]]:
  """Returns by shape the mesh axes of each array's dimensions; [] where XLA chooses."""
  by_shape: dict[Shape, list[list[str]]] = {}
  if name in main.attributes:
    for array, attributes in zip(types, main.attributes[name], strict=True):
      found = _DIMENSIONS.search(str(attributes))
      dimensions = re.findall(r'\{[^}]*\}', found[1] or '') if found else []
      shape = tuple(getattr(array, 'shape', ()))
      by_shape.setdefault(shape, []).append(dimensions)
  return by_shape


_check = core.Primitive('check_shardings')
_check.def_impl(lambda x, **_: x)
_check.def_abstract_eval(lambda x, **_: x)
if _CAN_CHECK := bool(ad and batching and mlir):
  ad.deflinear2(_check, lambda cotangent, x, **_: [cotangent])
  batching.defvectorized(_check)
  mlir.register_lowering(_check, _lower, cacheable=False)
