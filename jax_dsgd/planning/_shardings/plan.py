"""Plans how the arrays of a training step are split over the devices of a mesh."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh

from jax_dsgd._internal import checks, jaxprs
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.planning._shardings import compiled, constraints, search, splits
from jax_dsgd.planning._shardings import memory as memory_lib
from jax_dsgd.planning._shardings import program as program_lib
from jax_dsgd.planning._shardings.graph import Graph
from jax_dsgd.planning._shardings.layouts import Axis, conversion

# The options of an operation grow exponentially with the axes.
_MOST_AXES = 2
_MOST_COMPILATIONS = 3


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
      be compiled as an all-reduce of the same operand, and is priced as one
      except on GPUs.
    seconds: of a step: computation and communication, one after the other.
    data_parallel_seconds: the same for plain data parallelism.
    memory: the estimated peak of bytes per device, in a step of Adam on TPU.
    unsplit: the operations that every device computes whole, because they have
      no rule or no dimension that the mesh divides; each with its line of code.
  """

  specs: tuple[PyTree, ...]
  function: Callable[..., Any]
  collectives: tuple[PlannedCollective, ...]
  seconds: float
  data_parallel_seconds: float
  memory: float
  unsplit: tuple[str, ...] = ()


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
  back. Dynamic programming finds the cheapest plan; for a very dense graph, one
  that is no slower than data parallelism.

  The operations of Flax's standard layers are known, also inside of
  `jax.lax.scan` and `jax.checkpoint`; the plan lists the others in `unsplit`.
  It replaces the function's own sharding constraints, and keeps its `shard_map`s.
  A sum over devices is computed at once, as XLA does; in the paper it may pass
  through further linear layers.

  Args:
    function: returns the loss, or `(loss, aux)`. A step computes its gradient
      with respect to the first argument.
    args: its arguments: trees of arrays, or of their shapes.
    mesh: the devices.
    flops: operations per second of one device.
    bandwidth: bytes per second of a link; one number, or one for each axis.
    latency: seconds before a message starts to arrive.
    memory: bytes per device, for the arguments, the gradient and two moments of
      each parameter, and activations. A plan leaves room for a quarter more
      gradients and activations than it estimates. On a mesh of TPUs or GPUs, a
      plan above half of the limit is also compiled to check it. None for no limit.
    axis_names: the one or two axes to split over; None for all. For workers
      that are slices of a mesh, all but the workers' axis.

  Raises:
    ValueError: a number out of range, an unknown axis, an operation without a
      gradient, or a model that does not fit into the memory.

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
  axis_names = mesh.axis_names if axis_names is None else axis_names
  axes = _axes(mesh, axis_names, bandwidth, latency)
  flops = checks.number('plan_shardings: flops', flops, above=0)
  if memory is not None:
    memory = checks.number('plan_shardings: memory', memory, above=0)
  args = jax.tree.map(_described, args)
  parameters = len(jax.tree.leaves(args[:1]))
  with constraints.seeing(mesh, axis_names):
    program = program_lib.jaxpr_of(function, *args)
    graph = Graph(
      program, parameters, axes, flops, hoists=_platform(mesh) != 'cpu'
    )
  make = functools.partial(_plan, function, args, program, graph, mesh)
  if memory is None:
    return make(None)[0]

  def compiled_bytes(plan):
    if not isinstance(mesh, Mesh) or _platform(mesh) == 'cpu':
      return 0
    return compiled.step_bytes(
      plan.function, args, plan.specs, mesh, axis_names
    )

  return _fitting(make, compiled_bytes, memory)


def _plan(
  function: Callable[..., Any],
  args: tuple[PyTree, ...],
  program: Any,
  graph: Graph,
  mesh: Mesh | AbstractMesh,
  limit: float | None,
) -> tuple[ShardingPlan, float]:
  """Returns the fastest plan within a limit, or else the smallest; and the bytes to reserve."""
  choice = search.choose(graph, limit)
  peak = memory_lib.peak(graph, choice)
  specs = [
    constraints.spec_of(node.result()[option], graph.axes)
    for node, option in zip(graph.nodes, choice, strict=True)
    if node.operation.name == 'argument'
  ]
  plan = ShardingPlan(
    specs=jax.tree.unflatten(jax.tree.structure(args), specs),
    function=constraints.constrained(
      function, args, program, constraints.of_plan(graph, choice), mesh
    ),
    collectives=tuple(_collectives(graph, choice)),
    seconds=graph.total_seconds(choice),
    data_parallel_seconds=graph.total_seconds(search.data_parallel(graph)),
    memory=peak.nbytes,
    unsplit=_unsplit(graph),
  )
  return plan, peak.reserved


