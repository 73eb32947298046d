"""The two traces of a step, and what follows from them about its arguments and results."""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Collection, Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd._internal import jaxprs
from jax_dsgd.runtime import _shards
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import (
  containers,
  examples,
  facts,
  hooks,
  optimizer,
  results,
  rows,
  rules,
  worker,
)
from jax_dsgd.runtime._global_jit.call import Call, Traced

SEE_PAGE = 'for a step that draws its examples, or for packed graphs, see docs/frameworks.md'


class Options(NamedTuple):
  """The arguments of `Workers.wrap_step`."""

  batch: Sequence[str]
  batch_axis: int
  patterns: Mapping[str, str]  # from `metrics`
  exact: bool
  local_statistics: bool
  donate: Sequence[str]


class Traces:
  """A step, traced on the global batch and on one worker's examples.

  Both traces see one worker's state. Positions count the arrays of a `Call`.

  Attributes:
    is_batch: whether each argument has examples.
    is_row: whether each argument belongs to a `WorkerState`.
    is_row_result: the same for each result.
    axes: the workers' axes if the step uses them, as in a `pmean`; else none.
    whole: the trace on the global batch.
    part: the trace on one worker's examples.
    trained: the positions of the parameters.
    examples: the analysis of `part`.
    results: the facts of its results.
    found: the causes that hold for the whole step.
    own_results: the positions of the results that differ between workers.
    plans: for each of these that is no row, how to combine it.
    starts: for each sum among those, its terms in `part` that come from other arguments than
      the batch, as the start of a running total does.
    own_models: for each marker in `part` whose workers have their own models, the
      positions of its parameters and of its offsets.
    options: the user's arguments of `wrap_step`.
    estimates: the equations that estimate the norm of the mean gradient.
    has_hooks: whether the step has a `shard_map` on the workers' mesh.
    per_device: see `hooks.without_axes`.
    parts: the numbers of parts into which the step cuts its batch.
    blocks: for each array of the batch, the number of parts of which a worker gets a share.
  """

  def __init__(
    self,
    workers: WorkerAxis,
    call: Call,
    options: Options,
    per_device: bool = False,
  ):
    self.workers = workers
    self.has_hooks, self.per_device = False, per_device
    self.options = options
    self._call = call
    self.is_batch = [
      x.split('/')[0] in options.batch for x in call.arguments.names
    ]
    if not any(self.is_batch):
      raise ValueError(
        f'wrap_step: the batch {options.batch} must have arrays, got none; {SEE_PAGE}'
      )
    self.is_row = list(call.arguments.is_row)
    self._untyped: list[list[int]] = []
    self.axes: tuple[str, ...] = ()
    self.whole, self.part = self._trace_both()
    self.is_row_result = containers.find_rows(self.whole, self._untyped)

    jaxpr = self.part.closed.jaxpr
    self._made_by = {v: eqn for eqn in jaxpr.eqns for v in eqn.outvars}
    self._positions = {v: i for i, v in enumerate(jaxpr.invars)}
    self.own_models = {
      eqn: jax.tree.map(
        self._position, (operands.params, operands.state.offsets)
      )
      for eqn in markers(jaxpr)
      if (operands := operands_of(eqn)).state.offsets is not None
    }
    self.trained = self._trained()
    self.blocks = {i: 1 for i, x in enumerate(self.is_batch) if x}
    self._analyze()

  def dealt(self, parts: int) -> Traces:
    """Returns the traces in which each worker gets a share of each of so many parts, if it can.

    An array that is half as long as the others, as with one number per pair, has half as many.
    """
    inputs = self.part.closed.in_avals
    sizes = {i: inputs[i].shape[self.options.batch_axis] for i in self.blocks}
    block, rest = divmod(max(sizes.values()), parts)
    blocks = {
      i: parts if rest or n % block else n // block for i, n in sizes.items()
    }
    if any(sizes[i] % n for i, n in blocks.items()):
      return self
    traces = copy.copy(self)
    traces.blocks = blocks
    traces._analyze()
    return traces

  def split(self, i: int, x: jax.Array) -> jax.Array:
    """Returns an array of the batch with a leading axis of workers."""
    axis, count = self.options.batch_axis, self.workers.count
    before, after = x.shape[:axis], x.shape[axis + 1 :]
    x = x.reshape(*before, self.blocks[i], count, -1, *after)
    return jnp.moveaxis(x, axis + 1, 0).reshape(count, *before, -1, *after)

  def _analyze(self) -> None:
    """Finds the facts of the step, and the plans of its results."""
    workers, options, jaxpr = self.workers, self.options, self.part.closed.jaxpr
    self.found: set[facts.Cause] = set()
    context = rules.Context(
      workers.count,
      bool(self.own_models),
      self.found,
      self.axes,
      not options.local_statistics,
      is_dealt=max(self.blocks.values()) > 1,
      is_vouched=not options.exact,
    )
    self.estimates, self.parts = context.estimates, context.parts
    self.examples = examples.Examples(
      self.part.closed, self.whole.closed, context
    )
    inputs = [self._fact(i, v.aval) for v, i in self._positions.items()]
    self.results = self.examples.run(jaxpr, inputs)
    self.own_results = self._own_results()
    self.plans, self.starts = {}, {}
    for i in self.own_results:
      if not self.is_row_result[i]:
        name = self.whole.results.names[i]
        atoms = jaxpr.outvars[i], self.whole.closed.jaxpr.outvars[i]
        self.plans[i] = results.plan(
          name, self.results[i], atoms, options.patterns, workers.count
        )
        is_sum = self.plans[i].how == 'sum'
        self.starts[i] = self._starts(atoms[0]) if is_sum else []

  def evaluate(self, eqn: Any, args: Sequence[Any]) -> list[Any]:
    """Evaluates an equation of `whole`, in which the workers' axes have the size 1."""
    run = functools.partial(jaxprs.evaluate, eqn, args)
    for name in self.axes:
      run = jax.vmap(run, (), axis_name=name, axis_size=1)
    found = run()
    return [x[(0,) * len(self.axes)] for x in found] if self.axes else found

  def _trained(self) -> set[int]:
    jaxpr = self.part.closed.jaxpr
    params = jax.tree.leaves([operands_of(x).params for x in markers(jaxpr)])
    for eqn in markers(jaxpr):
      if operands_of(eqn).params is None:
        params += _added_to(eqn, jaxpr)
    others = [x for x in jaxpr.eqns if x.primitive is not optimizer.marker]
    used = [v for x in jaxprs.needed_for(params, others) for v in x.invars]
    found = map(self._positions.get, jaxprs.variables(params + used))
    return {
      i
      for i in found
      if i is not None and not self.is_batch[i] and not self.is_row[i]
    }

  def _starts(self, atom: Any) -> list[Any]:
    terms = jaxprs.variables(self._terms(atom))
    is_own = facts.BATCH | facts.ROWS | facts.GLOBAL | facts.LOST
    return [v for v in terms if not self.examples.read([v])[0].bits & is_own]

  def _origin(self, atom: Any) -> tuple[Any, Any]:
    """Looks through changes of sharding, to a value and its equation."""
    eqn = self._made_by.get(atom) if jaxprs.variables([atom]) else None
    if eqn is not None and eqn.primitive.name in worker.MOVES:
      return self._origin(eqn.invars[0])
    return atom, eqn

  def _terms(self, atom: Any) -> list[Any]:
    """Returns the values whose sum this one is."""
    atom, eqn = self._origin(atom)
    if eqn is None or eqn.primitive.name not in ('add', 'convert_element_type'):
      return [atom]
    return [x for operand in eqn.invars for x in self._terms(operand)]

  def _trace_both(self) -> tuple[Traced, Traced]:
    """Traces the step on both batches. Only one with a `shard_map` uses `hooks`."""
    workers, failure = self.workers, None
    try:
      whole = self._trace_whole()
    except Exception as error:
      if workers.mesh is None:
        raise
      # A `shard_map` may be valid only without the workers' axis.
      failure = error
    else:
      if workers.mesh is None or not hooks.are_needed(whole.closed):
        return whole, self._trace_part(whole)
    self.has_hooks = True
    try:
      with hooks.without_axes(workers.axes, workers.count, self.per_device):
        whole = self._trace_whole()
    except hooks.MissingHookError as error:
      raise failure or error from None
    with hooks.without_axes(workers.axes, 1, self.per_device):
      return whole, self._trace_part(whole)

  def _trace_whole(self) -> Traced:
    while True:
      try:
        traced = self._trace(1)
        break
      except optimizer.HasRowsError as error:
        (found,) = error.args
        if all(self.is_row[i] for i in found):
          raise ValueError(
            'wrap_step: the state that update gets must be an argument of the step'
          ) from None
        self._untyped.append(found)
        self.is_row = [x or i in found for i, x in enumerate(self.is_row)]
      except NameError as error:
        if 'unbound axis name' not in str(error):
          raise
        if self.axes:
          raise ValueError(
            f"wrap_step: an axis_name in the step must be the workers' {self.workers.axis_name!r} "
            f'or that of a vmap, got {str(error).partition("name: ")[2].partition(". ")[0]!r}'
          ) from error
        # Binding the axes for every step would change code that tests whether they are bound.
        self.axes = tuple(self.workers.axes)
    jaxpr = traced.closed.jaxpr
    for eqn in jaxpr.eqns:
      inner = jaxprs.inner_equations(eqn)
      if any(x.primitive is optimizer.marker for x in inner):
        remedy = 'wrap the innermost step, without a jit of its own'
        if eqn.primitive.name == 'cond':
          remedy = 'always call it and roll back afterward, or use transforms.accumulate'
        raise ValueError(
          'wrap_step: the step must call update outside of any jit, scan or cond, got it in the '
          f'{eqn.primitive.name} at {facts.line_of(eqn)}: {remedy}'
        )
    if not markers(jaxpr):
      raise ValueError(
        'wrap_step: the step must call the update of wrap_optimizer, got no such call'
      )
    return traced

  def _trace_part(self, whole: Traced) -> Traced:
    try:
      traced = self._trace(self.workers.count)
    except Exception as error:
      raise ValueError(
        f"wrap_step: the step must also run on one worker's 1/{self.workers.count} of the batch: "
        "take sizes from the batch's shape, and remove the workers' axis from Explicit "
        f'shardings; {SEE_PAGE}. It raised: {str(error).splitlines()[0]}'
      ) from error
    if traced.results.names != whole.results.names:
      raise ValueError(
        'wrap_step: the number of results must not depend on the size of the batch'
      )
    return traced

  def _trace(self, parts: int) -> Traced:
    """Traces the step on one of so many parts of the batch.

    Explicit shardings in the step may name the workers' axis or not, and the batch's
    type must agree with them.
    """
    sizes = {x: self.workers.axes[x] if parts > 1 else 1 for x in self.axes}
    try:
      return self._call.trace(self._types(parts, ()), sizes)
    except optimizer.HasRowsError:
      raise
    except Exception as error:
      mesh = self.workers.mesh or jax.sharding.get_abstract_mesh()
      if not mesh.explicit_axes:
        raise
      with contextlib.suppress(type(error)):
        return self._call.trace(self._types(parts, self.workers.axes), sizes)
      raise

  def _types(self, parts: int, dropped: Collection[str]) -> list[Any]:
    types = []
    for i, x in enumerate(self._call.arrays):
      name = self._call.arguments.names[i]
      if self.is_row[i]:
        x = rows.type_of_view(self.workers, name, x)
      elif self.is_batch[i]:
        x = self._type_of_part(name, jax.typeof(x), parts, dropped)
      types.append(x)
    return types

  def _type_of_part(
    self, name: str, x: Any, parts: int, dropped: Collection[str]
  ) -> jax.ShapeDtypeStruct:
    axis, count = self.options.batch_axis, self.workers.count
    if x.ndim <= axis:
      raise ValueError(
        f'wrap_step: axis {axis} of {name!r} must have examples for each of {count} workers, got '
        f'the shape {x.shape}: set batch_axis, or pass what has no examples as another argument; '
        f'{SEE_PAGE}'
      )
    if x.shape[axis] % count:
      raise ValueError(
        f'wrap_step: the batch size must be a multiple of {count}, the number of workers, got '
        f'{x.shape[axis]} in axis {axis} of {name!r}: change it, or pad the batch and mask the '
        'loss; if that axis has no examples, set batch_axis or pass the array as another argument'
      )
    shape = (*x.shape[:axis], x.shape[axis] // parts, *x.shape[axis + 1 :])
    sharding = x.sharding.update(
      spec=_shards.without_axes(x.sharding.spec, dropped)
    )
    return jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding)

  def _fact(self, i: int, x: Any) -> facts.Fact:
    """Returns the fact of an argument."""
    if self.is_batch[i]:
      axis = (facts.EXAMPLES | facts.AXIS | facts.ORDERED) * (
        self.workers.count > 1
      )
      return facts.Fact(
        facts.BATCH | facts.UNEQUAL | axis, blocks=Fraction(self.blocks[i])
      )
    if self.is_row[i]:
      return facts.Fact(0 if rows.is_counter(x) else facts.ROWS | facts.UNEQUAL)
    if not jnp.issubdtype(x.dtype, jnp.inexact):
      return facts.Fact()
    if i in self.trained:
      return facts.Fact(
        facts.PARAMS | (facts.UNEQUAL if self.own_models else 0)
      )
    return facts.Fact(facts.OTHER if x.ndim else 0)

  def _own_results(self) -> list[int]:
    jaxpr = self.part.closed.jaxpr
    shapes = {
      v.aval.shape
      for eqn in markers(jaxpr)
      for v in jax.tree.leaves(operands_of(eqn).like)
    }
    own = []
    for i, fact in enumerate(self.results):
      x = jaxpr.outvars[i].aval
      differs = fact.bits & (facts.BATCH | facts.ROWS)
      # Such as the norm of the updates, which the program's parameters take only now and then
      is_current = (
        self.own_models
        and fact.bits & facts.UPDATES
        and x.shape == ()
        and () not in shapes
        and jnp.issubdtype(x.dtype, jnp.floating)
      )
      if differs or is_current or self.is_row_result[i]:
        own.append(i)
      is_reduced = x.shape == self.whole.closed.out_avals[i].shape
      is_model = x.shape in shapes and x.ndim and not self.is_row_result[i]
      is_sent = differs and is_reduced and self.workers.count > 1
      if is_sent and is_model and (remedy := self._remedy(i)):
        raise ValueError(
          f'wrap_step: the result {self.whole.results.names[i]!r} has the shape of a parameter and '
          f'differs between workers, so every step would all-reduce it: {remedy}'
        )
    return own

  def _remedy(self, i: int) -> str | None:
    """Returns why a result with a parameter's shape is state; None for a gradient or a metric."""
    jaxpr, bits = self.part.closed.jaxpr, self.results[i].bits
    result = self._origin(jaxpr.outvars[i])[0]
    if any(
      result in jax.tree.leaves(operands_of(x).grads) for x in markers(jaxpr)
    ):
      return None
    # The values that it holds entry by entry
    held, is_updated = {result}, False
    for eqn in reversed(jaxpr.eqns):
      if not held.isdisjoint(eqn.outvars):
        alike = [
          v
          for v in jaxprs.variables(eqn.invars)
          if v.aval.shape == result.aval.shape
        ]
        has_examples = any(
          x.bits & facts.EXAMPLES for x in self.examples.read(eqn.invars)
        )
        if eqn.primitive is optimizer.marker:
          is_updated = True
        elif bits & facts.UPDATES or not has_examples:
          held.update(alike)
    arguments = {self._positions[v] for v in held if v in self._positions}
    if result.aval.ndim > 1 and bits & facts.ROWS and not bits & facts.BATCH:
      return 'return the whole optimizer state, and read its arrays outside of the step'
    is_own_model = (
      self.own_models and result.aval.ndim > 1 and not bits & facts.LOST
    )
    if (is_updated or is_own_model) and arguments & self.trained:
      return (
        "one worker's examples change the parameters or skip their update: move that code into the "
        'optimizer inside the method, or roll back parameters and state outside of any inner jit'
      )
    # Batch statistics have the shapes of biases.
    if result.aval.ndim > 1 and bits & facts.LOST and arguments - self.trained:
      return 'to accumulate gradients over calls, wrap transforms.accumulate(method, k)'
    return None

  def argument(self, atom: Any) -> int | None:
    """Returns the position of a value of `part` among the arguments; None if it is computed."""
    found = jaxprs.variables(self._origin(atom)[:1])
    return self._positions.get(found[0]) if found else None

  def _position(self, atom: Any) -> int:
    if (position := self.argument(atom)) is None:
      raise ValueError(
        'wrap_step: with gossip or local steps, update must get the parameters and the state as '
        'they are among the arguments of the step: cast a copy for the loss instead'
      )
    return position


def _added_to(marker: Any, jaxpr: Any) -> list[Any]:
  """Returns the parameters of an update that gets none: the values to which the step adds it."""
  count = len(jax.tree.leaves(operands_of(marker).grads))
  updated, found = set(marker.outvars[:count]), []
  for eqn in jaxpr.eqns:
    operands = set(jaxprs.variables(eqn.invars))
    if operands & updated and eqn.primitive.name in ('add', 'sub'):
      found += operands - updated
    elif operands & updated:
      found += operands - updated if any(jaxprs.inner(eqn)) else ()
      updated.update(v for v in eqn.outvars if v.aval.shape)
  # If the caller may add it, any argument may be a parameter.
  is_returned = updated.intersection(jaxprs.variables(jaxpr.outvars))
  return jaxpr.invars if is_returned or not found else found


def markers(jaxpr: Any) -> list[Any]:
  """Returns the equations at which a step calls `update`."""
  return [eqn for eqn in jaxpr.eqns if eqn.primitive is optimizer.marker]


def operands_of(marker: Any) -> optimizer.Operands:
  """Returns the variables that a marker takes."""
  return marker.params['structure'].unflatten(marker.invars)
