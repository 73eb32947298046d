"""Runs the traced step of a global program as the step of one worker.

The equations are those of the user's step on one worker's examples. A sharding loses the
workers' axis, and an Explicit one becomes a constraint. The marker of a wrapped optimizer
runs its method. All other changes are the rules that `examples` has found.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core, source_info_util
from jax.sharding import NamedSharding

from jax_dsgd import collectives
from jax_dsgd._internal import jaxprs, leaves, sketches, tags
from jax_dsgd._internal.unstable import scheduling_groups, xla_metadata
from jax_dsgd.runtime import _modules, _shards
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import (
  examples,
  facts,
  hooks,
  kernels,
  optimizer,
  random_rules,
)
from jax_dsgd.runtime._global_jit.examples import Examples
from jax_dsgd.runtime._global_jit.rules import Rule

MOVES = ('sharding_constraint', 'reshard')


class Value(NamedTuple):
  """A value of one worker, and its global value if it has one; see `facts`."""

  own: Any
  second: Any = None

  @property
  def whole(self) -> Any:
    """The global value, or else the worker's own."""
    return self.own if self.second is None else self.second


@dataclasses.dataclass(frozen=True)
class Interpreter:
  """Evaluates programs for one worker, with the workers' axis bound.

  Attributes:
    workers: the workers.
    index: this worker's index.
    update: from a marker's equation and its operands to its results.
    draw: a number that chooses the random signs of `norms`; None for exact norms.
    choose: see `rounds.choice`; None if workers communicate in every step.
    scopes: the name scopes of the calls around the program.
  """

  workers: WorkerAxis
  index: jax.Array
  update: Callable[[Any, Sequence[Any]], Sequence[Any]]
  draw: Any
  choose: Callable[..., Any] | None
  scopes: str = ''

  def run(self, closed: Any, found: Examples, *args: Value) -> dict[Any, Value]:
    """Evaluates a program, and returns the values of its variables."""
    jaxpr = closed.jaxpr
    values = dict(zip(jaxpr.constvars, map(Value, closed.consts), strict=True))
    inputs = _fitted(args, found.read(jaxpr.invars))
    values.update(zip(jaxpr.invars, inputs, strict=True))
    for eqn in jaxpr.eqns:
      operands = read(values, eqn.invars, found.operands(eqn))
      with _in_context_of(eqn):
        results = self._equation(
          eqn, found, self._changed(eqn, found, operands, values)
        )
      values.update(zip(eqn.outvars, results, strict=True))
    return values

  def _changed(
    self, eqn: Any, found: Examples, args: list[Value], values: dict[Any, Value]
  ) -> list[Value]:
    """Returns the operands after the changes of `sharing` and `norms`."""
    rule, count = found.rules[eqn], self.workers.count
    for j, degree in rule.shares.items():
      whole = args[j].whole
      if self.choose and (eqn.primitive.name, j) == ('div', 1):
        whole = whole + (whole == 0)  # This worker may have only padding.
      args[j] = Value(whole / count**degree if degree else whole, whole)
    for j in rule.averaged:
      args[j] = Value(self._mean(args[j].own))
    for j, power in rule.scaled.items():
      own, dtype = args[j].own, eqn.invars[j].aval.dtype
      args[j] = args[j]._replace(
        own=jnp.asarray(own * float(count) ** power, dtype)
      )
    if rule.gradients:
      grads = [values[v].own for v in rule.gradients]
      args[0] = Value(self._square_of_mean(jnp.asarray(args[0].own), grads))
    return args

  def _mean(self, x: jax.Array) -> jax.Array:
    mean = functools.partial(collectives.mean, x, self.workers.axis_name)
    return self._statistic(mean, x)

  def _statistic(self, reduce: Callable[[], Any], own: Any) -> jax.Array:
    """Returns a reduction over the workers, or `own` while statistics stay local."""

    def together():
      with tags.tag_bytes(tags.STATISTIC, own.nbytes):
        return reduce().astype(own.dtype)

    return self.choose(together, lambda: own) if self.choose else together()

  def _square_of_mean(
    self, own: jax.Array, grads: list[jax.Array]
  ) -> jax.Array:
    """Returns the squared norm of the mean gradient, given that of this worker's."""
    square = own.astype(jnp.float32).sum()
    if self.draw is None:
      grads = leaves.at_least_float32(grads)
      mean = collectives.mean(grads, self.workers.axis_name)
      of_mean, of_own = map(leaves.squared_norm, (mean, grads))
      square = (
        of_mean * self._mean(square) / jnp.maximum(self._mean(of_own), 1e-37)
      )
    else:
      message = sketches.norm_message(grads, square, self.draw)
      square = sketches.square_of_mean(self._mean(message))
    return square.astype(own.dtype).reshape(own.shape)

  def _equation(
    self, eqn: Any, found: Examples, args: list[Value]
  ) -> list[Value]:
    rule, known = found.rules[eqn], found.read(eqn.outvars)

    # The global start of a running total is added after the reduction.
    starts = {i: args[j] for i, j in rule.starts.items()}
    for j in rule.starts.values():
      args[j] = Value(args[j].own)

    if eqn.primitive.name in examples.ENTERED:
      results = self._call(eqn, found, args)
    else:
      own = self._apply(eqn, rule, [x.own for x in args])
      second = [rule.size] * len(own)
      is_new = any(x.second is not None for x in args)
      if rule.summed is not None:
        factor = self.workers.count**rule.summed
        second = [(x * factor).astype(x.dtype) for x in own]
      elif is_new and any(x.has_global for x in known):
        second = self._apply(eqn, rule, [x.whole for x in args])
      results = list(map(Value, own, second))

    for i, reduction in rule.reductions.items():
      if known[i].has_global and i not in rule.agreed:
        total = self._total(results[i], starts.get(i), reduction, known[i])
        results[i] = Value(results[i].own, total)
    for i, reduction in rule.agreed.items():
      results[i] = Value(
        results[i].own, self._agreed(results[i].own, reduction)
      )
    return _fitted(results, known)

  def _agreed(self, x: Any, reduction: str) -> jax.Array:
    """Reduces a scalar over the workers. The largest integer stands for their mean."""
    x, axis_name = jnp.asarray(x), self.workers.axis_name
    if reduction == 'mean' and jnp.issubdtype(x.dtype, jnp.inexact):
      return collectives.mean(x, axis_name)
    return collectives.all_reduce(
      x, reduction.replace('mean', 'max'), axis_name
    )

  def _total(
    self, part: Value, start: Value | None, reduction: str, fact: facts.Fact
  ) -> Any:
    """Reduces over the workers. The start of a running total counts once."""
    x = jnp.asarray(part.whole if start is None else part.whole - start.own)
    total = self.workers.count * x if reduction == 'sum' else x
    total = total.astype(x.dtype)
    if fact.bits & (facts.BATCH | facts.ROWS | facts.PARAMS):
      axis_name = self.workers.axis_name
      reduce = functools.partial(
        collectives.all_reduce, x, reduction, axis_name
      )
      total = self._statistic(reduce, total)
    return total if start is None else start.whole + total

  def _apply(self, eqn: Any, rule: Rule, args: list[Any]) -> Any:
    name, count = eqn.primitive.name, self.workers.count
    if eqn.primitive is optimizer.marker:
      return self.update(eqn, args)
    if name == 'shard_map' and rule.programs:
      return self._shard_map(eqn, rule, args)

    params = {
      key: _without_shardings(value) for key, value in eqn.params.items()
    }
    bind = functools.partial(
      eqn.primitive.bind, **eqn.primitive.get_bind_params(params)
    )
    if name in MOVES:
      results = args
    elif rule.summed is not None:
      (x,), like = args, eqn.outvars[0].aval
      if rule.repeats is not None:
        x = jax.lax.slice_in_dim(x, 0, 1, axis=rule.repeats)
      nbytes = min(x.size, like.size) * like.dtype.itemsize
      # A sum outside of the loss may be that of the gradients, which `audit` must report.
      is_in_loss = 'jvp(' in self.scopes + str(eqn.source_info.name_stack)
      with tags.tag_bytes(tags.STATISTIC, nbytes * is_in_loss):
        results = [jnp.broadcast_to(bind(x), like.shape)]
    elif name in examples.GATHERS and eqn.params['axis_name'] == tuple(
      self.workers.axes
    ):
      # A gather moves half as many bytes as an all-reduce of the whole array.
      nbytes = (
        max(args[0].size, eqn.outvars[0].aval.size) * args[0].dtype.itemsize / 2
      )
      with tags.tag_bytes(tags.STATISTIC, nbytes):
        results = [bind(*args)]
    elif name in kernels.CUDNN:
      results = kernels.on_each_device(
        bind, args, [v.aval for v in eqn.outvars]
      )
    elif rule.draw is not None and random_rules.can_cut(eqn, rule.draw, count):
      results = random_rules.cut(eqn, args, rule.draw, self.index, count)
    else:
      if rule.draw is not None:
        args = _modules.fold_in(args, self.index)
      results = bind(*args) if eqn.primitive.multiple_results else [bind(*args)]
    if rule.cancels:  # On a worker with only padding, it would give 0 / 0.
      results = [
        jnp.maximum(x, jnp.finfo(x.dtype).tiny ** 0.5).astype(x.dtype)
        for x in results
      ]
    for sharding in eqn.params.values():
      if isinstance(sharding, NamedSharding) and self.workers.mesh is not None:
        results = [self._constrained(x, sharding, name) for x in results]
    return results

  def _constrained(self, x: Any, sharding: NamedSharding, name: str) -> Any:
    """Keeps what a sharding asks for. Only a constraint says anything about Auto axes."""
    spec = _shards.without_axes(sharding.spec, self.workers.axes)
    is_explicit = sharding.mesh.explicit_axes and not sharding.mesh.auto_axes
    if name != 'sharding_constraint' and not is_explicit:
      if not any(spec):
        return x
      free = jax.P.UNCONSTRAINED
      spec = jax.P(*(y or free for y in spec), *[free] * (x.ndim - len(spec)))
    return jax.lax.with_sharding_constraint(x, spec)

  def _call(self, eqn: Any, found: Examples, args: list[Any]) -> Any:
    """Evaluates a call, a branch or a loop."""
    name = eqn.primitive.name
    prevents_cse = np.any(eqn.params.get('prevent_cse'))
    if prevents_cse and eqn.params.get('differentiated'):
      # Else XLA would keep the activations that this call computes again.
      own = jax.lax.optimization_barrier([x.own for x in args])
      args = [x._replace(own=y) for x, y in zip(args, own, strict=True)]

    def run(closed, *args):
      jaxpr, inner = closed.jaxpr, found.rules[eqn].programs[closed.jaxpr]
      scopes = self.scopes + str(eqn.source_info.name_stack)
      inside = dataclasses.replace(self, scopes=scopes)
      values = inside.run(closed, inner, *args)
      results = read(values, jaxpr.outvars, inner.outputs)
      if name == 'while' and jaxpr is jaxprs.while_programs(eqn)[0].jaxpr:
        return [results[0].whole]
      return _fitted(results, known)

    # The results must be alike in all branches and iterations.
    known = found.rules[eqn].results
    if name == 'scan':
      constants, carry, xs = jaxprs.scan_operands(eqn, args)
      args = constants + _fitted(carry, known) + xs
    if name == 'while':
      of_test, of_body, carry = jaxprs.while_operands(eqn, args)
      args = of_test + of_body + _fitted(carry, known)
    if name == 'cond':
      args[0] = args[0].own
    if name == 'custom_partitioning':  # As JAX does under manual axes
      return run(eqn.params['call'], *args)
    if name == 'xla_metadata_call':
      metadata = dict(eqn.params.get('xla_metadata', eqn.params))
      metadata.pop('jaxpr', None)
      call = functools.partial(run, eqn.params['jaxpr'])
      return scheduling_groups.xla_metadata_call(call, **metadata)(*args)
    return jaxprs.traced_again(eqn, lambda x: functools.partial(run, x))(*args)

  def _shard_map(self, eqn: Any, rule: Rule, args: list[Any]) -> Any:
    """Evaluates a `shard_map` of the user's, over the axes inside a worker; see `hooks`."""
    names = 'mesh', 'newly_manual_axes', 'in_specs', 'out_specs', 'check_vma'
    own_mesh, axes, in_specs, out_specs, check_vma = hooks.parameters(
      eqn.params, *names
    )
    (closed,) = jaxprs.inner(eqn)

    def body(index, *args):
      inside = dataclasses.replace(self, index=index)
      values = inside.run(
        closed, rule.programs[closed.jaxpr], *map(Value, args)
      )
      outputs = closed.jaxpr.outvars
      return tuple(x.own for x in read(values, outputs, outputs))

    mesh = {'mesh': own_mesh}
    if self.workers.mesh is not None:
      kernels.refuse_use(eqn, self.workers.axes)
      mesh, axes = {}, set(axes) - set(self.workers.axes)
    if not axes:
      return body(self.index, *args)
    return jax.shard_map(
      body,
      in_specs=(jax.P(), *in_specs),
      out_specs=out_specs,
      axis_names=set(axes),
      check_vma=check_vma,
      **mesh,
    )(self.index, *args)


