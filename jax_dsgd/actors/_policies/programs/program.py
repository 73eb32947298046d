"""What all programs have: a worker's task, the initial states, and the model."""

from __future__ import annotations

import abc
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

import jax
import numpy as np

from jax_dsgd import servers, simulation
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._shared import jobs

Terms = Sequence[tuple[float, Any]]  # of a weighted sum of trees


def unsupported(rule: str) -> ValueError:
  """Returns the error for a method that breaks a rule of policies, which sites do not have."""
  return ValueError(
    f'under a policy, {rule}; remove the policy, to run across sites (in a config set policy '
    'and cluster to None, in Python call actors.train_across_sites)'
  )


class Program(abc.ABC):
  """The functions of a job. They keep nothing between calls, so a lost actor loses no state.

  Attributes:
    job: the job. On workers its parameters are only shapes.
    period: the nominal number of steps of a task.
    tiers: the largest tier that a task may have.
  """

  period = 1
  tiers = 0

  def __init__(self, job: jobs.Job):
    self.job = job

  def init_params(self) -> PyTree:
    """Returns the initial parameters, on the server."""
    params = self.job.params if self.job.init is None else self.job.init()
    return jax.tree.map(jax.numpy.asarray, params)

  def init_worker(self, params: PyTree, worker: int) -> Any:
    """Returns the initial state of a worker, on the server."""
    return ()

  @abc.abstractmethod
  def work(
    self,
    task: simulation.Assignment,
    steps: Iterable[int],
    count: int,
    state: Any,
    message: Any,
  ) -> tuple[Sequence[Any], Any, Any]:
    """Does a task, on its worker.

    Args:
      task: the task.
      steps: 0, 1, ..., for as long as the worker is to go on.
      count: the step of the data at which the task begins.
      state: the worker's state.
      message: what it receives.

    Returns:
      The loss of each step, the payload that it sends, and its new state.
    """

  def shape_of(self, task: simulation.Assignment) -> Hashable:
    """Returns what tasks have in common if they need the same compiled programs."""
    is_nominal = task.examples == self.job.batch_size
    return is_nominal, jobs.capacity(task.examples), task.split.tier

  def compiled_as(
    self, task: simulation.Assignment, state: Any, message: Any
  ) -> Hashable:
    """Like `shape_of`, on the worker, which also knows the inputs of the task."""
    return self.shape_of(task)

  def data(self, task: simulation.Assignment, step: int) -> tuple[Any, ...]:
    """Returns the padded batch of a step, its mask, and its `servers.Work`."""
    batch = jobs.read(self.job, task.shard, step, task.examples)
    work = np.array([task.worker, task.shard, step, task.examples], np.int32)
    return *jobs.padded(self.job, batch), servers.Work(*work)

  def weighted_sum(self, terms: Terms) -> PyTree:
    """Adds trees on the host, in float32 or wider, so that every machine gets the same bits."""

    def add(*values):
      first = values[0]
      if not leaves.is_communicated(first):
        return first
      total = np.zeros(first.shape, np.promote_types(first.dtype, np.float32))
      for (weight, _), value in zip(terms, values, strict=True):
        total += float(weight) * np.asarray(value, total.dtype)
      return total.astype(first.dtype)

    return jax.tree.map(add, *(tree for _, tree in terms))

  def model(self, held: Any) -> PyTree:
    """Returns the parameters in what `Flow.model` holds."""
    return held

  def evaluate(self, held: Any) -> dict[str, float]:
    """Returns the job's metrics of that model."""
    if self.job.evaluate is None:
      return {}
    metrics = self.job.evaluate(self.model(held))
    return {name: float(value) for name, value in metrics.items()}
