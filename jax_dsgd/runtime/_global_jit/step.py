"""Runs the unchanged step of a program with one global `jit` on each worker.

The step is traced twice. The trace on one worker's examples runs on every worker, and
gives the updates, the new state and all results that depend on the batch. The trace on
the global batch gives the other results, such as the new parameters and a count of
examples. Nothing else of it is computed.
"""

from __future__ import annotations

import functools
import inspect
import itertools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core
from jax.sharding import PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import checks, jaxprs, leaves, tags
from jax_dsgd.runtime import _global_batch, _modules, _pins
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import (
  advice,
  optimizer,
  results,
  rounds,
  rows,
  variants,
  worker,
)
from jax_dsgd.runtime._global_jit.call import Call, is_traced
from jax_dsgd.runtime._global_jit.traces import (
  SEE_PAGE,
  Options,
  Traces,
  markers,
  operands_of,
)

# The attribute of a wrapped step that holds the step, and a function from a `Call` to `Traces`
TRACES = '_dsgd_traces'
JITTED = '_dsgd_jitted'  # the attribute that holds its own `jit`


def _check_names(options: Options, step: Callable[..., Any]) -> None:
  """Raises `ValueError` if the options name a parameter that the step lacks."""
  parameters = tuple(inspect.signature(step).parameters)
  for name in options.donate:
    checks.choice('wrap_step: donate', name, parameters)
  for name in options.batch:
    where = "wrap_step: batch, which names the step's parameters with examples,"
    try:
      checks.choice(where, name, parameters)
    except ValueError as error:
      raise ValueError(f'{error}; {SEE_PAGE}') from None


def wrap_step(
  workers: WorkerAxis, options: Options, step: Callable[..., Any]
) -> Callable[..., Any]:
  """See `Workers.wrap_step`."""
  _check_names(options, step)
  traces_of = functools.partial(variants.traces_of, workers, options=options)

  @functools.wraps(step)
  def traced(*args, **kwargs):
    call, described = Call(step, *args, **kwargs), None

    def run(arrays):
      nonlocal described
      traces = traces_of(call.with_arrays(arrays))
      described = traces.whole.results
      advice.check(traces)
      arrays = _with_checked_shardings(traces, arrays)
      outputs, shared = on_workers(
        traces, arrays, optimizer.Optimizer.update_worker
      )
      outputs |= other_results(traces, arrays, shared)
      return [outputs[i] for i in sorted(outputs)]

    # `jax_disable_jit` has turned off the user's `jit`, but a step is rewritten from its trace.
    compiled = jax.jit(run) if jax.config.values['jax_disable_jit'] else run
    with jax.disable_jit(False):
      outputs = compiled(rows.spread(call.arrays, (args, kwargs)))
    assert described is not None
    return call.finish(described, outputs)

  jitted = _modules.jit(traced, options.donate)

  @functools.wraps(step)
  def wrapped(*args, **kwargs):
    return (traced if is_traced((args, kwargs)) else jitted)(*args, **kwargs)

  wrapped.__dict__.update({TRACES: (step, traces_of), JITTED: jitted})
  return wrapped


def on_workers(
  traces: Traces,
  arrays: list[Any],
  update: Callable[..., Any],
  exact_norms: bool = False,
) -> tuple[dict[int, Any], list[Any]]:
  """Returns the results that differ between workers by position, and the shared values.

  `update` is like `Optimizer.update_worker`. The shared values begin with its updates.
  """
  row_spec = rows.spec_of(traces.workers)
  whole = traces.whole.closed.jaxpr
  specs = (
    {
      i: row_spec if traces.is_row_result[i] else _spec(whole.outvars[i])
      for i in traces.own_results
    },
    [_spec(v) for v in _shared_values(traces, whole)],
  )
  run = functools.partial(_on_auto_axes, traces, update, exact_norms)
  run = rows.on_auto_axes(traces.workers, run, specs)
  return run(arrays, traces.part.closed.consts)


def _spec(atom: Any) -> PartitionSpec:
  return atom.aval.sharding.spec


