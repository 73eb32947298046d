"""Runs the traced step of a global program as the step of one worker.

The equations are those of the user's step on one worker's examples, with four changes:

* A sharding loses the workers' axis, and an Explicit one becomes a constraint.
* A random draw folds the worker's index into its key. Keys themselves stay shared.
* A division by a scalar of the batch alone, such as its number of real tokens, divides
  by the mean over workers. So the mean of their losses is that of the global batch.
* The marker of a wrapped optimizer runs its method.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import source_info_util
from jax.sharding import NamedSharding

from jax_dsgd import collectives
from jax_dsgd._internal import jaxprs
from jax_dsgd.runtime import _modules, _shards
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import optimizer

# The sources of a value, as bits: what it is computed from.
BATCH = 1
WEIGHTS = 2  # any other array of floats
ROWS = 4  # a worker's state, apart from its counters
UPDATES = 8

_DRAWS = ('random_bits', 'random_gamma')
_MOVES = ('sharding_constraint', 'reshard')


def sources(jaxpr: Any, inputs: Sequence[int]) -> list[int]:
  """Returns the sources of a program's results, from those of its inputs."""
  known = dict(zip(jaxpr.invars, inputs, strict=True))
  for eqn in jaxpr.eqns:
    results = _sources_of(eqn, _read(known, eqn.invars))
    known.update(zip(eqn.outvars, results, strict=True))
  return _read(known, jaxpr.outvars)


def has_count(jaxpr: Any, eqns: Sequence[Any], inputs: Sequence[int]) -> bool:
  """Whether some of a program's equations divide by a scalar of the batch alone."""
  known = dict(zip(jaxpr.invars, inputs, strict=True))
  for eqn in eqns:
    operands = _read(known, eqn.invars)
    if _divides_by_count(eqn, operands) or any(
      has_count(x.jaxpr, x.jaxpr.eqns, _inner_sources(eqn, x.jaxpr, operands))
      for x in jaxprs.inner(eqn)
    ):
      return True
    known.update(zip(eqn.outvars, _sources_of(eqn, operands), strict=True))
  return False


def origin(jaxpr: Any) -> Callable[[Any], tuple[Any, Any]]:
  """Returns a function that looks through changes of sharding, to a value and its equation."""
  made_by = {v: eqn for eqn in jaxpr.eqns for v in eqn.outvars}

  def find(atom):
    eqn = made_by.get(atom) if jaxprs.variables([atom]) else None
    if eqn is not None and eqn.primitive.name in _MOVES:
      return find(eqn.invars[0])
    return atom, eqn

  return find


