"""What runs inside an actor: a program, and the timing of its tasks."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Hashable, Iterable, Iterator
from typing import Any

import jax
import numpy as np

from jax_dsgd.actors._policies.pools.pool import Order, Report
from jax_dsgd.actors._policies.programs import choice
from jax_dsgd.actors._policies.programs.program import Program
from jax_dsgd.actors._shared import connection, jobs


def execute(
  program: Program, order: Order, steps: Iterable[int]
) -> tuple[Report, list[Any]]:
  """Does a task; returns its report, without a time, and its outputs on the host."""
  losses, *outputs = jax.device_get(
    program.work(
      order.task, steps, order.first_step, order.state, order.message
    )
  )
  report = Report(
    seconds=0.0,
    steps=order.task.steps,
    loss=float(np.mean(losses, dtype=np.float64)),
    sent=_bytes(outputs[0]),
    received=_bytes(order.message),
  )
  return report, outputs


class _CanceledError(Exception):
  """The driver no longer needs a task."""


class Host:
  """An actor. `stop` and evaluations run in a second thread."""

  def __init__(self):
    self._program: Any = None
    self._compiled: set[Hashable] = set()
    self._changed = threading.Condition()
    self._stop = (-1, 0)  # A ticket and its steps; earlier ones are canceled

  def run(self, name: str, structure: Any, *leaves: Any) -> Any:
    """Calls a method. Ray resolves only references that are arguments themselves."""
    return getattr(self, name)(*jax.tree.unflatten(structure, leaves))

  def load(
    self, source: jobs.Source, options: dict[str, Any]
  ) -> tuple[int, str]:
    """Builds the program of a job, with the driver's JAX options; returns where it runs."""
    connection.take_over(options)
    connection.require_accelerator()
    self._program = choice.program_of(jobs.built(source))
    self._compiled.clear()
    return os.getpid(), socket.gethostname()

  def call(self, name: str, outputs: int, *args: Any) -> tuple[Any, ...]:
    """Returns True, by which the driver sees the end, and the results of a function."""
    results = jax.device_get(getattr(self._program, name)(*args))
    return (True, results) if outputs == 1 else (True, *results)

  def stop(self, ticket: int, steps: int) -> None:
    """Ends a task after some steps; 0 cancels it."""
    with self._changed:
      self._stop = max(self._stop, (ticket, steps), key=lambda x: (x[0], -x[1]))
      self._changed.notify_all()

  def work(self, ticket: int, order: Order, least: float) -> tuple[Any, ...]:
    """Does a task in at least some seconds; returns its report and its outputs."""
    start = time.monotonic()
    task = order.task
    done = 0

    def paced() -> Iterator[int]:
      nonlocal done
      while done < task.steps and not self._is_stopped(ticket, done):
        yield done
        done += 1
        self._sleep(ticket, start + least * done / task.steps)

    try:
      self._sleep(ticket, start)
      shape = self._program.compiled_as(task, order.state, order.message)
      if shape not in self._compiled:
        execute(self._program, order, range(1))
        self._compiled.add(shape)
      compiled = time.monotonic()
      steps = paced()
      report, outputs = execute(self._program, order, steps)
      list(steps)  # Some programs take all steps in one call.
    except _CanceledError:
      return (None,) * (1 + order.outputs)
    seconds = max(time.monotonic() - compiled, least * done / task.steps)
    return report._replace(seconds=seconds, steps=done), *outputs

  def _is_stopped(self, ticket: int, done: int) -> bool:
    stopped, steps = self._stop
    return stopped == ticket and done >= steps > 0

  def _sleep(self, ticket: int, until: float) -> None:
    def is_canceled():
      return self._stop[0] > ticket or self._stop == (ticket, 0)

    with self._changed:
      if self._changed.wait_for(is_canceled, until - time.monotonic()):
        raise _CanceledError


def _bytes(tree: Any) -> int:
  return sum(getattr(x, 'nbytes', 0) for x in jax.tree.leaves(tree))
