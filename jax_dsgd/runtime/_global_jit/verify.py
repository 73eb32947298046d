"""Compares a wrapped step with the unwrapped one, on real arguments."""

from __future__ import annotations

import dataclasses
import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import jaxprs, leaves
from jax_dsgd.runtime._global_jit import advice, facts, optimizer, rows
from jax_dsgd.runtime._global_jit import step as step_lib
from jax_dsgd.runtime._global_jit.call import Call
from jax_dsgd.runtime._global_jit.traces import Traces, markers, operands_of

_MOVE = 0.1  # of a parameter's root mean square, or of 1 if that is 0
_SHOWN = 5  # differences of one cause
_DRAWS = (
  'perhaps random numbers, which equal those of the unwrapped step only for keys of the default '
  'kind, drawn in the order of the batch: compare without dropout'
)
_UNKNOWN = 'none is known; perhaps rounding, or Python code that reads the size of the batch'


class Difference(NamedTuple):
  """A gradient or a result that differs. The errors are relative to its unwrapped norm."""

  name: str
  error: float
  moved_error: float
  cause: str


@dataclasses.dataclass(frozen=True)
class Verification:
  """The report of `verify`.

  Attributes:
    compared: the number of gradients and results.
    tolerance: the largest relative error that counts as rounding.
    differences: those that differ by more, from the largest on.
  """

  compared: int
  tolerance: float
  differences: tuple[Difference, ...]

  def __str__(self) -> str:
    count = len(self.differences)
    lines = [
      f'{count or "None"} of {self.compared} gradients and results differ from the unwrapped '
      f'step by more than {self.tolerance:.1g}.'
    ]
    for cause in dict.fromkeys(x.cause for x in self.differences):
      group = [x for x in self.differences if x.cause == cause]
      lines += [
        f'  {x.name}: {x.error:.2g} here, {x.moved_error:.2g} at moved parameters'
        for x in group[:_SHOWN]
      ]
      lines += [f'  and {len(group) - _SHOWN} more'] * (len(group) > _SHOWN)
      lines.append(f'  Likely cause: {cause}.')
    return '\n'.join(lines)


def verify(step: Any, /, *args: Any, **kwargs: Any) -> Verification:
  """Prints where a wrapped step does not compute what the unwrapped one does.

  It compares the mean of the workers' gradients with the gradient of the global batch, and
  likewise every other result. The method is left out: both sides apply no update, and all
  workers have the program's parameters. Some differences vanish at initialization, so it
  compares again after it has moved the parameters at random by a tenth of their size.

  It compiles both steps and runs them twice, so the unwrapped one must fit in memory; a
  smaller batch will do. Nothing is donated or changed.

  >>> import jax_dsgd as dsgd
  >>> workers = dsgd.runtime.emulate(2)
  >>> tx = workers.wrap_optimizer(dsgd.algorithms.allreduce_sgd(0.5, axis_name='workers'))
  >>> @workers.wrap_step
  ... def step(x, state, batch):
  ...   updates, state = tx.update(jax.grad(lambda x: jnp.mean(x * batch))(x), state, x)
  ...   return x + updates, state
  >>> report = verify(step, jnp.ones(()), tx.init(jnp.ones(())), jnp.arange(4.0))
  None of 2 gradients and results differ from the unwrapped step by more than 0.0003.

  Args:
    step: a function from `Workers.wrap_step`, with or without its `jit`.
    args: its arguments, with a real batch.
    kwargs: its keyword arguments.

  Returns:
    The figures of the report.

  Raises:
    ValueError: a step that is not wrapped.
  """
  while isinstance(step, functools.partial) or not hasattr(
    step, step_lib.TRACES
  ):
    if isinstance(step, functools.partial):
      step, args, kwargs = (
        step.func,
        (*step.args, *args),
        step.keywords | kwargs,
      )
    elif (step := getattr(step, '__wrapped__', None)) is None:
      raise ValueError(
        'verify: step must be a function from Workers.wrap_step, or a jit directly around one'
      )
  unwrapped, traces_of = getattr(step, step_lib.TRACES)
  call = Call(unwrapped, *args, **kwargs)
  labels, tolerance = [], 0.0

  @jax.disable_jit(False)
  @jax.jit
  def compare(arrays, move):
    nonlocal labels, tolerance
    traces = traces_of(call.with_arrays(arrays))
    labels, errors = _compare(traces, _moved(traces, arrays, move))
    tolerance = _tolerance(traces)
    return errors

  here, moved = (jax.device_get(compare(call.arrays, x)) for x in (0.0, _MOVE))
  differences = [
    Difference(name, float(x), float(y), cause)
    for (name, cause), x, y in zip(labels, here, moved, strict=True)
    if not (x <= tolerance and y <= tolerance)
  ]
  differences.sort(key=lambda x: -max(x.error, x.moved_error))
  result = Verification(len(labels), tolerance, tuple(differences))
  print(result)
  return result


def _moved(traces: Traces, arrays: list[Any], move: Any) -> list[Any]:
  moved = list(arrays)
  for i in sorted(traces.trained):
    if jnp.issubdtype((x := arrays[i]).dtype, jnp.floating):
      size = jnp.sqrt(jnp.mean(jnp.square(x.astype(jnp.float32))))
      noise = jax.random.normal(jax.random.key(i), x.shape)
      moved[i] = x + (move * jnp.where(size > 0, size, 1) * noise).astype(
        x.dtype
      )
  return moved


