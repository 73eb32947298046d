"""What a driver needs of its workers."""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from jax_dsgd import simulation
from jax_dsgd.actors._policies.programs.program import Program
from jax_dsgd.actors._shared import jobs

SERVER = -1  # The index of the actor that merges and evaluates
Ref = Any  # A value that a pool holds


class Order(NamedTuple):
  """A task with the arguments of `Program.work`, which returns `outputs` after the losses."""

  task: simulation.Assignment
  first_step: int
  state: Any
  message: Any
  outputs: int = 2


class Report(NamedTuple):
  """All that a driver learns of a finished task."""

  seconds: float  # without compilation
  steps: int
  loss: float
  sent: int  # bytes of the payload
  received: int  # bytes of the message


class Result(NamedTuple):
  """A finished task. Its outputs are the payload, then the state."""

  task: simulation.Assignment
  report: Report
  outputs: Sequence[Ref]


class Change(NamedTuple):
  """A worker is lost, or has rejoined."""

  worker: int
  is_up: bool


class Pool(abc.ABC):
  """Workers and a server, which run the functions of a program."""

  restarted = 0  # actors, since `load`

  @abc.abstractmethod
  def load(self, source: jobs.Source, program: Program) -> None:
    """Prepares all actors for a job."""

  @abc.abstractmethod
  def warm_up(self, orders: Sequence[Order]) -> list[Result]:
    """Compiles and times some tasks, as a restarted worker will again."""

  @abc.abstractmethod
  def call(
    self, name: str, *args: Any, outputs: int = 1, actor: int = SERVER
  ) -> Any:
    """Runs a function of the program, and returns references to its results."""

  @abc.abstractmethod
  def evaluate(self, model: Any) -> Callable[[bool], dict[str, float] | None]:
    """Starts an evaluation; returns `block -> metrics`, which are None until it ends."""

  @abc.abstractmethod
  def submit(self, order: Order, seconds: float) -> None:
    """Starts a task, and stretches it to at least so many seconds."""

  @abc.abstractmethod
  def stop(self, worker: int, steps: int) -> None:
    """Ends a task once it has done some steps; 0 cancels it."""

  @abc.abstractmethod
  def wait(self, deadline: float) -> list[Result | Change]:
    """Waits until something has happened, at most until a time."""

  @abc.abstractmethod
  def now(self) -> float:
    """Returns the seconds of the run."""

  @abc.abstractmethod
  def start_clock(self, seconds: float) -> None:
    """Sets the time, once everything is compiled."""

  def get(self, tree: Any) -> Any:
    """Returns a tree with values in place of references."""
    return tree

  def put(self, value: Any) -> Ref:
    """Returns a reference to a value."""
    return value