def _with_checked_shardings(traces: Traces, arrays: list[Any]) -> list[Any]:
  whole = traces.whole.closed.jaxpr
  params = [
    jax.tree.map(lambda v: v.aval, operands_of(eqn).like)
    for eqn in markers(whole)
  ]
  state = {i: x for i, x in enumerate(arrays) if traces.is_row[i]}
  state = _pins.checked(
    traces.workers,
    state,
    params,
    fix='pass the shardings that you pin through Workers.shard_rows',
  )
  return [state.get(i, x) for i, x in enumerate(arrays)]


def _shared_values(traces: Traces, jaxpr: Any) -> list[Any]:
  """Returns the variables that are equal on all workers, and that only they know.

  These are the updates, the counters of the state, and the decisions.
  """
  state = [v for v, x in zip(jaxpr.invars, traces.is_row, strict=True) if x]
  updates = []
  for eqn in markers(jaxpr):
    count = len(jax.tree.leaves(operands_of(eqn).grads))
    updates += eqn.outvars[:count]
    state += eqn.outvars[count:]
  is_part = jaxpr is traces.part.closed.jaxpr
  decided = [
    v if is_part else x.twin
    for v, x in traces.examples.guards.decisions.items()
  ]
  return updates + [v for v in state if rows.is_counter(v.aval)] + decided


def _on_auto_axes(
  traces: Traces,
  update: Callable[..., Any],
  exact_norms: bool,
  arrays: list[Any],
  constants: list[Any],
) -> tuple[dict[int, Any], list[Any]]:
  workers = rows.with_auto_axes(traces.workers)
  own, shared = {}, {}
  for i, x in enumerate(arrays):
    if traces.is_batch[i]:
      own[i] = traces.split(i, x)
    else:
      (own if traces.is_row[i] else shared)[i] = x
  outputs, starts, equal = workers.run(
    functools.partial(one_worker, traces, workers, update, exact_norms),
    (own,),
    (shared, constants),
    check_vma=False,
  )

  for i, x in outputs.items():
    shape = traces.whole.closed.out_avals[i].shape
    if traces.is_row_result[i]:
      if workers.mesh is not None:
        sharding = rows.sharding_of(workers)
        outputs[i] = jax.lax.with_sharding_constraint(x, sharding)
    elif i not in starts:
      outputs[i] = _global_batch.first(workers, x)
    else:
      nbytes = (
        0
        if traces.plans[i].how == 'join'
        else x.size // len(x) * x.dtype.itemsize
      )
      with tags.tag_counts(tags.RESULT, {'index': i, 'bytes': nbytes}):
        outputs[i] = results.combine(x, traces.plans[i], shape, starts[i])
  return outputs, _global_batch.first(workers, equal)