@dataclasses.dataclass(frozen=True)
class Interpreter:
  """Evaluates programs for one worker, with the workers' axis bound.

  Attributes:
    workers: the workers.
    index: this worker's index.
    update: from a marker's equation and its operands to its results.
  """

  workers: WorkerAxis
  index: jax.Array
  update: Callable[[Any, Sequence[Any]], Sequence[Any]]

  def run(self, closed: Any, inputs: Sequence[int], *args: Any) -> list[Any]:
    """Evaluates a program whose arguments have the sources `inputs`."""
    jaxpr = closed.jaxpr
    values = jaxprs.bound(closed, args)
    known = dict(zip(jaxpr.invars, inputs, strict=True))
    for eqn in jaxpr.eqns:
      operands = _read(known, eqn.invars)
      with _at_source_of(eqn):
        results = self._apply(eqn, operands, jaxprs.read(values, eqn.invars))
      values.update(zip(eqn.outvars, results, strict=True))
      known.update(zip(eqn.outvars, _sources_of(eqn, operands), strict=True))
    return jaxprs.read(values, jaxpr.outvars)

  def _apply(self, eqn: Any, inputs: list[int], args: list[Any]) -> Any:
    name = eqn.primitive.name
    if eqn.primitive is optimizer.marker:
      return self.update(eqn, args)
    if name in (*jaxprs.CALLS, *jaxprs.CONTROL_FLOW):
      return self._call(eqn, inputs, args)
    if name == 'shard_map' and self.workers.mesh is not None:
      return self._shard_map(eqn, args)
    if name in _DRAWS:
      args = _modules.fold_in(args, self.index)
    if _divides_by_count(eqn, inputs):
      args[1] = collectives.mean(args[1], self.workers.axis_name)

    params = {
      key: _without_shardings(value) for key, value in eqn.params.items()
    }
    results = args
    if name not in _MOVES:
      results = eqn.primitive.bind(
        *args, **eqn.primitive.get_bind_params(params)
      )
      results = results if eqn.primitive.multiple_results else [results]
    for sharding in eqn.params.values():
      if isinstance(sharding, NamedSharding) and self.workers.mesh is not None:
        spec = _shards.without_axes(sharding.spec, self.workers.axes)
        results = [jax.lax.with_sharding_constraint(x, spec) for x in results]
    return results

  def _call(self, eqn: Any, inputs: list[int], args: list[Any]) -> Any:
    """Evaluates a call, a branch or a loop."""
    prevents_cse = np.any(eqn.params.get('prevent_cse'))
    if prevents_cse and eqn.params.get('differentiated'):
      # Else XLA would keep the activations that this call computes again.
      args = jax.lax.optimization_barrier(args)

    def convert(closed):
      return functools.partial(
        self.run, closed, _inner_sources(eqn, closed.jaxpr, inputs)
      )

    return jaxprs.traced_again(eqn, convert)(*args)

  def _shard_map(self, eqn: Any, args: list[Any]) -> Any:
    """Evaluates a `shard_map` of the user's, over the axes inside a worker."""
    in_specs, out_specs = eqn.params['in_specs'], eqn.params['out_specs']
    for spec in (*in_specs, *out_specs):
      if spec != _shards.without_axes(spec, self.workers.axes):
        raise ValueError(
          f"wrap_step: a shard_map in the step must not name the workers' axis, got {spec}: "
          'remove it from the specs, since the step sees the examples of one worker'
        )
    (closed,) = jaxprs.inner(eqn)
    inputs = _inner_sources(eqn, closed.jaxpr, [])

    def body(*args):
      return tuple(self.run(closed, inputs, *args))

    axes = set(eqn.params['newly_manual_axes']) - set(self.workers.axes)
    if not axes:
      return body(*args)
    return jax.shard_map(
      body,
      in_specs=in_specs,
      out_specs=out_specs,
      axis_names=axes,
      check_vma=False,
    )(*args)


def _at_source_of(eqn: Any) -> Any:
  """Keeps an equation's source line for `audit` and profiles. A method has its own lines."""
  place = eqn.source_info
  is_call = eqn.primitive is optimizer.marker or any(jaxprs.inner(eqn))
  return source_info_util.user_context(
    None if is_call else place.traceback,
    name_stack=source_info_util.current_name_stack() + place.name_stack,
  )


def _divides_by_count(eqn: Any, inputs: Sequence[int]) -> bool:
  if eqn.primitive.name != 'div' or inputs[1] != BATCH:
    return False
  divisor = eqn.invars[1].aval
  return not divisor.ndim and jnp.issubdtype(divisor.dtype, jnp.floating)


def _without_shardings(value: Any) -> Any:
  if type(value) is tuple:
    return tuple(map(_without_shardings, value))
  return None if isinstance(value, NamedSharding) else value


def _read(known: dict[Any, int], atoms: Sequence[Any]) -> list[int]:
  return [known.get(v, 0) if jaxprs.variables([v]) else 0 for v in atoms]


def _sources_of(eqn: Any, inputs: list[int]) -> list[int]:
  """Returns the sources of an equation's results."""
  if eqn.primitive is optimizer.marker:
    operands = eqn.params['structure'].unflatten(inputs)
    updates = [UPDATES | WEIGHTS] * len(jax.tree.leaves(operands.grads))
    return updates + jax.tree.leaves(operands.state)
  if eqn.primitive.name in (*jaxprs.CALLS, 'scan'):
    jaxpr = next(jaxprs.inner(eqn)).jaxpr
    return sources(jaxpr, _inner_sources(eqn, jaxpr, inputs))
  return [functools.reduce(int.__or__, inputs, 0)] * len(eqn.outvars)


def _inner_sources(eqn: Any, jaxpr: Any, inputs: list[int]) -> list[int]:
  """Returns the sources of the inputs of a program inside an equation."""
  if eqn.primitive.name in jaxprs.CALLS:
    return inputs
  if eqn.primitive.name != 'scan':
    # Workers may take different branches, so no divisor is averaged in them.
    return [WEIGHTS] * len(jaxpr.invars)
  constants, carry, xs = jaxprs.scan_operands(eqn, inputs)
  while True:
    results = sources(jaxpr, constants + carry + xs)
    grown = [x | y for x, y in zip(carry, results, strict=False)]
    if grown == carry:
      return constants + carry + xs
    carry = grown
