"""Makes XLA follow a plan, with sharding constraints on values and their gradients."""

from __future__ import annotations

import contextlib
import functools
import itertools
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import jax
import numpy as np
from jax.sharding import (
  AbstractMesh,
  AxisType,
  Mesh,
  NamedSharding,
  PartitionSpec,
)

from jax_dsgd._internal import devices
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.planning._shardings import evaluate
from jax_dsgd.planning._shardings import program as program_lib
from jax_dsgd.planning._shardings.graph import Graph
from jax_dsgd.planning._shardings.layouts import SUM, Axis, Layout, conversion
from jax_dsgd.planning._shardings.step import Key

# The layouts through which an array passes, and those of its gradient
Constraint = tuple[tuple[PartitionSpec, ...], tuple[PartitionSpec, ...]]


def spec_of(layout: Layout, axes: tuple[Axis, ...]) -> PartitionSpec:
  """Returns a layout without sums as a PartitionSpec."""
  dimensions: list[list[str]] = [[] for _ in range(max(layout, default=-1) + 1)]
  for axis, d in zip(axes, layout, strict=True):
    if d >= 0:
      dimensions[d].append(axis.name)
  return PartitionSpec(
    *(
      tuple(names) if len(names) > 1 else names[0] if names else None
      for names in dimensions
    )
  )


def of_plan(graph: Graph, choice: np.ndarray) -> dict[Key, Constraint]:
  """Returns the constraints of each operand i and result ~i, by the place of its operation."""

  def path(link, is_backward):
    start, end = graph.conversion(link, is_backward, choice)
    steps = conversion(start, end, graph.axes)
    layouts = [start, *(step.layout for step in steps)]
    # XLA adds up at once what is a sum over devices.
    return tuple(spec_of(x, graph.axes) for x in layouts if SUM not in x)

  constraints = {}
  for key, link in graph.by_key.items():
    forward = path(link, False)
    backward = path(link, True) if link.times[1] else forward
    # A loop would stack a copy of the value for each further constraint.
    source = graph.nodes[link.source].operation.name
    is_parameter = source == 'entry' and not link.value.has_data
    if len(forward) == 1 and (source == 'shared' or is_parameter):
      forward = ()
    # XLA simplifies the sum of a product, unless a constraint is between them.
    target = graph.nodes[link.target].operation.name
    is_summed = (source, target) == ('dot_general', 'reduce_sum')
    if link.value.shape and not (
      is_summed and forward == backward == forward[:1]
    ):
      constraints[key] = forward, backward
  return constraints


@contextlib.contextmanager
def seeing(
  mesh: Mesh | AbstractMesh, axis_names: Collection[str]
) -> Iterator[None]:
  """Lets a model see these axes, and the others as workers."""
  types = {
    name: AxisType.Auto if name in axis_names else AxisType.Manual
    for name in mesh.axis_names
  }
  # Only the empty mesh may be followed by one of another size.
  use = jax.sharding.use_abstract_mesh
  with (
    use(AbstractMesh((), ())),
    use(mesh.abstract_mesh.update_axis_types(types)),
    devices.is_planned(True),
  ):
    yield


def constrained(
  function: Callable[..., Any],
  args: tuple[PyTree, ...],
  planned: Any,
  constraints: Mapping[Key, Constraint],
  mesh: Mesh | AbstractMesh,
) -> Callable[..., Any]:
  """Returns the function with constraints on its values.

  Args:
    function: the function.
    args: the arguments that it was planned for.
    planned: its closed jaxpr.
    constraints: those of `of_plan`.
    mesh: the devices.
  """
  shapes = jax.tree.map(np.shape, args)
  places = program_lib.places(*program_lib.live(planned.jaxpr))
  constrain = functools.partial(_apply, constraints, mesh)

  def run(*args):
    # Inside of `jax.shard_map`, the same program has other types.
    current = _current(mesh)
    with seeing(current, set(current.axis_names) - set(current.manual_axes)):
      program, result = jax.make_jaxpr(function, return_shape=True)(*args)
    if not _is_planned(program, places):
      return function(*args)
    results = evaluate.evaluate(program, jax.tree.leaves(args), constrain)
    return jax.tree.unflatten(jax.tree.structure(result), results)

  def checked(*args: PyTree) -> PyTree:
    if jax.tree.map(np.shape, args) != shapes:
      raise ValueError(
        f'ShardingPlan.function: arguments must have the planned shapes {shapes}, got '
        f'{jax.tree.map(np.shape, args)}'
      )
    current = _current(mesh)
    if current.manual_axes or not current.explicit_axes:
      return run(*args)
    with jax.sharding.use_abstract_mesh(current):
      return jax.sharding.auto_axes(run, out_sharding=PartitionSpec())(*args)

  return checked


def _is_planned(program: Any, planned: list[str]) -> bool:
  """Returns whether a program has the planned operations, and warns if not."""
  traced = program_lib.places(*program_lib.live(program.jaxpr))
  for expected, name in itertools.zip_longest(planned, traced):
    if name != expected:
      warnings.warn(
        f'ShardingPlan.function: runs without its constraints, because it has {name} in place '
        f'of the planned {expected}; call it with the planned dtypes, and inside of the workers '
        'if it was planned with axis_names',
        stacklevel=2,
      )
      return False
  return True


def _current(mesh: Mesh | AbstractMesh) -> AbstractMesh:
  """Returns the mesh of `jax.shard_map` or `jax.set_mesh`, and else the planned one."""
  current = jax.sharding.get_abstract_mesh()
  return mesh.abstract_mesh if current.empty else current


def _apply(
  constraints: Mapping[Key, Constraint],
  mesh: Mesh | AbstractMesh,
  place: int,
  number: int,
  x: jax.Array,
) -> jax.Array:
  """Applies the constraint of an operand or a result, if it has one."""
  if (place, number) not in constraints:
    return x
  forward, backward = constraints[place, number]
  if forward == backward and len(forward) == 1:
    return _constrain(x, forward, mesh)
  return _pass(x, forward, backward, mesh)


def _constrain(
  x: jax.Array, specs: tuple[PartitionSpec, ...], mesh: Mesh | AbstractMesh
) -> jax.Array:
  """Returns an array unchanged, after it had each layout in turn."""
  # Inside of `jax.shard_map`, JAX knows the mesh.
  is_inside = not jax.sharding.get_abstract_mesh().empty
  for i, spec in enumerate(specs):
    if i > 0:
      # Else XLA uses the new layout also where the old one is needed.
      x = jax.lax.optimization_barrier(x)
    x = jax.lax.with_sharding_constraint(
      x, spec if is_inside else NamedSharding(mesh, spec)
    )
  return x


@functools.partial(jax.custom_vjp, nondiff_argnums=(1, 2, 3))
def _pass(
  x: jax.Array,
  forward: tuple[PartitionSpec, ...],
  backward: tuple[PartitionSpec, ...],
  mesh: Mesh | AbstractMesh,
) -> jax.Array:
  """Constrains an array to some layouts in turn, and its gradient to others."""
  return _constrain(x, forward, mesh)


def _pass_forward(x, forward, backward, mesh):
  return _pass(x, forward, backward, mesh), None


def _pass_backward(forward, backward, mesh, _, gradient):
  return (_pass(gradient, backward, forward, mesh),)


_pass.defvjp(_pass_forward, _pass_backward)
