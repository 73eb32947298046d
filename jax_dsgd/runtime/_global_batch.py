"""Workers in a program with one copy of the parameters and a global batch."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AbstractMesh, AxisType, PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves, shards
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _modules, _pins, _rows
from jax_dsgd.runtime._axis import WorkerAxis

_SHARD_ROWS = (
  "put that axis first in the shardings of reduce's state, as Workers.sharding does, or use "
  'Workers.wrap_step'
)


def mean_gradient(
  workers: WorkerAxis, params: PyTree, dtype: str | None
) -> PyTree:
  """See `Workers.mean_gradient`."""
  if dtype is not None:
    checks.choice('mean_gradient: dtype', dtype, ('bfloat16',))

  @jax.custom_vjp
  def identity(params):
    return params

  def backward(_, gradient):
    return (collectives.mean(gradient, workers.axis_name, dtype=dtype),)

  identity.defvjp(lambda params: (params, None), backward)
  return identity(params)


def value_and_grad(
  workers: WorkerAxis,
  gradient: Callable[..., Any],
  has_aux: bool,
  averaged: bool,
) -> Callable[..., Any]:
  """See `Workers.value_and_grad`; `gradient` is that of one worker."""

  def own_stream(key):
    return _modules.fold_in(key, collectives.worker_index(workers.axis_name))

  def run(params, batch, *others, **named):
    # What is not an array, such as `train=True` or a model's function, is as in
    # a call of the loss.
    complete = (others, named)

    def gradient_of_worker(batch, params, arrays):
      params, arrays = _modules.map_streams(own_stream, (params, arrays))
      others, named = leaves.merge(arrays, complete)
      return gradient(_modules.show(params), batch, *others, **named)

    rows = _rows.cut(batch, workers.count)
    shared = (_modules.hide(params), _arrays_in(complete))
    if averaged:
      _require_mean_gradient(workers, gradient_of_worker, rows, shared)
    value, gradients = workers.run(
      gradient_of_worker, rows=(rows,), shared=shared
    )
    if averaged:
      gradients = first(workers, gradients)
    if has_aux:
      losses, aux = value
      return (losses.mean(), aux), gradients
    return value.mean(), gradients

  return run


def reduce(
  workers: WorkerAxis, tx: optax.GradientTransformationExtraArgs
) -> optax.GradientTransformationExtraArgs:
  """See `Workers.reduce`."""
  axis = None if workers.mesh is None else workers.axis_name

  def annotate_rows(names, rows):
    inner = workers.inner_axes
    is_per_shard = rows.shape[1:2] == (math.prod(inner.values()),)
    if inner and is_per_shard and rows.ndim == len(names) + 2:
      return (axis, tuple(inner), *[None] * len(names))
    return (axis, *names)

  def init(params):
    if leaves.is_placeholder(params):
      return tx.init(params)
    params = _modules.parameters(params)
    _require_equal_updates(workers, tx, params)
    state = workers.run(tx.init, rows=(), shared=(params,))
    return _modules.map_annotations(annotate_rows, state)

  # Other extra arguments are meant for the optimizer behind the mean.
  def update(updates, state, params=None, *, control=None, **_):
    _require_one_gradient_per_worker(updates, workers.count)
    params = _modules.parameters(params)

    def update_of_worker(updates, state, control, params):
      extra = {} if control is None else {'control': control}
      return tx.update(updates, state, params, **extra)

    # The method needs the annotations of the parameters, as its `init` made them.
    structure = jax.tree.structure(state)
    state = _annotated_like(updates, state)
    state = _pins.checked(workers, state, params, fix=_SHARD_ROWS, inputs=True)
    updates, state = workers.run(
      update_of_worker, rows=(updates, state, control), shared=(params,)
    )
    return first(workers, updates), structure.unflatten(jax.tree.leaves(state))

  return optax.GradientTransformationExtraArgs(init, update)


def _annotated_like(params: PyTree, state: PyTree) -> PyTree:
  """Gives each of Flax's boxes in a state the annotation of its parameter."""
  boxes = {
    path: jax.tree.structure(x)
    for path, x in jax.tree.leaves_with_path(params, _modules.is_box)
    if _modules.is_box(x)
  }

  def annotate(path, x):
    box = next(shards.by_ending(path, boxes), None)
    if box is None or not _modules.is_box(x):
      return x
    return box.unflatten(jax.tree.leaves(x))

  return jax.tree.map_with_path(annotate, state, is_leaf=_modules.is_box)