def read(
  values: dict[Any, Value], atoms: Sequence[Any], twins: Sequence[Any]
) -> list[Value]:
  """Returns the values of variables and literals. That of a literal's twin is its global one."""

  def value(atom, twin):
    if isinstance(atom, core.Var):
      return values[atom]
    is_scalar = isinstance(twin, core.Literal) and not np.ndim(twin.val)
    is_other = is_scalar and np.any(
      np.asarray(twin.val) != np.asarray(atom.val)
    )
    return Value(_literal(atom), _literal(twin) if is_other else None)

  return list(map(value, atoms, twins))


def _literal(atom: Any) -> Any:
  """Returns a literal's value. In a `shard_map`, its type has the mesh of the trace."""
  sharding = getattr(atom.aval, 'sharding', None)
  if sharding is not None and sharding.mesh.manual_axes:
    return np.array(atom.val, atom.aval.dtype)
  return atom.val


def _fitted(
  values: Sequence[Value], known: Sequence[facts.Fact]
) -> list[Value]:
  """Returns values that have a global one just where their facts say so."""
  return [
    Value(x.own, x.whole if fact.has_global else None)
    for x, fact in zip(values, known, strict=False)
  ]


@contextlib.contextmanager
def _in_context_of(eqn: Any) -> Iterator[None]:
  """Keeps an equation's metadata for XLA, and its source line. A method has its own lines."""
  place, metadata = eqn.source_info, eqn.ctx.xla_metadata
  with_metadata = metadata and xla_metadata.set_xla_metadata(**metadata)
  is_call = eqn.primitive is optimizer.marker or any(jaxprs.inner(eqn))
  with (
    source_info_util.user_context(
      None if is_call else place.traceback,
      name_stack=source_info_util.current_name_stack() + place.name_stack,
    ),
    with_metadata or contextlib.nullcontext(),
  ):
    yield


def _without_shardings(value: Any) -> Any:
  if type(value) is tuple:
    return tuple(map(_without_shardings, value))
  return None if isinstance(value, NamedSharding) else value
