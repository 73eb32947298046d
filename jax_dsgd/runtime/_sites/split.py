"""Splits the step of one worker into what comes before its method, and what comes after."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import jaxprs, leaves
from jax_dsgd.runtime._global_jit import optimizer, rows
from jax_dsgd.runtime._global_jit import step as step_lib
from jax_dsgd.runtime._global_jit.traces import Traces

_SMALL = 1024  # entries of an argument from which a site computes counts


class Split(NamedTuple):
  """The program of one part of the batch, from a site's arguments to the step's results.

  Attributes:
    closed: that program.
    method: its equation that stands for the method. The first operands are `grads`.
    run_method: the function that takes the place of that equation.
    grads: the gradient.
    early: the equations before the method.
    counts: those of them whose collectives need only the batch, which the site has whole.
    late: the equations after the method, and the metrics, which share its messages.
  """

  closed: Any
  method: Any
  run_method: jaxprs.Function
  grads: list[Any]
  early: list[Any]
  counts: list[Any]
  late: list[Any]


def split(traces: Traces, like: list[Any], is_global: bool) -> Split:
  """Traces a step on arguments of these types. A batch that `is_global` has all parts."""
  axis = traces.workers.axis_name
  call: Any = ()

  def update(wrapped, operands, shared):
    nonlocal call
    args, structure = jax.tree.flatten((operands, shared))
    call = wrapped, structure, len(jax.tree.leaves(operands.grads))
    types = jax.tree.map(
      optimizer.type_of_update, operands.grads, operands.like
    )
    types = jax.tree.map(leaves.shape_of, (types, types, operands.state))

    def method_of_site(*_):
      return optax.tree.zeros_like(types)

    return jax.jit(method_of_site)(*args)

  def of_part(*arrays):
    own, shared = {}, {}
    for i, x in enumerate(arrays):
      x = _own_examples(traces, i, x, is_global) if traces.is_batch[i] else x
      (own if traces.is_batch[i] or traces.is_row[i] else shared)[i] = x
    constants = traces.part.closed.consts
    outputs, _, equal = step_lib.one_worker(
      traces, traces.workers, update, False, own, shared, constants, True
    )
    outputs |= step_lib.other_results(traces, list(arrays), equal)
    return [outputs[i] for i in sorted(outputs)]

  with collectives.cut_axis(axis):
    axes = [(axis, traces.workers.count)]
    closed = jax.make_jaxpr(of_part, axis_env=axes)(*like)
  wrapped, structure, count = tuple(call)
  eqns = closed.jaxpr.eqns
  (method,) = (x for x in eqns if x.params.get('name') == 'method_of_site')

  def run_method(*args):
    return jax.tree.leaves(wrapped.update_worker(*structure.unflatten(args)))

  eqns = jaxprs.needed_for(closed.jaxpr.outvars, eqns)
  counts = _counts(traces, closed.jaxpr, eqns) if is_global else []
  first = {*jaxprs.needed_for(method.invars, eqns), *counts}
  early, late, waiting = [], [], set(method.outvars)
  for eqn in (x for x in eqns if x is not method):
    waits = not waiting.isdisjoint(jaxprs.variables(eqn.invars))
    if waits or eqn not in first and sends(eqn, axis):
      late.append(eqn)
      waiting.update(eqn.outvars)
    else:
      early.append(eqn)
  grads = method.invars[:count]
  return Split(closed, method, run_method, grads, early, counts, late)


def sends(eqn: Any, axis_name: str) -> bool:
  """Whether an equation is a collective, or has one inside."""
  eqns = eqn, *jaxprs.inner_equations(eqn)
  return any(collectives.is_collective(x, axis_name) for x in eqns)


def _own_examples(traces: Traces, i: int, x: Any, is_global: bool) -> jax.Array:
  """Returns this worker's part of a batch, divided among the site's devices."""
  axis, workers = traces.options.batch_axis, traces.workers
  if is_global:
    index = collectives.worker_index(workers.axis_name)
    x = jax.lax.dynamic_index_in_dim(traces.split(i, x), index, keepdims=False)
  mesh = jax.sharding.get_abstract_mesh()
  if mesh.empty or x.shape[axis] % mesh.size:
    return x
  spec = jax.P(*[None] * axis, mesh.axis_names)
  return jax.lax.with_sharding_constraint(x, spec)


def _counts(traces: Traces, jaxpr: Any, eqns: list[Any]) -> list[Any]:
  """Returns the equations that communicate, but whose operands every site can compute cheaply."""
  known = {v for v in jaxpr.constvars if v.aval.size <= _SMALL}
  for i, v in enumerate(jaxpr.invars):
    is_equal = not traces.is_row[i] or rows.is_counter(v.aval)
    is_small = v.aval.size <= _SMALL and i not in traces.trained
    if traces.is_batch[i] or is_equal and is_small:
      known.add(v)
  found = []
  for eqn in eqns:
    if known.issuperset(jaxprs.variables(eqn.invars)):
      known.update(eqn.outvars)
      found += [eqn] * sends(eqn, traces.workers.axis_name)
  return found