def _arrays_in(tree: PyTree) -> PyTree:
  """Returns the tree with None in place of leaves that are not arrays."""
  return jax.tree.map(
    lambda x: x if isinstance(x, (jax.Array, np.ndarray)) else None, tree
  )


def _require_equal_updates(
  workers: WorkerAxis, tx: optax.GradientTransformationExtraArgs, params: PyTree
) -> None:
  """Refuses a transform that leaves workers with different updates, such as gossip."""

  def check(params):
    params = collectives.vary(params, workers.axis_name)
    collectives.require_equal_updates(tx, params, workers.axis_name)

  trace_worker(workers, check, params)


def _require_mean_gradient(
  workers: WorkerAxis,
  gradient: Callable[..., Any],
  rows: PyTree,
  shared: tuple[PyTree, PyTree],
) -> None:
  """Refuses a loss with parameters that `mean_gradient` has not seen."""

  def check(batch, shared):
    batch, shared = collectives.vary((batch, shared), workers.axis_name)
    _, is_own = collectives.own_results(
      lambda batch, shared: gradient(batch, *shared),
      batch,
      shared,
      workers.axis_name,
    )
    for path, differs in jax.tree_util.tree_leaves_with_path(is_own):
      if differs:
        raise ValueError(
          f'value_and_grad: with averaged=True the loss must pass leaf {leaves.leaf_name(path)!r} '
          'of the parameters through Workers.mean_gradient'
        )

  batch = jax.eval_shape(lambda rows: jax.tree.map(lambda x: x[0], rows), rows)
  trace_worker(workers, check, batch, shared)


def trace_worker(
  workers: WorkerAxis,
  check: Callable[..., Any],
  *args: PyTree,
  check_vma: bool = True,
) -> Any:
  """Calls a function for one worker with shapes alone, and returns its static result.

  Types record what differs between workers, but only on a mesh. So the function
  is traced on one, which needs no devices.
  """
  mesh = workers.mesh or AbstractMesh(
    tuple(workers.axes.values()),
    tuple(workers.axes),
    axis_types=(AxisType.Auto,) * len(workers.axes),
  )

  result = None

  def run(*args):
    nonlocal result
    result = check(*args)
    return ()

  in_shards = jax.shard_map(
    run,
    mesh=mesh,
    in_specs=PartitionSpec(),
    out_specs=PartitionSpec(),
    axis_names=set(workers.axes),
    check_vma=check_vma,
  )
  if isinstance(mesh, AbstractMesh):  # The caller may have set another mesh.
    shapes = jax.tree.map(leaves.shape_of, jax.eval_shape(lambda x: x, args))
    with jax.sharding.use_abstract_mesh(mesh):
      jax.eval_shape(in_shards, *shapes)
  else:
    jax.eval_shape(in_shards, *args)
  return result


def _require_one_gradient_per_worker(updates: PyTree, count: int) -> None:
  """Refuses gradients of a global batch, which XLA has already averaged."""
  for path, x in jax.tree_util.tree_leaves_with_path(updates):
    if jnp.shape(x)[:1] != (count,):
      raise ValueError(
        f'reduce: leaf {leaves.leaf_name(path)!r} of the gradients must have one row for each of '
        f'{count} workers, as from Workers.value_and_grad, got shape {jnp.shape(x)}'
      )


def first(workers: WorkerAxis, rows: PyTree) -> PyTree:
  """Returns one of several equal rows; on a mesh each device keeps its own, and sends nothing."""
  if workers.mesh is None:
    return shards.drop_axis(rows)
  # check_vma=False: types do not record that the rows are equal.
  return jax.shard_map(
    shards.drop_axis,
    mesh=workers.mesh,
    in_specs=PartitionSpec(workers.axis_name),
    out_specs=PartitionSpec(),
    axis_names=set(workers.axes),
    check_vma=False,
  )(rows)