def _fitting(
  make: Callable[[float], tuple[ShardingPlan, float]],
  compiled_bytes: Callable[[ShardingPlan], float],
  memory: float,
) -> ShardingPlan:
  """Returns a plan that fits. Where the compiler needs more, it plans again for less."""
  plan, reserved = make(memory)
  needed = reserved if reserved > memory else math.inf
  limit = memory
  for _ in range(_MOST_COMPILATIONS):
    if reserved > limit:
      break
    nbytes = compiled_bytes(plan) if 2 * plan.memory > memory else 0
    if nbytes <= memory:
      return plan
    needed = min(needed, nbytes)
    limit = reserved * max(memory / nbytes, 0.8)
    plan, reserved = make(limit)

  problem = (
    f'holds less than the compiled step of this function, got {memory:.4g}'
  )
  if math.isfinite(needed):
    problem = (
      f'must be at least {math.ceil(needed)} bytes per device for this function, '
      f'got {memory:.4g}: {needed - memory:.4g} bytes are missing'
    )
  causes = [f'; {name} cannot be split' for name in plan.unsplit[:1]]
  raise ValueError(f'plan_shardings: memory {problem}{"".join(causes)}')


def _described(x: Any) -> jax.ShapeDtypeStruct:
  """Returns the type of an argument, without the devices that it is on now."""
  if isinstance(x, jax.ShapeDtypeStruct):
    return x.update(sharding=None)
  aval = jax.typeof(x)
  return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)


def _platform(mesh: Mesh | AbstractMesh) -> str:
  """Returns the platform whose compiler a plan is for; TPU if the mesh names none."""
  if isinstance(mesh, Mesh):
    return mesh.devices.flat[0].platform
  return getattr(mesh.abstract_device, 'platform', 'tpu')


def _axes(
  mesh: Mesh | AbstractMesh,
  names: Sequence[str],
  bandwidth: float | Mapping[str, float],
  latency: float,
) -> tuple[Axis, ...]:
  """Returns the axes to split over, with their links."""
  latency = checks.number('plan_shardings: latency', latency, at_least=0)
  scatters = _platform(mesh) in ('gpu', 'cuda', 'rocm')
  axes = []
  for name in names:
    checks.choice('plan_shardings: axis_names', name, mesh.axis_names)
    speed = bandwidth
    if isinstance(bandwidth, Mapping):
      checks.choice('plan_shardings: bandwidth', name, bandwidth)
      speed = bandwidth[name]
    speed = checks.number('plan_shardings: bandwidth', speed, above=0)
    if mesh.shape[name] > 1:
      axes.append(Axis(name, mesh.shape[name], latency, speed, scatters))
  if len(axes) > _MOST_AXES:
    raise ValueError(
      f'plan_shardings: axis_names must be at most {_MOST_AXES} axes to split over, got '
      f'{[axis.name for axis in axes]}'
    )
  return tuple(axes)


def _collectives(
  graph: Graph, choice: np.ndarray
) -> Iterator[PlannedCollective]:
  """Yields what a step sends."""
  for link in graph.links:
    for is_backward in (False, True):
      source, target = graph.conversion(link, is_backward, choice)
      times = link.runs(is_backward, source, target)
      for step in conversion(source, target, graph.axes):
        if times and step.kind != 'slice':
          yield PlannedCollective(
            kind=step.kind,
            axis_names=tuple(graph.axes[a].name for a in step.axes),
            nbytes=round(step.fraction * link.value.nbytes),
            times=times,
          )


def _unsplit(graph: Graph) -> tuple[str, ...]:
  """Names the operations without a rule, and the products that no axis divides."""
  names = []
  for node in graph.nodes if graph.axes else ():
    operation = node.operation
    if not operation.sources or node.shares.min() < 1:
      continue
    values = operation.operands + operation.results
    is_unknown = not splits.has_rule(operation.name)
    if any(x.shape for x in values) and (
      is_unknown or operation.name in jaxprs.PRODUCTS
    ):
      names.append(str(operation))
  return tuple(dict.fromkeys(names))
