"""Plans how the arrays of a training step are split over the devices of a mesh."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from jax_dsgd import checks
from jax_dsgd.leaves import PyTree
from jax_dsgd.planning._shardings import evaluate
from jax_dsgd.planning._shardings import program as program_lib
from jax_dsgd.planning._shardings.graph import Graph
from jax_dsgd.planning._shardings.layouts import SUM, Axis, Layout, conversion

# The options of an operation grow exponentially with the axes.
_MOST_AXES = 2
# The layouts through which an array passes, and those of its gradient
Constraint = tuple[tuple[PartitionSpec, ...], tuple[PartitionSpec, ...]]


class PlannedCollective(NamedTuple):
  """A collective that the compiled step of a plan needs."""

  kind: str  # as XLA names it
  axis_names: tuple[str, ...]  # the axes of the mesh that it runs over
  nbytes: int  # of its operand on one device, as `ledger.collectives` counts
  times: int  # per step, in a loop


@dataclasses.dataclass(frozen=True, eq=False)
class ShardingPlan:
  """How the arrays of a training step are split, and what the step costs.

  Attributes:
    specs: for each argument of the function, its tree of PartitionSpecs. They
      are the `in_shardings` of `jax.jit`, and the `specs` of
      `Workers.replicate`.
    function: the function with sharding constraints on the values in between.
      From the specs alone, XLA may choose other collectives. It takes arguments
      of the planned shapes, and has derivatives in reverse mode.
    collectives: what one step sends, with its gradients. A reduce-scatter may
      be compiled as an all-reduce of the same operand. What `jax.checkpoint`
      sends again is not counted.
    seconds: of a step: computation and communication, one after the other.
    data_parallel_seconds: the same for plain data parallelism.
    memory: bytes per device.
  """

  specs: tuple[PyTree, ...]
  function: Callable[..., Any]
  collectives: tuple[PlannedCollective, ...]
  seconds: float
  data_parallel_seconds: float
  memory: float


def plan_shardings(
  function: Callable[..., Any],
  *args: PyTree,
  mesh: Mesh | AbstractMesh,
  flops: float,
  bandwidth: float | Mapping[str, float],
  latency: float = 0.0,
  memory: float | None = None,
  axis_names: Sequence[str] | None = None,
) -> ShardingPlan:
  """Plans how parameters, inputs and all values in between are split over a mesh.

      seconds = sum of flops / devices + sum of conversions between layouts

  Along each axis of the mesh, an operation is split along one dimension, or
  runs on all devices. A matrix product may be split along its rows, its columns
  (data and column parallel), or the sum (row parallel). Where two operations
  disagree, the value between them is converted, and its gradient on the way
  back. The plan is the cheapest for chains of layers and for networks whose
  branches join again, by dynamic programming. For others it is a local optimum,
  by coordinate descent.

  Known operations are matrix products, convolutions, embeddings, reductions,
  reshapes, those that work entry by entry, and `jax.lax.scan` over any of them.
  Any other needs whole operands.
  A sum over devices is computed at once, as XLA does; in the paper it may pass
  through further linear layers.

  Args:
    function: returns the loss. A step computes its gradient with respect to
      the first argument.
    args: its arguments: trees of arrays, or of their shapes.
    mesh: the devices.
    flops: operations per second of one device.
    bandwidth: bytes per second of a link; one number, or one for each axis.
    latency: seconds before a message starts to arrive.
    memory: bytes per device, for the arguments, the gradient and two moments of
      each parameter, and the results of products, which the backward pass
      needs. None for no limit.
    axis_names: the one or two axes to split over; None for all. For workers
      that are slices of a mesh, all but the workers' axis.

  Raises:
    ValueError: a number out of range, an unknown axis, or a model that does not
      fit into the memory.

  >>> def loss(params, x):
  ...   return jnp.sum(jnp.tanh(x @ params['in']) @ params['out'])
  >>> params = {'in': jnp.zeros((1024, 4096)), 'out': jnp.zeros((4096, 1024))}
  >>> mesh = jax.sharding.AbstractMesh((8,), ('model',))
  >>> plan = plan_shardings(
  ...   loss, params, jnp.zeros((256, 1024)), mesh=mesh, flops=1e12, bandwidth=1e10
  ... )
  >>> plan.specs[0]
  {'in': P(None, 'model'), 'out': P('model',)}

  Reference: Chen et al., "AutoDDL: Automatic Distributed Deep Learning with
    Near-Optimal Bandwidth Cost", arXiv 2301.06813.
  """
  axes = _axes(mesh, axis_names, bandwidth, latency)
  flops = checks.number('plan_shardings: flops', flops, above=0)
  if memory is not None:
    memory = checks.number('plan_shardings: memory', memory, above=0)
  program = jax.make_jaxpr(function)(*args)
  operations, results = program_lib.trace(
    program, len(jax.tree.leaves(args[:1]))
  )
  # Choose a layout for each operation.
  graph = Graph(operations, results, axes, flops)
  choice = graph.choose(memory)
  needed = graph.memory(choice)
  if memory is not None and needed > memory:
    raise ValueError(
      f'plan_shardings: memory must be at least {needed:.4g} bytes per device for this function, '
      f'got {memory:.4g}'
    )

  specs = [
    _spec(node.result()[option], axes)
    for node, option in zip(graph.nodes, choice, strict=True)
    if node.operation.name == 'argument'
  ]
  return ShardingPlan(
    specs=jax.tree.unflatten(jax.tree.structure(args), specs),
    function=_constrained(function, args, _constraints(graph, choice), mesh),
    collectives=tuple(_collectives(graph, choice)),
    seconds=graph.total_seconds(choice),
    data_parallel_seconds=graph.total_seconds(graph.data_parallel()),
    memory=needed,
  )


def _axes(
  mesh: Mesh | AbstractMesh,
  names: Sequence[str] | None,
  bandwidth: float | Mapping[str, float],
  latency: float,
) -> tuple[Axis, ...]:
  """Returns the axes to split over, with their links."""
  names = mesh.axis_names if names is None else names
  latency = checks.number('plan_shardings: latency', latency, at_least=0)
  axes = []
  for name in names:
    checks.choice('plan_shardings: axis_names', name, mesh.axis_names)
    speed = bandwidth
    if isinstance(bandwidth, Mapping):
      checks.choice('plan_shardings: bandwidth', name, bandwidth)
      speed = bandwidth[name]
    speed = checks.number('plan_shardings: bandwidth', speed, above=0)
    if mesh.shape[name] > 1:
      axes.append(Axis(name, mesh.shape[name], latency, speed))
  if len(axes) > _MOST_AXES:
    raise ValueError(
      f'plan_shardings: axis_names must be at most {_MOST_AXES} axes to split over, got '
      f'{[axis.name for axis in axes]}'
    )
  return tuple(axes)


def _spec(layout: Layout, axes: tuple[Axis, ...]) -> PartitionSpec:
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


def _collectives(
  graph: Graph, choice: np.ndarray
) -> Iterator[PlannedCollective]:
  """Yields what a step sends."""
  for link in graph.links:
    for source, target in graph.conversions(link, choice):
      for step in conversion(source, target, graph.axes):
        if step.kind != 'slice':
          yield PlannedCollective(
            kind=step.kind,
            axis_names=tuple(graph.axes[a].name for a in step.axes),
            nbytes=round(step.fraction * link.value.nbytes),
            times=link.times,
          )


def _constraints(
  graph: Graph, choice: np.ndarray
) -> dict[tuple[int, int], Constraint]:
  """Returns the constraints of each operand i and result ~i, by the place of its operation."""
  constraints = {}
  for link in graph.links:
    source = graph.nodes[link.source].operation
    target = graph.nodes[link.target].operation
    if not link.value.shape:
      continue
    if target.place is not None:
      key = target.place, link.operand
    elif target.name == 'copy' and source.place is not None:
      key = source.place, ~source.results.index(link.value)
    else:
      continue
    # XLA adds up at once what is a sum over devices.
    paths = [
      [start, *(step.layout for step in conversion(start, end, graph.axes))]
      for start, end in graph.conversions(link, choice)
    ]
    forward, backward = [
      tuple(_spec(layout, graph.axes) for layout in path if SUM not in layout)
      for path in [*paths, []][:2]
    ]
    constraints[key] = forward, backward
  return constraints


def _constrained(
  function: Callable[..., Any],
  args: tuple[PyTree, ...],
  constraints: Mapping[tuple[int, int], Constraint],
  mesh: Mesh | AbstractMesh,
) -> Callable[..., Any]:
  """Returns the function with constraints on its values."""
  shapes = jax.tree.map(np.shape, args)

  def constrain(place: int, number: int, x: jax.Array) -> jax.Array:
    forward, backward = constraints.get((place, number), ((), ()))
    return _pass(x, forward, backward, mesh) if forward else x

  def constrained(*args: PyTree) -> PyTree:
    if jax.tree.map(np.shape, args) != shapes:
      raise ValueError(
        f'ShardingPlan.function: arguments must have the planned shapes {shapes}, got '
        f'{jax.tree.map(np.shape, args)}'
      )
    program, result = jax.make_jaxpr(function, return_shape=True)(*args)
    results = evaluate.evaluate(program, jax.tree.leaves(args), constrain)
    return jax.tree.unflatten(jax.tree.structure(result), results)

  return constrained


@functools.partial(jax.custom_vjp, nondiff_argnums=(1, 2, 3))
def _pass(
  x: jax.Array,
  forward: tuple[PartitionSpec, ...],
  backward: tuple[PartitionSpec, ...],
  mesh: Mesh | AbstractMesh,
) -> jax.Array:
  """Returns an array unchanged, after it had each layout in turn; so has its gradient."""
  # Inside of `jax.shard_map`, JAX knows the mesh.
  is_inside = not jax.sharding.get_abstract_mesh().empty
  for i, spec in enumerate(forward):
    if i > 0:
      # Else XLA uses the new layout also where the old one is needed.
      x = jax.lax.optimization_barrier(x)
    x = jax.lax.with_sharding_constraint(
      x, spec if is_inside else NamedSharding(mesh, spec)
    )
  return x


def _pass_forward(x, forward, backward, mesh):
  return _pass(x, forward, backward, mesh), None


def _pass_backward(forward, backward, mesh, _, gradient):
  return (_pass(gradient, backward, forward, mesh),)


_pass.defvjp(_pass_forward, _pass_backward)
