"""The state of a wrapped optimizer, and how it lies on the mesh."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import math
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _modules, _shards
from jax_dsgd.runtime._axis import WorkerAxis


class WorkerState(NamedTuple):
  """The state of `Workers.wrap_optimizer`. Every leaf has a leading axis of workers.

  If a worker has several devices, a second axis has one row for each of them. A site has only
  its own row, without these axes.

  Attributes:
    steps: the number of updates so far.
    method: the state of the method.
    offsets: each worker's model minus the program's parameters, in float32; None if
      all workers have the same model.
    bytes_sent: what averaging the models has sent, see `ledger.bytes_sent`; None if the
      method has a shared model of its own.
  """

  steps: jax.Array
  method: Any
  offsets: PyTree
  bytes_sent: jax.Array | None

  linear = ('offsets',)  # See `membership`

  def __getattr__(self, name: str) -> Any:
    """Also has the fields of the method's state, such as `hyperparams`."""
    if name not in getattr(self.method, '_fields', ()):
      raise AttributeError(
        f'WorkerState has no field {name!r}: to change a value inside it, call '
        'optax.tree.set(state, learning_rate=...), and optax.tree.get to read one'
      )
    return getattr(self.method, name)


def is_state(node: Any) -> bool:
  """Whether a node of a tree is a `WorkerState`."""
  return isinstance(node, WorkerState)


def unflatten(trees: Iterable[Any], state: PyTree) -> WorkerState:
  """Puts the arrays of a flat state into the one tree that has as many leaves."""
  if not isinstance(state, Sequence):  # A dict would sort its leaves.
    raise ValueError(
      f'wrap_optimizer: state must be a WorkerState or a list of arrays, got {type(state).__name__}'
    )
  arrays = jax.tree.leaves(state)
  fitting = [x for x in trees if x.num_leaves == len(arrays)]
  if len(fitting) != 1:
    raise ValueError(
      f'wrap_optimizer: a flat state of {len(arrays)} arrays must fit one result of init, got '
      f'{len(fitting)}: pass only the state, call init also when you resume, wrap one '
      'optimizer per model, and give a state of 0.8.0 or earlier to checkpoint.upgrade_state'
    )
  return fitting[0].unflatten(arrays)


def spread(arrays: list[Any], tree: PyTree) -> list[Any]:
  """Among a tree's arrays, gives rows to the scalars that `optax.tree.set` has put into a state."""
  found = {
    id(x): jnp.full_like(jax.tree.leaves(state.steps)[0], x, jnp.result_type(x))
    for state in leaves.nodes(tree, WorkerState)
    for x in jax.tree.leaves(state.method)
    if leaves.is_array(x) and not x.ndim
  }
  return [found.get(id(x), x) for x in arrays]


def sharding_of(workers: WorkerAxis) -> NamedSharding | None:
  """Returns the sharding of every leaf of a `WorkerState`."""
  if workers.mesh is None or not workers.inner_axes:
    return workers.sharding
  spec = PartitionSpec(workers.axis_name, tuple(workers.inner_axes))
  return NamedSharding(workers.mesh, spec)


def spec_of(workers: WorkerAxis) -> PartitionSpec:
  """Returns the spec of every leaf of a `WorkerState` on the program's mesh."""
  sharding = workers.mesh and sharding_of(workers)
  return sharding.spec if sharding else PartitionSpec()


def shard_rows(workers: WorkerAxis, shardings: PyTree, state: PyTree) -> PyTree:
  """See `Workers.shard_rows`."""
  if state is not None:
    shardings = jax.tree.broadcast(
      shardings, state, is_leaf=lambda x: x is None
    )

  def has_rows(node):
    return _has_rows(node) or _is_flat_state(workers, node)

  state = shardings if state is None else state
  if not any(map(has_rows, jax.tree.leaves(state, has_rows))):
    raise ValueError(
      'shard_rows: shardings must have a leaf for each array of the state of wrap_optimizer; '
      'for a flat state or a prefix, such as one sharding, also pass the state or its shapes'
    )
  rows = sharding_of(workers)

  def correct(pinned):
    if rows is None:
      return pinned
    return rows.spec if isinstance(pinned, PartitionSpec) else rows

  def correct_node(node, pinned):
    return jax.tree.map(correct, pinned) if has_rows(node) else pinned

  return jax.tree.map(correct_node, state, shardings, is_leaf=has_rows)


