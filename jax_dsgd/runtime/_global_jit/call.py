"""Traces a user's step as a function from arrays to arrays, also one that changes NNX objects."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.core
import numpy as np
from jax.extend import core

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _modules
from jax_dsgd.runtime._global_jit import optimizer
from jax_dsgd.runtime._global_jit.rows import WorkerState, is_state


class Arrays(NamedTuple):
  """Describes the arrays among the arguments or the results of a step."""

  names: list[str]
  is_row: list[bool]  # whether each belongs to a `WorkerState`
  rebuild: Callable[[Sequence[Any]], PyTree]  # the tree, with other arrays
  static: tuple[Any, ...]  # the structure of that tree, and its other leaves


class Traced(NamedTuple):
  """The program of a step. Its results are what it returns, and the state of its objects."""

  closed: Any  # a `ClosedJaxpr`
  results: Arrays


class Call:
  """A step with its arguments.

  Attributes:
    arrays: the arrays among the arguments.
    arguments: describes them. A name begins with that of the step's parameter.
  """

  def __init__(self, step: Callable[..., Any], *args: Any, **kwargs: Any):
    self._step = step
    self._signature = inspect.signature(step)
    named = dict(self._signature.bind(*args, **kwargs).arguments)
    # Under torchax's `jax_jit`, all arrays are inside tensors.
    is_tensor = _modules.is_a('torchax.tensor', 'Tensor')
    has_tensors = any(map(is_tensor, jax.tree.leaves(named)))
    self._is_torch = has_tensors and not leaves.nodes(named, jax.Array)
    named = self._to_jax(named)
    self._objects = _objects(named)
    self._graph, state = None, {}
    if self._objects:
      self._graph, state = sys.modules['flax.nnx'].split(self._objects)
    plain = _replace_objects(named, _Placeholder)
    self.arrays, self.arguments = _flatten((plain, state), named)

  @property
  def static(self) -> tuple[Any, ...]:
    """All that decides its trace, apart from the types of the arrays."""
    return self._step, self._graph, self.arguments.static

  def with_arrays(self, arrays: Sequence[Any]) -> Call:
    """Returns the same call with other arrays, such as the tracers of a `jit`."""
    call = copy.copy(self)
    call.arrays = list(arrays)
    return call

  def trace(self, types: Sequence[Any], axes: Mapping[str, int]) -> Traced:
    """Traces the step on arrays of these types, with named axes of these sizes.

    Raises:
      optimizer.HasRowsError: with the indices of rows whose type the arguments do not
        show, as after `nnx.split`.
    """
    results = None

    def run(*arrays):
      nonlocal results
      token = optimizer.new_states.set([])
      try:
        outputs, results = self._run(arrays)
      except optimizer.HasRowsError as error:
        ids = set(map(id, jax.tree.leaves(error.args)))
        found = [i for i, x in enumerate(arrays) if id(x) in ids]
        raise optimizer.HasRowsError(found) from None
      finally:
        optimizer.new_states.reset(token)
      return outputs

    closed = jax.make_jaxpr(run, axis_env=[*axes.items()])(*types)
    if closed.jaxpr.is_high:  # Such as `jax.checkpoint` with `jax_remat3`
      closed = _lowered(closed, axes)
    assert results is not None
    return Traced(closed, results)

  def finish(self, results: Arrays, outputs: Sequence[Any]) -> Any:
    """Updates the caller's objects, and returns what the step returns."""
    returned, state = results.rebuild(outputs)
    if self._objects:
      sys.modules['flax.nnx'].update(self._objects, state)
    return self._from_jax(returned)

  def _to_jax(self, tree: PyTree) -> PyTree:
    return _torchax().jax_view(tree) if self._is_torch else tree

  def _from_jax(self, tree: PyTree) -> PyTree:
    return _torchax().torch_view(tree) if self._is_torch else tree

  def _run(self, arrays: Sequence[Any]) -> tuple[list[Any], Arrays]:
    plain, state = self.arguments.rebuild(arrays)
    nnx: Any = sys.modules.get('flax.nnx')
    objects = nnx.merge(self._graph, state) if self._objects else {}
    named = leaves.map_kind(lambda x: objects[x.name], plain, _Placeholder)
    bound = inspect.BoundArguments(self._signature, self._from_jax(named))
    returned = self._to_jax(self._step(*bound.args, **bound.kwargs))
    state = nnx.state(objects) if objects else {}
    return _flatten((returned, state), (objects, optimizer.new_states.get()))