def one_worker(
  traces: Traces,
  workers: WorkerAxis,
  update_worker: Callable[..., Any],
  exact_norms: bool,
  own: dict[int, Any],
  shared: dict[int, Any],
  constants: list[Any],
  is_site: bool = False,
) -> tuple[dict[int, Any], dict[int, Any], list[Any]]:
  """Runs one worker's step.

  Returns:
    Its results, the starts of those that the caller must still combine, and the shared values.
  """
  jaxpr = traces.part.closed.jaxpr
  shared_updates = {}  # by variable; the step itself goes on with the worker's own

  def update(eqn, args):
    operands = eqn.params['structure'].unflatten(args)
    state = jax.tree.map(lambda x: rows.from_view(workers, x), operands.state)
    params = operands.params
    if eqn in traces.own_models:
      params = jax.tree.map(shared.get, traces.own_models[eqn][0])
    updates, of_shared, state = update_worker(
      eqn.params['optimizer'], operands._replace(state=state), params
    )
    shared_updates.update(
      zip(eqn.outvars, jax.tree.leaves(of_shared), strict=False)
    )
    state = jax.tree.map(lambda x: rows.to_view(workers, x), state)
    return jax.tree.leaves((updates, state))

  index = collectives.worker_index(workers.axis_name)
  args = _arguments(traces, own, shared)
  # A counter draws the signs for norms.
  state = itertools.compress(args, traces.is_row)
  draw = (
    None if exact_norms else next(filter(rows.is_counter, state), jnp.int32(0))
  )
  choose = rounds.choice(traces, args)
  values = worker.Interpreter(workers, index, update, draw, choose).run(
    core.ClosedJaxpr(jaxpr, constants),
    traces.examples,
    *map(worker.Value, args),
  )
  found = worker.read(values, jaxpr.outvars, traces.whole.closed.jaxpr.outvars)
  outputs = {}
  for i in traces.own_results:
    if traces.is_row_result[i]:
      outputs[i] = rows.from_view(workers, jnp.asarray(found[i].own))
    else:
      is_global = traces.plans[i].is_global
      outputs[i] = jnp.asarray(found[i].whole if is_global else found[i].own)
  starts = {}
  for i, plan in traces.plans.items():
    start = [jnp.asarray(values[v].own) for v in traces.starts[i]]
    if plan.how != 'first' and (is_site or choose and plan.how != 'join'):
      outputs[i] = _combined(traces, i, (outputs[i], start), choose)
    elif plan.how != 'first':
      starts[i] = start
  equal = [
    shared_updates.get(v, values[v].whole)
    for v in _shared_values(traces, jaxpr)
  ]
  return outputs, starts, equal


def _combined(
  traces: Traces, i: int, own: Any, choose: rounds.Choice | None
) -> jax.Array:
  """Combines a result inside a worker. A local one is as if all workers had this one's."""
  workers, plan = traces.workers, traces.plans[i]
  gather = functools.partial(collectives.gather, own, workers.axis_name)
  if choose and plan.how != 'join':
    found, starts = choose(gather, lambda: leaves.repeated(own, workers.count))
  else:
    found, starts = gather()
  shape = traces.whole.closed.out_avals[i].shape
  return results.combine(found, plan, shape, starts)


def _arguments(
  traces: Traces, own: dict[int, Any], shared: dict[int, Any]
) -> list[Any]:
  """Returns what one worker's step sees: its own model in place of the parameters."""
  arrays = shared | own
  for eqn, (params, offsets) in traces.own_models.items():
    model = eqn.params['optimizer'].own_model(
      *jax.tree.map(arrays.get, (params, offsets))
    )
    arrays |= zip(jax.tree.leaves(params), jax.tree.leaves(model), strict=True)
  return [
    rows.to_view(traces.workers, x) if traces.is_row[i] else x
    for i, x in sorted(arrays.items())
  ]


def other_results(
  traces: Traces, arrays: list[Any], shared: list[Any]
) -> dict[int, Any]:
  """Returns by position the results that are equal on all workers, from the global trace."""
  closed = traces.whole.closed
  jaxpr = closed.jaxpr
  values = jaxprs.bound(closed, arrays)
  for i, v in enumerate(jaxpr.invars):
    if traces.is_row[i] or traces.is_batch[i]:
      del values[v]
  values.update(zip(_shared_values(traces, jaxpr), shared, strict=True))
  wanted = {
    i: v for i, v in enumerate(jaxpr.outvars) if i not in traces.own_results
  }

  others = [
    x
    for x in jaxpr.eqns
    if x.primitive is not optimizer.marker
    and not all(v in values for v in x.outvars)
  ]
  for eqn in jaxprs.needed_for(list(wanted.values()), others):
    # A call may take a row or the batch for the sake of another of its results.
    for v in jaxprs.variables(eqn.invars):
      if v not in values:
        values[v] = jnp.zeros_like(v.aval)
    found = traces.evaluate(eqn, jaxprs.read(values, eqn.invars))
    for v, x in zip(eqn.outvars, found, strict=True):
      values.setdefault(v, x)
  found = jaxprs.read(values, list(wanted.values()))
  return dict(zip(wanted, map(jnp.asarray, found), strict=True))
