"""One call of a wrapped step on a site, and the site's row among its arguments and results.

The row is the step's last results: its 'params', its 'state', and as 'batch_stats' all others. An
argument that the step returns unchanged, such as a frozen base, stays out of it.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import advice, optimizer, variants
from jax_dsgd.runtime._global_jit.call import Call
from jax_dsgd.runtime._global_jit.traces import (
  Options,
  Traces,
  markers,
  operands_of,
)
from jax_dsgd.runtime._sites import programs, split


class _Places(NamedTuple):
  arguments: dict[str, PyTree]  # the positions of 'params' and 'state'
  results: dict[str, PyTree]  # those of the whole row
  shapes: dict[str, PyTree]  # those of the row, without 'state'
  forwarded: dict[int, int]  # by result, the argument that it is
  wrapped: optimizer.Optimizer


@dataclasses.dataclass(eq=False)
class SiteCall:
  """A call, for `actors._loops`. Create it in the user's thread, whose settings apply to traces.

  Attributes:
    workers: all sites.
    options: those of `wrap_step`.
    call: the step and its arguments.
    is_global: whether the batch is that of all sites.
    cache: the traces and programs of all calls.
    arrays: those of the call, on Auto axes.
    traces: those for all sites.
  """

  workers: WorkerAxis
  options: Options
  call: Call
  is_global: bool
  cache: dict[Any, Any]

  def __post_init__(self):
    self.arrays = list(map(_on_auto_axes, self.call.arrays))
    self.traces, self._places = self._traced(self.workers.count, self.arrays)

  @property
  def shapes(self) -> dict[str, PyTree]:
    """Those of the row, without 'state'."""
    return self._places.shapes

  @property
  def passed(self) -> dict[str, PyTree]:
    """The 'params' and the 'state' among the arguments, as the user has them."""
    return _at(self.call.arrays, self._places.arguments)

  @property
  def given(self) -> dict[str, PyTree]:
    """The same on Auto axes."""
    return _at(self.arrays, self._places.arguments)

  def require_unmoved(self, last: SiteCall) -> None:
    """Refuses an argument that `last` has returned unchanged, and that comes back as another."""
    positions = {id(x): i for i, x in enumerate(self.call.arrays)}
    for i in last._places.forwarded.values():
      x, names = last.call.arrays[i], self.call.arguments.names
      is_in_place = any(y is x for y in self.call.arrays[i : i + 1])
      if id(x) in positions and not is_in_place:
        raise ValueError(
          f'wrap_step: across sites, {names[positions[id(x)]]!r} must not be an earlier argument '
          'that the step has returned unchanged, which a joiner would lack: return its jnp.copy'
        )

  def method(self) -> optax.GradientTransformationExtraArgs:
    """Returns the transform of one site, which holds nothing of the step."""
    alone = WorkerAxis(self.workers.count, self.workers.axis_name)
    wrapped = dataclasses.replace(self._places.wrapped, workers=alone)

    def update(grads, state, params, **extra):
      has_own = state.offsets is not None
      model = wrapped.own_model(params, state.offsets) if has_own else params
      operands = optimizer.Operands(grads, state, model, extra)
      return wrapped.update_worker(operands, params)[1:]

    kind = wrapped.kind(self.shapes['params'])
    functions: Any = functools.partial(wrapped.init_worker, kind), update
    return optax.GradientTransformationExtraArgs(*functions)

  def with_row(self, row: dict[str, PyTree]) -> list[Any]:
    """Returns the arguments, with the parameters and the state of a row."""
    found = _by_position(row, self._places.arguments)
    return [found.get(i, x) for i, x in enumerate(self.arrays)]

  def row_of(self, results: list[Any]) -> dict[str, PyTree]:
    """Returns the row among the step's results."""
    return _at(results, self._places.results)

  def programs(
    self, members: int, row: dict[str, PyTree], in_loop: Callable[..., Any]
  ) -> Any:
    """Returns those of the step among so many members; `in_loop` runs in the user's thread."""
    key = self._key(members, arrays := self.with_row(row))
    if key not in self.cache:
      like = self._types(arrays)
      count = self.workers.count if self.is_global else members
      traces, places = in_loop(lambda: self._traced(count, like))
      names = self.call.arguments.names
      own = jax.tree.leaves(places.arguments)
      lent = [i for i in own if names[i].split('/')[0] in self.options.donate]
      gradients = self.cache.setdefault(self.call.static, {})
      found = split.split(traces, like, self.is_global)
      self.cache[key] = programs.Programs(
        found, traces.workers, members, lent, gradients
      )
    return self.cache[key]

  def finish(self, row: dict[str, PyTree]) -> tuple[Any, dict[str, PyTree]]:
    """Returns what the step returns for a row, and that row as the user then has it."""
    places, arrays = self._places, self.call.arrays
    shardings = jax.tree.leaves(_at(arrays, places.arguments['params']))
    shardings = [getattr(x, 'sharding', None) for x in shardings]
    mesh: Any = getattr(shardings[0], 'mesh', None)
    if mesh is not None and mesh.explicit_axes:
      params = jax.tree.structure(row['params']).unflatten(shardings)
      small = jax.tree.map(
        lambda x: None if leaves.is_bulk(x) else x, row['state']
      )
      rest = jax.device_put(
        (small, row['batch_stats']), jax.NamedSharding(mesh, jax.P())
      )
      row = {
        'params': jax.device_put(row['params'], params),
        'state': leaves.merge(rest[0], row['state']),
        'batch_stats': rest[1],
      }
    found = _by_position(row, places.results)
    found |= {i: arrays[j] for i, j in places.forwarded.items()}
    results = [found[i] for i in sorted(found)]
    return self.call.finish(self.traces.whole.results, results), row

  def _traced(self, count: int, arrays: list[Any]) -> tuple[Traces, _Places]:
    """Analyzes the step for so many parts of the batch."""
    key = 'traces', self._key(count, arrays)
    if key not in self.cache:
      mesh = jax.sharding.get_abstract_mesh()
      auto = dict.fromkeys(mesh.axis_names, jax.sharding.AxisType.Auto)
      with jax.sharding.use_abstract_mesh(mesh.update_axis_types(auto)):
        call = self.call.with_arrays(
          self._of_all_parts(count, self._types(arrays))
        )
        workers = WorkerAxis(count, self.workers.axis_name)
        traces = variants.traces_of(workers, call, self.options)
      advice.check(traces)
      self.cache[key] = traces, _places(traces)
    return self.cache[key]

  def _key(self, count: int, arrays: list[Any]) -> tuple[Any, ...]:
    """Returns all that decides a trace. The types of a state count as strong."""
    pairs = zip(arrays, self.call.arguments.is_row, strict=True)
    types = (
      (x.shape, x.dtype, not y and getattr(x, 'weak_type', False))
      for x, y in pairs
    )
    return self.call.static, count, *types

  def _types(self, arrays: list[Any]) -> list[Any]:
    return [
      jax.ShapeDtypeStruct(shape, dtype, weak_type=is_weak)
      for shape, dtype, is_weak in self._key(0, arrays)[2:]
    ]

  def _of_all_parts(self, count: int, types: list[Any]) -> list[Any]:
    """Returns the types that the arguments have among emulated workers."""
    names, is_row, _, _ = self.call.arguments
    if not any(is_row):  # A flat state shows only in the trace.
      jaxpr = self.call.trace(types, {self.workers.axis_name: 1}).closed.jaxpr
      state = jax.tree.leaves([operands_of(x).state for x in markers(jaxpr)])
      is_row = [v in state for v in jaxpr.invars]
    found = []
    for i, x in enumerate(types):
      shape, axis = list(x.shape), self.options.batch_axis
      is_own = (
        names[i].split('/')[0] in self.options.batch and not self.is_global
      )
      if is_own and axis < x.ndim:
        shape[axis] *= count
      found.append(x.update(shape=(*[count] * is_row[i], *shape)))
    return found