def _leading_shape(workers: WorkerAxis) -> tuple[int, ...]:
  devices = math.prod(workers.inner_axes.values())
  return (workers.count, devices) if workers.inner_axes else (workers.count,)


def _is_flat_state(workers: WorkerAxis, node: Any) -> bool:
  """Whether a node is a list of rows that begins with `WorkerState.steps`."""
  if not isinstance(node, list) or len(node) < 2:
    return False
  first = _leading_shape(workers)
  are_rows = all(getattr(x, 'shape', ())[: len(first)] == first for x in node)
  return are_rows and (node[0].shape, node[0].dtype) == (first, jnp.int32)


def annotated(workers: WorkerAxis, state: PyTree) -> PyTree:
  """Boxes the arrays of a new state with their sharding, if `nnx.Optimizer` asks for it.

  That class boxes them anyway, and keeps our annotations. For any other caller, boxes would
  change the tree that it stores.
  """
  is_optimizer = _modules.is_a('flax.nnx', 'Optimizer')
  frame = inspect.currentframe()
  while frame := frame and frame.f_back:
    if frame.f_code.co_name == '__init__' and is_optimizer(
      frame.f_locals.get('self')
    ):
      box = functools.partial(
        sys.modules['flax.nnx'].Variable,
        out_sharding=tuple(spec_of(workers)),
        eager_sharding=False,
        has_worker_rows=True,
      )
      return jax.tree.map(box, state)
  return state


def _has_rows(node: Any) -> bool:
  """Also knows the variables of `annotated`, since the state of an NNX object has no types."""
  is_variable = _modules.is_a('flax.nnx', 'Variable')(node)
  return is_state(node) or (
    is_variable and 'has_worker_rows' in node.get_metadata()
  )


def is_counter(view: Any) -> bool:
  """Whether a leaf of a view is an integer scalar. These count as equal on all workers."""
  return not view.ndim and jnp.issubdtype(view.dtype, jnp.integer)


def to_view(workers: WorkerAxis, row: jax.Array) -> jax.Array:
  """Returns a leaf of one worker's state as its step sees it: counters are scalars."""
  is_by_device = workers.inner_axes and row.ndim == 1
  return (
    row[0] if is_by_device and jnp.issubdtype(row.dtype, jnp.integer) else row
  )


def type_of_view(workers: WorkerAxis, name: str, rows: Any) -> Any:
  """Returns the type of `to_view` of one of the rows."""
  leading = _leading_shape(workers)
  if rows.shape[: len(leading)] != leading:
    raise ValueError(
      f'wrap_step: the shape of {name!r} must begin with {leading}, as from init on these '
      f'workers, got {rows.shape}'
    )
  row = jax.ShapeDtypeStruct(rows.shape[1:], rows.dtype)
  return jax.eval_shape(lambda row: to_view(workers, row), row)


def from_view(workers: WorkerAxis, view: jax.Array) -> jax.Array:
  """Undoes `to_view`."""
  inner = workers.inner_axes
  if inner and not view.ndim:
    return jnp.broadcast_to(view, (math.prod(inner.values()),))
  return view


def with_auto_axes(workers: WorkerAxis) -> WorkerAxis:
  """Returns the same workers, on a mesh whose axes are all Auto."""
  if workers.mesh is None or workers.sharding is None:
    return workers
  mesh = leaves.with_auto_axes(workers.mesh)
  sharding = NamedSharding(mesh, workers.sharding.spec)
  return dataclasses.replace(workers, mesh=mesh, sharding=sharding)


def on_auto_axes(
  workers: WorkerAxis, function: Callable[..., PyTree], specs: PyTree
) -> Callable[..., PyTree]:
  """Runs a function with Auto axes. On an Explicit mesh, its results get these specs."""
  mesh = workers.mesh or jax.sharding.get_abstract_mesh()
  if not mesh.explicit_axes:
    return function
  shardings = jax.tree.map(
    lambda x: NamedSharding(mesh, _shards.without_axes(x, mesh.auto_axes)),
    specs,
  )
  return jax.sharding.auto_axes(function, out_sharding=shardings)
