"""Compares a wrapped step with the unwrapped one, on real arguments."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import dataflow, jaxprs, leaves
from jax_dsgd.runtime._global_jit import advice, factors, facts, optimizer, rows
from jax_dsgd.runtime._global_jit import step as step_lib
from jax_dsgd.runtime._global_jit.call import Call
from jax_dsgd.runtime._global_jit.traces import Traces, markers, operands_of

_MOVE = 0.1  # of a parameter's root mean square, or of 1 if that is 0
_UPDATE = 0.01  # the largest entry of the update that both sides apply
_SHOWN = 5  # differences of one cause
_TIGHTEST = math.sqrt(jnp.finfo(jnp.float32).eps)
_DRAWS = (
  'perhaps random numbers, which equal those of the unwrapped step only for keys of the default '
  'kind, drawn in the order of the batch: compare without dropout'
)
_UNKNOWN = 'none is known; perhaps rounding, or Python code that reads the size of the batch'
_OVERFLOW = (
  "only one side is finite; in float16, a worker's larger cotangents overflow at a lower loss "
  'scale, and all workers then skip the step'
)
_OPTIMIZER = 'the optimizer'
_ESTIMATE = "the estimate of the gradient's norm, in whose place both sides took the exact norm"
_RETURNED = (
  'what the caller does with the returned updates, which it must add unchanged'
)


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
    tolerance: the largest relative error of a gradient that counts as rounding. Each value has
      its own, from the narrowest float in which it is computed.
    differences: those that differ by more than theirs, from the largest on.
    largest: the one with the largest error, even if that counts as rounding.
    widest: the largest tolerance of any.
    omitted: what was not compared.
  """

  compared: int
  tolerance: float
  differences: tuple[Difference, ...]
  largest: Difference | None = None
  widest: float = 0.0
  omitted: tuple[str, ...] = ()

  def __str__(self) -> str:
    count = len(self.differences)
    limit = f'{self.tolerance:.1g}'
    if self.widest > _TIGHTEST:
      limit = f'{_TIGHTEST:.1g} in float32, or {self.widest:.1g} in the narrowest float'
    lines = [
      f'{count or "None"} of {self.compared} gradients and results differ from the unwrapped '
      f'step by more than {limit}.'
    ]
    for cause in dict.fromkeys(x.cause for x in self.differences):
      group = [x for x in self.differences if x.cause == cause]
      lines += [
        f'  {x.name}: {x.error:.2g} here, {x.moved_error:.2g} at moved parameters'
        for x in group[:_SHOWN]
      ]
      lines += [f'  and {len(group) - _SHOWN} more'] * (len(group) > _SHOWN)
      lines.append(f'  Likely cause: {cause}.')
    if x := self.largest:
      lines.append(f'The largest error is {_worst(x):.2g}, in {x.name}.')
    return '\n'.join([*lines, *(f'Not compared: {x}.' for x in self.omitted)])


class _Label(NamedTuple):
  name: str
  cause: str
  tolerance: float