def _at(values: list[Any], positions: PyTree) -> PyTree:
  return jax.tree.map(values.__getitem__, positions)


def _by_position(row: dict[str, PyTree], positions: PyTree) -> dict[int, Any]:
  values = jax.tree.leaves({name: row[name] for name in positions})
  return dict(zip(jax.tree.leaves(positions), values, strict=True))


def _places(traces: Traces) -> _Places:
  jaxpr = traces.part.closed.jaxpr
  eqn, *others = markers(jaxpr)
  operands = operands_of(eqn)
  params, tree = jax.tree.flatten(operands.params)
  params = list(map(traces.argument, params))
  new_params = [i for i, _ in advice.new_parameters(traces, eqn)]
  old = [i for i, x in enumerate(traces.is_row) if x]
  new = [i for i, x in enumerate(traces.is_row_result) if x]
  is_whole = len(old) == len(new) and len(params) == len({*new_params} - {None})
  if others or not (params and is_whole) or None in params:
    raise ValueError(
      'wrap_step: across sites, the step must call update(grads, state, params) once, with '
      'the parameters as they are among its arguments, and return the new ones and the whole state'
    )
  # The step may have set some leaves of the state, which keep their order.
  state = list(map(traces.argument, jax.tree.leaves(operands.state)))
  rest = iter(sorted({*old} - {*state}))
  state = [i if i in old else next(rest) for i in state]
  new_state = list(map(dict(zip(old, new, strict=True)).get, state))

  forwarded, rest = {}, {}
  for i in sorted({*range(len(jaxpr.outvars))} - {*new_params, *new}):
    if (argument := traces.argument(jaxpr.outvars[i])) in (None, *params):
      rest[f'{i}.{traces.whole.results.names[i]}'.replace('/', '.')] = i
    else:
      forwarded[i] = argument
  of_state = jax.tree.structure(operands.state).unflatten
  results = {'params': tree.unflatten(new_params), 'state': of_state(new_state)}
  types = list(map(leaves.shape_of, traces.whole.closed.out_avals))
  return _Places(
    arguments={'params': tree.unflatten(params), 'state': of_state(state)},
    results=results | {'batch_stats': rest},
    shapes=_at(types, {'params': results['params'], 'batch_stats': rest}),
    forwarded=forwarded,
    wrapped=eqn.params['optimizer'],
  )


def _on_auto_axes(x: Any) -> Any:
  if isinstance(x, np.ndarray):
    return x.astype(jax.dtypes.canonicalize_dtype(x.dtype), copy=False)
  mesh = getattr(getattr(x, 'sharding', None), 'mesh', None)
  if mesh is None or not mesh.explicit_axes:
    return x
  return jax.device_put(x, x.sharding.update(mesh=leaves.with_auto_axes(mesh)))
