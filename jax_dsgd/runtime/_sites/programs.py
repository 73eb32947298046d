"""The gradient and the update of a wrapped step on one site, cut at their collectives.

The batch has one *part* per site of the run, whichever sites are members. So the gradient of a part
is compiled once, and members also run it for absent sites. Only the method runs over the members.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent import futures
from typing import Any

import jax
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import jaxprs, leaves
from jax_dsgd.collectives import Port
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._sites.split import Split, sends


class Programs:
  """Runs a `Split` among some members. `parts` are those that this one computes, its own first."""

  def __init__(
    self,
    split: Split,
    workers: WorkerAxis,
    members: int,
    lent: Sequence[int],
    gradients: dict[str, Any],
  ):
    """The update may overwrite the arguments `lent`. `gradients` keeps the cuts by their text."""
    self._split, self._axis = split, workers.axis_name
    self._count, self._members = workers.count, members
    jaxpr, method = split.closed.jaxpr, split.method
    inputs = [*jaxpr.constvars, *jaxpr.invars]
    used = _operands(split.late, jaxpr.outvars)
    needed = used.union(jaxprs.variables(method.invars[len(split.grads) :]))
    self._residuals = [v for x in split.early for v in x.outvars if v in needed]
    before = _operands(split.early, split.grads)
    self._inputs = [v for v in inputs if v in before]
    self._gradient = self._cut_gradient(gradients)

    # With absent sites, the method is a program of its own, and each part runs the late equations.
    is_whole = members == workers.count
    lent_ones = {jaxpr.invars[i] for i in lent} - (set() if is_whole else used)
    self._lent = [v for v in inputs if v in lent_ones]
    self._kept = [v for v in inputs if v not in lent_ones]
    self._outputs = [v for v in method.outvars if v in used]
    operands = self._lent, split.grads, self._kept, self._residuals
    self._update = self._cut(
      self._run_update, members, operands, lend_argnums=[0], donate_argnums=[1]
    )
    sent = [v for x in split.late if sends(x, self._axis) for v in x.outvars]
    self._ends = [
      self._cut(
        functools.partial(self._run_late, results),
        workers.count,
        (self._kept, self._residuals, self._outputs),
      )
      for results in (() if is_whole else (jaxpr.outvars, sent))
    ]

  def gradient(
    self, port: Port, arrays: list[Any], parts: Sequence[int]
  ) -> list[Any]:
    """Returns this member's gradient, and what each part keeps for the update."""
    args = self._read(arrays, self._inputs)
    if not self._ends:
      grads, residuals = port.arrived(self._gradient(port, args))
      return [grads, [residuals]]
    calls = dict.fromkeys(parts, (self._gradient, args))
    total, kept = None, []
    for grads, residuals in self._on_parts(port, calls, self._is_alone):
      total = port.compute(_added, total, grads, self._members / self._count)
      kept.append(residuals)
    return [total, kept]

  def update(
    self,
    port: Port,
    arrays: list[Any],
    parts: Sequence[int],
    gradient: list[Any],
    release: Callable[[], None],
  ) -> list[Any]:
    """Returns the step's results. It empties `arrays`, and calls `release` once it holds all."""
    lent, kept = self._read(arrays, self._lent), self._read(arrays, self._kept)
    residuals = gradient[1]
    arrays.clear()

    def release_all():
      lent.clear()
      release()

    found = port.arrived(
      self._update(
        port, lent, gradient[0], kept, residuals[0], release=release_all
      )
    )
    if not self._ends:
      return found
    calls = {
      part: (self._ends[i > 0], kept, residuals[i], found)
      for i, part in enumerate(parts)
    }
    return [*self._on_parts(port, calls, False)][0]

  def _read(self, arrays: list[Any], variables: list[Any]) -> list[Any]:
    return jaxprs.read(jaxprs.bound(self._split.closed, arrays), variables)

  def _cut(self, function: Any, count: int, operands: Any, **owned: Any) -> Any:
    like = ([leaves.shape_of(v.aval) for v in x] for x in operands)
    return collectives.cut_at_collectives(
      function, *like, axis_name=self._axis, count=count, **owned
    )

  def _cut_gradient(self, gradients: dict[str, Any]) -> Any:
    split, inputs, axis = self._split, self._inputs, self._axis
    function = functools.partial(jaxprs.as_function, split.closed.jaxpr)
    totals = [v for eqn in split.counts for v in eqn.outvars]
    count = function(inputs, totals, jaxprs.needed_for(totals, split.early))
    rest = [x for x in split.early if x not in split.counts]
    run = function(inputs + totals, split.grads + self._residuals, rest)
    self._is_alone = not any(sends(x, axis) for x in rest)

    def gradient(args):
      each = jax.vmap(
        lambda: count(*args), (), axis_name=axis, axis_size=self._count
      )
      own = leaves.row_at(each(), collectives.worker_index(axis))
      results = run(*args, *own)
      return results[: len(split.grads)], results[len(split.grads) :]

    trace = jax.make_jaxpr(gradient, axis_env=[(axis, self._count)])
    text = f'{trace([v.aval for v in inputs])} {self._is_alone or self._count}'
    if text not in gradients:
      gradients[text] = self._cut(gradient, self._count, [inputs])
    return gradients[text]

  def _run_update(
    self, lent: Any, grads: Any, kept: Any, residuals: Any
  ) -> Any:
    split = self._split
    names = self._lent + self._kept + self._residuals
    values = dict(zip(names, lent + kept + residuals, strict=True))
    others = jaxprs.read(values, split.method.invars[len(grads) :])
    results = split.run_method(*grads, *others)
    values.update(zip(split.method.outvars, results, strict=True))
    if self._members < self._count:
      return jaxprs.read(values, self._outputs)
    jaxpr = split.closed.jaxpr
    run = jaxprs.as_function(jaxpr, [*values], jaxpr.outvars, split.late)
    return run(*values.values())

  def _run_late(self, results: list[Any], *args: Any) -> Any:
    names, split = self._kept + self._residuals + self._outputs, self._split
    run = jaxprs.as_function(split.closed.jaxpr, names, results, split.late)
    return run(*jax.tree.leaves(args))

  def _on_parts(
    self, port: Port, calls: Mapping[int, Sequence[Any]], is_alone: bool
  ) -> Any:
    """Runs a cut for each part. Those that communicate run in threads, and share the messages."""
    peers = [x for x in range(self._members) if x != port.rank]
    arrays = {}  # by sender, receiver and collective
    arrived = {}

    def exchange():
      parcel = {k: x for k, x in arrays.items() if k[1] not in calls}
      swap = functools.partial(port.swap, dict.fromkeys(peers, parcel), peers)
      (received,) = port.arrived(port.exchange(lambda: [swap()], (), 1))
      arrived.clear()
      for found in (*received.values(), arrays):
        for (sender, receiver, i), x in found.items():
          arrived.setdefault((sender, receiver), {})[i] = x
      arrays.clear()

    def swap(part, parcels, senders):
      for receiver, parcel in parcels.items():
        arrays.update({(part, receiver, i): x for i, x in parcel.items()})
      barrier.wait()
      # In a rehearsal nothing arrives, and all parts stand for this one.
      return {x: arrived.get((x, part)) or parcels[x] for x in senders}

    def run(part):
      own = Port(part, functools.partial(swap, part), port.mesh)
      try:
        return own.arrived(calls[part][0](own, *calls[part][1:]))
      except threading.BrokenBarrierError:
        return None  # Another part raises the cause.
      except Exception:
        barrier.abort()
        raise

    barrier = threading.Barrier(len(calls), exchange)
    if is_alone:
      return map(run, calls)  # One gradient at a time is in memory.
    with futures.ThreadPoolExecutor(len(calls)) as threads:
      return [*threads.map(run, calls)]


def _operands(eqns: list[Any], results: list[Any]) -> set[Any]:
  return {*jaxprs.variables([*results, *(v for x in eqns for v in x.invars)])}


@functools.partial(jax.jit, donate_argnums=0)
def _added(total: Any, grads: Any, factor: float) -> Any:
  scaled = optax.tree.scale(factor, leaves.communicated(grads))
  if total is not None:
    scaled = optax.tree.add(leaves.communicated(total), scaled)
  return leaves.merge(scaled, grads)