def is_traced(arguments: PyTree) -> bool:
  """Whether a step runs inside a transformation of the user's, such as a `jit`."""
  is_tensor = _modules.is_a('torchax.tensor', 'Tensor')
  return any(
    isinstance(x, jax.core.Tracer) or is_tensor(x)
    for x in jax.tree.leaves(arguments)
  )


def _torchax() -> Any:
  return sys.modules['torchax.interop']


def _lowered(closed: Any, axes: Mapping[str, int]) -> Any:
  """Returns a program in which JAX's high-level primitives are expanded."""
  jaxpr = low = closed.jaxpr

  def run(constants, *args):
    return jax.core.eval_jaxpr(jaxpr, constants, *args)

  def lower():
    nonlocal low
    low = jax.jit(run).trace(closed.consts, *closed.in_avals).lojax.jaxpr

  jax.make_jaxpr(lower, axis_env=[*axes.items()])()
  count = len(closed.consts)
  return core.ClosedJaxpr(
    core.Jaxpr(
      [*low.jaxpr.constvars, *low.jaxpr.invars[:count]],
      low.jaxpr.invars[count:],
      low.jaxpr.outvars,
      low.jaxpr.eqns,
      low.jaxpr.effects,
      jaxpr.debug_info,
    ),
    [*low.consts, *closed.consts],
  )


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _Placeholder:
  name: str


def _replace_objects(tree: PyTree, replace: Callable[[str], Any]) -> PyTree:
  is_object = _modules.is_a('flax.nnx', 'Pytree')
  return jax.tree.map_with_path(
    lambda path, x: replace(leaves.path_text(path)) if is_object(x) else x,
    tree,
    is_leaf=is_object,
  )


def _objects(tree: PyTree) -> dict[str, Any]:
  """Returns the NNX objects of a tree, by name."""
  is_object = _modules.is_a('flax.nnx', 'Pytree')
  return {
    leaves.path_text(path): x
    for path, x in jax.tree.leaves_with_path(tree, is_object)
    if is_object(x)
  }


def _flatten(pair: PyTree, typed: PyTree) -> tuple[list[Any], Arrays]:
  """Returns the arrays of two trees. All other leaves are static.

  Args:
    pair: the trees.
    typed: has the `WorkerState`s whose type is lost in the state of an NNX object.
  """
  flat, structure = jax.tree.flatten_with_path(pair)
  states = [
    path for path, x in jax.tree.leaves_with_path(pair, is_state) if is_state(x)
  ]
  ids = set(map(id, jax.tree.leaves(leaves.nodes(typed, WorkerState))))

  def is_row(path, x):
    is_boxed = path[-1] == jax.tree_util.GetAttrKey('value')
    is_in_state = any(path[: len(start)] == start for start in states)
    return is_in_state or (is_boxed and id(x) in ids)

  found = {
    i: (path, x)
    for i, (path, x) in enumerate(flat)
    if isinstance(x, (jax.Array, np.ndarray))
  }

  # `rebuild` outlives the trace, so it must hold no tracer.
  static = {i: x for i, (_, x) in enumerate(flat) if i not in found}
  positions = list(found)

  def rebuild(arrays):
    merged = static | dict(zip(positions, arrays, strict=True))
    return structure.unflatten(merged[i] for i in sorted(merged))

  return [x for _, x in found.values()], Arrays(
    names=[leaves.leaf_name(path[1:]) for path, _ in found.values()],
    is_row=[is_row(path, x) for path, x in found.values()],
    rebuild=rebuild,
    static=(structure, *static.items()),
  )
