"""CodedReduce: each worker computes a coded part of the gradient of the global batch."""

from __future__ import annotations

import operator
from collections.abc import Iterable
from typing import Any

import jax
import numpy as np

from jax_dsgd import codes, servers, simulation
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._policies.programs.central import Gradients
from jax_dsgd.actors._shared import jobs


class Coded(Gradients):
  """The global batch is one nominal batch of each shard, cut into the atoms of the code."""

  def __init__(self, job: jobs.Job, code: codes.TreeCode):
    super().__init__(job)
    if len(code.weights) != job.workers:
      raise ValueError(
        f'workers must be the {len(code.weights)} of the tree code, got {job.workers}'
      )
    self.code = code
    total = job.workers * job.batch_size
    atoms = np.searchsorted(code.bounds, (np.arange(total) + 0.5) / total) - 1
    # [workers, shards, examples]
    self._weights = (
      code.weights[:, atoms].reshape(job.workers, job.workers, -1) / total
    )

  def work(
    self,
    task: simulation.Assignment,
    steps: Iterable[int],
    count: int,
    state: Any,
    message: PyTree,
  ) -> Any:
    job = self.job
    losses = []
    total = jax.tree.map(np.zeros_like, message)
    for shard, weights in enumerate(self._weights[task.worker]):
      for weight in np.unique(weights[weights != 0]):
        rows = np.flatnonzero(weights == weight)
        batch = jobs.read(job, shard, task.round, job.batch_size)
        batch = jax.tree.map(operator.itemgetter(rows), batch)
        work = np.array([task.worker, shard, task.round, rows.size], np.int32)
        loss, gradients = self.value_and_grad(
          message, *jobs.padded(job, batch), servers.Work(*work)
        )
        losses += [loss] * rows.size
        total = self.weighted_sum([(1, total), (weight * rows.size, gradients)])
    return losses, total, state

  def policy(self) -> simulation.Policy:
    """Returns the policy in which each parent waits only for its fastest children."""
    code = self.code
    n = len(code.code.matrix)

    def amount(view, worker):
      examples = round(code.load * view.workers * view.batch)
      return simulation.Task(examples=max(examples, 1))

    def group(view):
      # Node 0 is the root, and node w + 1 is worker w.
      ready = np.append(0.0, view.arrivals)
      used = np.arange(ready.size) == 0
      for parent in reversed(range(view.workers // n)):
        children = n * parent + 1 + np.arange(n)
        first = children[np.argsort(ready[children], kind='stable')]
        first = first[: n - code.code.stragglers]
        used[first] = True
        ready[parent] = max(ready[parent], ready[first].max())
      used &= ready[0] < np.inf
      for node in range(1, ready.size):
        used[node] &= used[(node - 1) // n]
      ends = np.full(view.workers, ready[0])
      return simulation.Groups(np.where(used[1:], 0, -1), ends)

    return simulation.Policy(
      'coded_reduce', amount=amount, group=group, plays='rounds'
    )
