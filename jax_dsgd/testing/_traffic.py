"""Measures what a step sends on a mesh: each collective whenever it runs, at its compiled size."""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from jax_dsgd import collectives, ledger, runtime
from jax_dsgd._internal import costs, jaxprs
from jax_dsgd.testing._problem import AXIS, Rows

# By the beginning of a primitive's name. All others are reductions.
_KINDS = {
  'all_gather': 'all-gather',
  'all_to_all': 'all-to-all',
  'ppermute': 'collective-permute',
  'reduce_scatter': 'reduce-scatter',
}


def measure(
  step: Callable[..., Rows],
  workers: runtime.Workers,
  rows: Rows,
  data: Sequence[Any],
  steps: int,
) -> tuple[float, float, Rows]:
  """Takes steps, and returns the mean worker's payload and link bytes, and the last rows."""
  runs = []  # the equation of each collective that a worker has run
  traced = []

  def recorded(*args):
    closed, shapes = jax.make_jaxpr(step, return_shape=True)(*args)
    traced[:] = filter(_is_collective, jaxprs.equations(closed.jaxpr))
    results = _evaluate(runs.append, closed, *jax.tree.leaves(args))
    return jax.tree.structure(shapes).unflatten(results)

  data = workers.place(tuple(data))
  text = workers.spmd(step).lower(*rows, *data).compile().as_text()
  program = workers.spmd(recorded)
  for _ in range(steps):
    rows = jax.block_until_ready(program(*rows, *data))
  jax.effects_barrier()

  # XLA may widen a payload, or drop it.
  sizes = collections.Counter()
  for collective in ledger.collectives(text):
    sizes[collective.kind] += collective.nbytes
  payload = on_link = 0.0
  for kind, compiled in sizes.items():
    of_kind = [x for x in traced if _kind(x) == kind]
    growth = compiled / (sum(map(_nbytes, of_kind)) or 1)
    if kind == 'all-reduce':  # Only virtual devices widen a sum; see `ledger`.
      growth = min(growth, 1)
    sent = sum(_nbytes(x) * _senders(x) for x in runs if _kind(x) == kind)
    nbytes = growth * sent / workers.count
    payload += nbytes
    on_link += costs.link_bytes(kind, nbytes, workers.count)
  return payload, on_link, rows


def _evaluate(
  record: Callable[[Any], None], closed: Any, *args: Any
) -> list[Any]:
  """Evaluates a program, in which each collective calls `record` when it runs."""
  values = jaxprs.bound(closed, args)
  for eqn in closed.jaxpr.eqns:
    run = functools.partial(_call, eqn)
    if _is_collective(eqn):
      jax.debug.callback(functools.partial(record, eqn))
    elif any(
      collectives.communicates(x.jaxpr, AXIS) for x in jaxprs.inner(eqn)
    ):
      run = jaxprs.traced_again(
        eqn, lambda x: functools.partial(_evaluate, record, x)
      )
    results = run(*jaxprs.read(values, eqn.invars))
    values.update(zip(eqn.outvars, results, strict=True))
  return jaxprs.read(values, closed.jaxpr.outvars)


def _call(eqn: Any, *args: Any) -> list[Any]:
  return jaxprs.evaluate(eqn, args)


def _is_collective(eqn: Any) -> bool:
  return collectives.is_collective(eqn, AXIS)


def _kind(eqn: Any) -> str:
  name = eqn.primitive.name
  found = (kind for start, kind in _KINDS.items() if name.startswith(start))
  return next(found, 'all-reduce')


def _nbytes(eqn: Any) -> int:
  return sum(v.aval.size * v.aval.dtype.itemsize for v in eqn.invars)


def _senders(eqn: Any) -> float:
  """Returns the share of the workers that send to another one."""
  pairs = np.array(eqn.params.get('perm', [(0, 1)]))
  return float(np.mean(pairs[:, 0] != pairs[:, 1]))