def verify(step: Any, /, *args: Any, **kwargs: Any) -> Verification:
  """Prints where a wrapped step does not compute what the unwrapped one does.

  It compares the mean of the workers' gradients with the gradient of the global batch, and
  likewise every other result. The method itself does not run: both steps apply the same small
  update instead, and all workers use the same parameters. Some differences vanish at
  initialization, so the comparison is repeated with the parameters randomly perturbed by a tenth of
  their size. Both steps multiply float32 at the highest precision, also on accelerators.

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
  The largest error is 0, in the gradient.
  Not compared: the optimizer.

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
  labels, omitted = [], ()

  def compare(arrays, move):
    nonlocal labels, omitted
    traces = traces_of(call.with_arrays(arrays))
    omitted = _omitted(traces)
    labels, found = _compare(traces, _moved(traces, arrays, move))
    return found

  run = jax.jit(functools.partial(jaxprs.at_highest_precision, compare))
  with jax.disable_jit(False):
    here = jax.device_get(run(call.arrays, 0.0))
    moved = jax.device_get(run(call.arrays, _MOVE))
  found = [
    Difference(label.name, float(x), float(y), label.cause)
    for label, x, y in zip(labels, here, moved, strict=True)
  ]
  if any(_worst(x) == math.inf for x in found):
    found = [
      x._replace(cause=_OVERFLOW) if x.cause in (_DRAWS, _UNKNOWN) else x
      for x in found
    ]
  pairs = zip(found, labels, strict=True)
  differences = [x for x, label in pairs if _worst(x) > label.tolerance]
  result = Verification(
    compared=len(labels),
    tolerance=max(
      x.tolerance for x in labels if x.name.startswith('the gradient')
    ),
    differences=tuple(sorted(differences, key=_worst, reverse=True)),
    largest=max(found, key=_worst),
    widest=max(x.tolerance for x in labels),
    omitted=omitted,
  )
  print(result)
  return result


def _worst(x: Difference) -> float:
  return (
    math.inf
    if math.isnan(x.error + x.moved_error)
    else max(x.error, x.moved_error)
  )


def _omitted(traces: Traces) -> tuple[str, ...]:
  """Returns what `verify` cannot compare. A callback with results is compared through them."""
  lines = (
    facts.line_of(x) or facts.line_of(eqn)
    for eqn in traces.part.closed.jaxpr.eqns
    for x in (eqn, *jaxprs.inner_equations(eqn))
    if x.primitive.name in ('debug_callback', 'debug_print', 'io_callback')
  )
  results = traces.part.closed.jaxpr.outvars
  is_returned = any(x.outvars[0] in results for x in traces.own_models)
  return (
    _OPTIMIZER,
    *[_RETURNED] * is_returned,
    *[_ESTIMATE] * bool(traces.estimates),
    *(
      f"the callback at {x}, which runs once per worker, with that worker's values"
      for x in dict.fromkeys(lines)
    ),
  )


def _moved(traces: Traces, arrays: list[Any], move: Any) -> list[Any]:
  moved = list(arrays)
  # A generator per leaf would compile slowly. A prime length keeps nearby rows different.
  pool = np.random.default_rng(0).standard_normal(4099, np.float32)
  for i in sorted(traces.trained):
    if jnp.issubdtype((x := arrays[i]).dtype, jnp.floating):
      size = jnp.sqrt(jnp.mean(jnp.square(x.astype(jnp.float32))))
      noise = jnp.resize(np.roll(pool, i), x.shape)
      moved[i] = x + (move * jnp.where(size > 0, size, 1) * noise).astype(
        x.dtype
      )
  return moved


def _labels(traces: Traces) -> list[_Label]:
  """Returns the labels of the gradients, of the results that are no rows, and of the decisions."""
  jaxpr, rounding = traces.part.closed.jaxpr, _Rounding()
  rounding.run(jaxpr, [0.0] * len(jaxpr.invars))

  def label(name, atom, fact, cause):
    (eps,) = rounding.read([atom])
    if cause:  # Rounding is then the less likely explanation.
      text = advice.text_of(fact.doubted(cause), traces.workers)
      return _Label(name, text, max(eps, _TIGHTEST))
    unknown = _DRAWS if fact.bits & facts.DRAWN else _UNKNOWN
    return _Label(name, unknown, max(math.sqrt(eps), _TIGHTEST))

  labels = []
  for eqn in markers(jaxpr):
    paths = jax.tree.leaves_with_path(operands_of(eqn).grads)
    for (path, v), fact in zip(
      paths, traces.examples.gradients[eqn], strict=True
    ):
      labels.append(
        label(
          _name('gradient', path), v, fact, advice.of_gradient(traces, fact)
        )
      )
  for i, name in enumerate(traces.whole.results.names):
    if not traces.is_row_result[i]:
      cause = traces.plans[i].cause if i in traces.plans else None
      labels.append(
        label(
          f'the result {name!r}', jaxpr.outvars[i], traces.results[i], cause
        )
      )
  decisions = traces.examples.guards.decisions.items()
  return labels + [
    label(advice.name_of(x), v, x.fact, x.fact.error) for v, x in decisions
  ]


def _name(kind: str, path: Any) -> str:
  return f'the {kind} of {leaves.leaf_name(path)!r}' if path else f'the {kind}'


def _compare(
  traces: Traces, arrays: list[Any]
) -> tuple[list[_Label], list[Any]]:
  """Returns the label of each value that is compared, and its error."""
  labels, own_models = _labels(traces), traces.own_models
  misapplied = [x for x in advice.misapplied(traces) if x[-1].factor != 1]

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
  outputs, shared = step_lib.on_workers(
    traces, arrays, _mean_gradient, exact_norms=True
  )
  dense_gradients, values = _unwrapped(traces, arrays)
  gradients, scalars = (
    shared[: len(dense_gradients)],
    shared[len(dense_gradients) :],
  )
  outputs |= step_lib.other_results(
    traces, arrays, [*map(_update, gradients), *scalars]
  )
  dense = jaxprs.read(values, traces.whole.closed.jaxpr.outvars)
  pairs = [
    (outputs[i], x) for i, x in enumerate(dense) if not traces.is_row_result[i]
  ]
  decided = [values[x.twin] for x in traces.examples.guards.decisions.values()]
  pairs += zip(scalars[len(scalars) - len(decided) :], decided, strict=True)

  # A worker's own model moves by the update, whatever the step makes of that.
  for eqn, leaf, i, term in misapplied:
    path, position = jax.tree.leaves_with_path(own_models[eqn][0])[leaf]
    old = arrays[position]
    new = old if i is None or dense[i].shape != old.shape else dense[i]
    pairs.append((_update(old), new - old))
    labels.append(
      _Label(_name("workers' update", path), factors.text_of(term), _TIGHTEST)
    )
  errors = rows.on_auto_axes(traces.workers, _errors, PartitionSpec())
  return labels, errors(
    list(zip(gradients, dense_gradients, strict=True)), pairs
  )


def _mean_gradient(
  wrapped: optimizer.Optimizer,
  operands: optimizer.Operands,
  _: Any,
) -> tuple[Any, Any, Any]:
  """Takes the place of a method: it applies `_update`, and shares the mean gradient."""
  like = jax.tree.map(optimizer.type_of_update, operands.grads, operands.like)
  grads = jax.tree.map(_as_floats, operands.grads)
  mean = collectives.mean(grads, wrapped.workers.axis_name)
  mean = jax.tree.map(lambda x, y: x.astype(y.dtype), mean, like)
  return jax.tree.map(_update, mean), mean, operands.state


def _unwrapped(
  traces: Traces, arrays: list[Any]
) -> tuple[list[Any], dict[Any, Any]]:
  """Returns the gradients and all values of the step on the global batch, with `_update`."""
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
      results = [_update(v.aval) for v in eqn.outvars[: len(grads)]] + state
    else:
      results = traces.evaluate(eqn, args)
    values.update(zip(eqn.outvars, results, strict=True))
  return list(map(_as_floats, gradients)), values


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
  x = leaves.to_words(x)
  return jnp.asarray(x, complex if jnp.iscomplexobj(x) else jnp.float32)


def _update(like: Any) -> jax.Array:
  """Returns an update that is the same on both sides, whatever their gradients are."""
  zeros = jnp.zeros_like(like)
  if not jnp.issubdtype(like.dtype, jnp.inexact):
    return zeros
  # Random numbers for every leaf would be slow to compile.
  wave = jnp.cos(jnp.arange(like.size, dtype=jnp.float32)).reshape(like.shape)
  return zeros + (_UPDATE * wave).astype(like.dtype)


class _Rounding(dataflow.Analysis[float]):
  """Finds the epsilon of the narrowest float in which each value is computed."""

  def constant(self, atom: Any) -> float:
    return 0.0

  def join(self, facts_: Sequence[float]) -> float:
    return max(facts_, default=0.0)

  def primitive(self, eqn: Any, operands: list[float]) -> list[float]:
    eps = self.join(operands)
    # An argument that is only cast or reshaped is the same on both sides.
    is_same = not eps and eqn.primitive.name in (
      'convert_element_type',
      'reshape',
    )
    if is_same or eqn.primitive is optimizer.marker:
      return [0.0] * len(eqn.outvars)
    dtypes = (getattr(v.aval, 'dtype', bool) for v in eqn.outvars)
    return [
      max(eps, float(jnp.finfo(x).eps))
      if jnp.issubdtype(x, jnp.floating)
      else eps
      for x in dtypes
    ]
