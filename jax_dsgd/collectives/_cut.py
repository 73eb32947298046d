"""The third binding of the workers' axis: a function of one worker, cut at its collectives.

What lies between two collectives becomes a compiled program on the worker's own
devices. Their operands go through the host, and collectives that do not depend on
each other share a message. Loops and branches that communicate run in Python.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jax_dsgd._internal import jaxprs, leaves
from jax_dsgd._internal.jaxprs import Function
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.collectives import (
  _axes,
  _branches,
  _donation,
  _host_collectives,
  _recompute,
  _slices,
)

# `(port, inputs) -> outputs`. It may empty the list, to free each input after its last use.
# One that donates inputs also gets a function that returns the ids of the arrays in other use.
Stage = Callable[..., Sequence[Any]]


def cut_at_collectives(
  function: Callable[..., PyTree],
  *like: PyTree,
  axis_name: str,
  count: int,
  donate_argnums: Collection[int] = (),
  lend_argnums: Collection[int] = (),
) -> Callable[..., PyTree]:
  """Traces a function of one worker, for workers that are separate programs.

  The rank is an argument, so all workers run the same compiled pieces. A result that
  needs no computation after its exchange is returned in flight: pass it to a later
  call, or to `Port.arrived`. So the payloads of a delayed method travel during the
  next steps.

  Args:
    function: a function of one worker, as for `Workers.spmd`.
    *like: its arguments, or their shapes.
    axis_name: the workers' axis.
    count: the number of workers.
    donate_argnums: the arguments whose arrays of floats a call may overwrite.
    lend_argnums: those that it may overwrite only if it communicates, and only after it
      has called `Port.before_exchange`.

  Returns:
    `(port, *arguments) -> results`. Its keyword `release` is a function that it calls once it
    holds the leaves: drop your references there, and each is freed after its last use.

  Raises:
    ValueError: communication that one worker's values decide about, or that is
      inside anything but a call, a loop or a branch.

  >>> from jax_dsgd import collectives
  >>> run = cut_at_collectives(
  ...   lambda x: collectives.sum(x, 'w') + 1, jnp.zeros(()), axis_name='w', count=2)
  >>> port = collectives.Port(0, lambda parcels, senders: {1: parcels[1]})  # The peer has the same.
  >>> run(port, jnp.array(3.0)).tolist()
  7.0
  """
  trace = functools.partial(jax.make_jaxpr, axis_env=[(axis_name, count)])
  checked = _branches.require_uniform_branches(function, axis_name)
  with _axes.cut_axis(axis_name):
    closed, shapes = trace(checked, return_shape=True)(*like)
    closed = trace(functools.partial(_with_rank, closed, axis_name))(
      np.int32(0), *jax.tree.leaves(like)
    )
  jaxpr = jaxprs.without_dead_code(closed.jaxpr)
  variables = jax.tree.structure(like).unflatten(jaxpr.invars[1:])
  free, lent = (
    jax.tree.leaves([variables[i] for i in argnums])
    for argnums in (donate_argnums, lend_argnums)
  )
  always_sends = any(_branches.is_collective(x, axis_name) for x in jaxpr.eqns)
  owned = (free + lent, ()) if always_sends else (free, lent)
  closed = core.ClosedJaxpr(jaxpr, closed.consts)
  program = _program(closed, axis_name, count, *owned)
  structure = jax.tree.structure(shapes)

  def run(port, *args, release=lambda: None):
    inputs = [np.int32(port.rank), *jax.tree.leaves(args)]
    release()
    if always_sends:
      port.before_exchange()
    results = program(port, inputs)
    return structure.unflatten(
      jnp.asarray(x) if isinstance(v, core.Literal) else x
      for x, v in zip(results, jaxpr.outvars, strict=True)
    )

  return run


def _with_rank(closed: Any, axis: str, rank: Any, *args: Any) -> list[Any]:
  """Evaluates a program with `rank` for `axis_index`, and no call around a collective."""
  jaxpr = closed.jaxpr
  values = jaxprs.bound(closed, args)
  for eqn in jaxpr.eqns:
    inputs = eqn.invars
    if any(_branches.names_axis(x, axis) for x in jaxprs.inner_equations(eqn)):
      is_control_flow = eqn.primitive.name in jaxprs.CONTROL_FLOW
      if not is_control_flow and not jaxprs.can_inline(eqn):
        raise ValueError(
          f'the method cannot be cut: it uses the axis {axis!r} inside a {eqn.primitive.name}'
        )
      run = jaxprs.traced_again(
        eqn, lambda x: functools.partial(_with_rank, x, axis, rank)
      )
    elif (
      eqn.params.get('name') == 'assume_equal'
    ):  # Its copies are only a mark.
      run = functools.partial(_rank_or_operands, rank)
    elif _branches.names_axis(eqn, axis) and not _branches.is_collective(
      eqn, axis
    ):
      run = functools.partial(_rank_or_operands, rank)
    else:
      inputs = jaxprs.variables(inputs)
      run = jaxprs.as_function(jaxpr, inputs, eqn.outvars, [eqn])
    results = run(*jaxprs.read(values, inputs))
    values.update(zip(eqn.outvars, results, strict=True))
  return jaxprs.read(values, jaxpr.outvars)


def _rank_or_operands(rank: Any, *operands: Any) -> Sequence[Any]:
  """Stands for `axis_index`, which has no operands, and for a change of their type."""
  return operands or [rank]


def _program(
  closed: Any,
  axis: str,
  count: int,
  free: Collection[Any] = (),
  lent: Collection[Any] = (),
) -> Stage:
  """Returns a function that runs a program in stages. See `Ownership` for the last arguments."""
  jaxpr = closed.jaxpr
  plan = []
  needed = set(jaxprs.variables(jaxpr.outvars))
  grouped = _recompute.with_repeats(_in_stages(jaxpr, axis), jaxpr.outvars)
  for eqns, kind in reversed(grouped):
    inputs = [v for eqn in eqns for v in eqn.invars]
    outputs = [v for eqn in eqns for v in eqn.outvars]
    if kind == 'compute':
      made = set(outputs)
      inputs = [v for v in jaxprs.variables(inputs) if v not in made]
      outputs = [v for v in outputs if v in needed]
      needed -= made  # An earlier stage may compute them too, for its own use.
    last_uses = set(jaxprs.variables(inputs)) - needed
    needed |= last_uses
    plan.insert(0, (eqns, kind, inputs, outputs, last_uses))

  stages = []
  owner = _donation.Ownership(free, lent)
  borrowed = {*jaxpr.constvars, *jaxpr.invars} - {*free, *lent}
  for eqns, kind, inputs, outputs, last_uses in plan:
    if kind == 'compute':
      donated = owner.of_piece(inputs, outputs, last_uses)
      outputs = _donation.in_order(outputs, [inputs[i] for i in donated], eqns)
      function = jaxprs.as_function(jaxpr, inputs, outputs, eqns)
      stage = _compiled(function, donated)
    elif kind == 'send':
      stage = _messages(eqns, axis, count)
    else:
      stage = _in_python(
        eqns[0], axis, count, owner.of_nested(eqns[0], last_uses)
      )
    stages.append((stage, inputs, outputs, last_uses))
  return functools.partial(_run, closed, stages, needed, borrowed)


def _run(
  closed: Any,
  stages: Sequence[Any],
  needed: Collection[Any],
  borrowed: Collection[Any],
  port: Any,
  args: list[Any],
) -> list[Any]:
  values = jaxprs.bound(closed, args)
  args.clear()
  others = weakref.WeakValueDictionary(
    {
      id(values[v]): values[v]
      for v in borrowed
      if isinstance(values[v], jax.Array)
    }
  )
  values = {v: x for v, x in values.items() if v in needed}
  reading = []  # a result of each exchange in flight, with the ids of its operands

  def is_in_flight(result):
    return not all(map(leaves.is_array, port.arrived(result, wait=False)))

  def held():
    reading[:] = [x for x in reading if is_in_flight(x[0])]
    alive = port.arrived([*values.values()], wait=False)
    return {*others, *map(id, alive)}.union(*(ids for _, ids in reading))

  for stage, inputs, outputs, last_uses in stages:
    operands = jaxprs.read(values, inputs)
    ids = [*map(id, operands)]
    for v in last_uses:
      del values[v]
    before = port.newest
    values.update(zip(outputs, stage(port, operands, held), strict=True))
    if port.newest is not before:
      reading.append((jaxprs.read(values, outputs[:1]), ids))
  return jaxprs.read(values, closed.jaxpr.outvars)


def _in_python(
  eqn: Any, axis: str, count: int, donated: Sequence[int]
) -> Stage:
  if eqn.primitive.name == 'while':
    return _while(eqn, axis, count, donated)
  return {'cond': _cond, 'scan': _scan}[eqn.primitive.name](eqn, axis, count)


def _in_stages(jaxpr: Any, axis: str) -> list[tuple[list[Any], str]]:
  """Groups the equations, each as early as it can run."""
  known = {*jaxpr.constvars, *jaxpr.invars}
  has_messages = _branches.communicates(jaxpr, axis)
  stages = []
  waiting = jaxpr.eqns
  while waiting:
    local, sent, nested, later = [], [], [], []
    for eqn in waiting:
      if not known.issuperset(jaxprs.variables(eqn.invars)):
        later.append(eqn)
      elif _branches.is_collective(eqn, axis):
        sent.append(eqn)
      elif (
        _branches.sends_inside(eqn, axis) or has_messages and _is_run_if(eqn)
      ):
        nested.append(eqn)
      else:
        local.append(eqn)
        known.update(eqn.outvars)
    stages += [(local, 'compute'), (sent, 'send')]
    stages += [([eqn], 'nested') for eqn in nested]
    known.update(v for eqn in sent + nested for v in eqn.outvars)
    waiting = later
  return [stage for stage in stages if stage[0]]


def _is_run_if(eqn: Any) -> bool:
  """Whether a loop runs on a flag. In Python, it needs no other operand unless it runs."""
  is_loop = eqn.primitive.name == 'while'
  return is_loop and not jaxprs.while_programs(eqn)[0].jaxpr.eqns


def _compiled(function: Function, donated: Sequence[int] = ()) -> Stage:
  @functools.partial(jax.jit, donate_argnums=donated)
  def piece(*args):
    return function(*args)

  def stage(port, args, held=set):
    if donated:
      args = _unshared(port, port.arrived(args), donated, held())
    return port.compute(piece, *args)

  return stage


def _unshared(port: Any, *args: Any) -> list[Any]:
  """Runs `_donation.unshared` on the worker's devices. It waits for no result in flight."""
  return port.compute(lambda: _donation.unshared(*args))