def _compare(traces: Traces, arrays: list[Any]) -> tuple[list[Any], list[Any]]:
  """Returns the name and the likely cause of each gradient and result, and its error."""
  count = traces.workers.count

  def label(name, fact, cause):
    unknown = _DRAWS if fact.bits & facts.DRAWN else _UNKNOWN
    return name, advice.text_of(cause, count) if cause else unknown

  labels = []
  for eqn in markers(traces.part.closed.jaxpr):
    paths = jax.tree.leaves_with_path(operands_of(eqn).grads)
    for (path, _), fact in zip(
      paths, traces.examples.gradients[eqn], strict=True
    ):
      name = (
        f'the gradient of {leaves.leaf_name(path)!r}'
        if path
        else 'the gradient'
      )
      labels.append(label(name, fact, advice.of_gradient(traces, fact)))

  # All workers get the program's parameters, and the state of the first.
  traces.own_models = {}
  like_first = rows.on_auto_axes(
    traces.workers,
    lambda x: jnp.broadcast_to(x[:1], x.shape),
    rows.spec_of(traces.workers),
  )
  arrays = [
    like_first(x) if traces.is_row[i] else x for i, x in enumerate(arrays)
  ]
  outputs, shared = step_lib.on_workers(traces, arrays, _mean_gradient)
  gradients, counters = shared[: len(labels)], shared[len(labels) :]
  zeros = optax.tree.zeros_like(gradients)
  outputs |= step_lib.other_results(traces, arrays, zeros + counters)
  dense_gradients, dense = _unwrapped(traces, arrays)

  compared = [i for i, is_row in enumerate(traces.is_row_result) if not is_row]
  for i in compared:
    cause = traces.plans[i].cause if i in traces.plans else None
    name = f'the result {traces.whole.results.names[i]!r}'
    labels.append(label(name, traces.results[i], cause))
  pairs = [(outputs[i], dense[i]) for i in compared]
  errors = rows.on_auto_axes(traces.workers, _errors, PartitionSpec())
  return labels, errors(
    list(zip(gradients, dense_gradients, strict=True)), pairs
  )


def _mean_gradient(
  wrapped: optimizer.Optimizer, operands: optimizer.Operands, _: Any
) -> tuple[Any, Any, Any]:
  """Takes the place of a method: it applies no update, and shares the mean gradient."""
  like = jax.tree.map(optimizer.type_of_update, operands.grads, operands.params)
  grads = jax.tree.map(_as_floats, operands.grads)
  mean = collectives.mean(grads, wrapped.workers.axis_name)
  mean = jax.tree.map(lambda x, y: x.astype(y.dtype), mean, like)
  return optax.tree.zeros_like(mean), mean, operands.state


def _unwrapped(
  traces: Traces, arrays: list[Any]
) -> tuple[list[Any], list[Any]]:
  """Returns the gradients and the results of the step on the global batch, without updates."""
  workers, closed = traces.workers, traces.whole.closed
  first = rows.on_auto_axes(
    workers, lambda x: rows.to_view(workers, x[0]), PartitionSpec()
  )
  args = list(arrays)
  for i, v in enumerate(closed.jaxpr.invars):
    if traces.is_row[i]:
      args[i] = first(args[i])
    elif jax.typeof(args[i]).sharding.spec != v.aval.sharding.spec:
      # The step's Explicit shardings do not name the workers' axis.
      args[i] = jax.sharding.reshard(args[i], v.aval.sharding.spec)
  values, gradients = jaxprs.bound(closed, args), []
  for eqn in closed.jaxpr.eqns:
    args = jaxprs.read(values, eqn.invars)
    if eqn.primitive is optimizer.marker:
      grads, state, *_ = map(
        jax.tree.leaves, eqn.params['structure'].unflatten(args)
      )
      gradients += grads
      results = [
        jnp.zeros_like(v.aval) for v in eqn.outvars[: len(grads)]
      ] + state
    else:
      results = jaxprs.evaluate(eqn, args)
    values.update(zip(eqn.outvars, results, strict=True))
  return list(map(_as_floats, gradients)), jaxprs.read(
    values, closed.jaxpr.outvars
  )


def _errors(gradients: list[Any], results: list[Any]) -> list[jax.Array]:
  """Returns the relative error of each pair of a wrapped and an unwrapped value."""

  def norms(pair):
    x, y = map(_as_floats, pair)
    is_equal = (x == y) | (jnp.isnan(x) & jnp.isnan(y))
    parts = jnp.where(is_equal, 0, x - y), jnp.where(jnp.isfinite(y), y, 0)
    return [jnp.linalg.norm(z.ravel()) for z in parts]

  # A gradient or a metric may be zero but for rounding, like that of a bias before a softmax.
  found = list(map(norms, gradients))
  least = 1e-2 * optax.tree.norm([y for _, y in found]) / math.sqrt(len(found))
  errors = [jnp.where(x == 0, 0, x / jnp.maximum(y, least)) for x, y in found]
  return errors + [x / jnp.maximum(y, 1e-3) for x, y in map(norms, results)]


def _as_floats(x: Any) -> jax.Array:
  if x.dtype == jax.dtypes.float0:
    return jnp.zeros(x.shape)
  if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
    x = jax.random.key_data(x)
  return jnp.asarray(x, complex if jnp.iscomplexobj(x) else jnp.float32)


def _tolerance(traces: Traces) -> float:
  """Returns half of the digits of the step's narrowest float."""
  eqns = jaxprs.equations(traces.whole.closed.jaxpr)
  dtypes = {getattr(v.aval, 'dtype', bool) for x in eqns for v in x.outvars}
  floats = [x for x in dtypes if jnp.issubdtype(x, jnp.floating)]
  return math.sqrt(max(float(jnp.finfo(x).eps) for x in (jnp.float32, *floats)))