def _messages(eqns: Sequence[Any], axis: str, count: int) -> Stage:
  for eqn in eqns:
    name = eqn.primitive.name
    has_groups = eqn.params.get('axis_index_groups') is not None
    if name not in _host_collectives.PRIMITIVES or has_groups:
      raise ValueError(
        f'the method cannot be cut: it has a {name}{" in groups" * has_groups} over {axis!r}'
      )

  by_slices = functools.cache(lambda mesh: _slices.swapper(eqns, count, mesh))

  def stage(port, operands, _):
    def send(*operands):
      if port.is_multi_process:
        return by_slices(port.mesh)(port, *operands)
      arrays = list(map(np.asarray, jax.device_get(operands)))
      results = _host_collectives.run(
        eqns, arrays, rank=port.rank, count=count, swap=port.swap
      )
      return jax.device_put(results)

    return port.exchange(send, operands, len(eqns))

  return stage


def _while(eqn: Any, axis: str, count: int, donated: Sequence[int]) -> Stage:
  programs = jaxprs.while_programs(eqn)
  communicates = _branches.sends_inside(eqn, axis)
  first = eqn.params['cond_nconsts']
  # The positions among the inputs of the body
  donated = [i - first for i in donated] if communicates else []
  free = [programs[1].jaxpr.invars[i] for i in donated]
  test = _program(programs[0], axis, count)
  body = _program(programs[1], axis, count, free)
  bulk = [i for i, v in enumerate(eqn.outvars) if leaves.is_bulk(v.aval)]

  def stage(port, args, held):
    of_test, of_body, carry = jaxprs.while_operands(eqn, args)
    args.clear()

    def goes_on():
      return bool(port.arrived(test(port, [*of_test, *carry])[0]))

    def iterate(others):
      while True:
        inputs = [*of_body, *carry]
        carry.clear()
        if communicates:
          inputs = _unshared(port, port.arrived(inputs), donated, others)
        # Later stages may overwrite the results, so none may be an input that it has kept.
        kept = [x for i, x in enumerate(inputs) if i not in donated]
        carry.extend(_unshared(port, body(port, inputs), bulk, map(id, kept)))
        if not goes_on():
          return carry

    if not goes_on():
      return carry
    if not communicates:
      return iterate(())
    return port.exchange(functools.partial(iterate, held()), (), len(carry))

  return stage


def _cond(eqn: Any, axis: str, count: int) -> Stage:
  branches = [_program(x, axis, count) for x in jaxprs.inner(eqn)]

  def stage(port, args, _):
    return branches[int(port.arrived(args.pop(0)))](port, args)

  return stage


def _scan(eqn: Any, axis: str, count: int) -> Stage:
  (body,) = (_program(x, axis, count) for x in jaxprs.inner(eqn))
  steps = jaxprs.scan_steps(eqn)
  rows_at = _compiled(lambda i, *xs: [x[i] for x in xs])
  stack = _compiled(lambda *ys: [jnp.stack(y) for y in zip(*ys, strict=True)])

  def stage(port, args, _):
    constants, carry, xs = jaxprs.scan_operands(eqn, args)
    ys = {}
    for i in steps:
      results = body(port, [*constants, *carry, *rows_at(port, [i, *xs])])
      carry, ys[i] = results[: len(carry)], results[len(carry) :]
    return [*carry, *stack(port, [ys[i] for i in sorted(ys)])]

  return stage
