"""The flow of a parameter server. Only payloads cross between it and a worker."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from jax_dsgd import simulation
from jax_dsgd.actors._policies.flows.flow import Flow
from jax_dsgd.actors._policies.pools.pool import Order, Pool, Result
from jax_dsgd.actors._policies.programs.program import Program


class PushFlow(Flow):
  """Keeps each worker as it was at its last push, so that a pull can be repeated."""

  def __init__(self, program: Program, pool: Pool):
    super().__init__(program, pool)
    self._initial = pool.call('init', outputs=3)
    self._server, worker, shard = self._initial
    self._workers = [worker] * self.size
    self._shards = [shard] * self.size
    # The server's copies of the workers, at their last push and after their pull
    self._pushed = list(self._workers)
    self._pulled = list(self._workers)
    self._has_pushed = np.zeros(self.size, bool)

  def order(self, task: simulation.Assignment, open_rows: Any = ()) -> Order:
    w = task.worker
    server, _, shard = self._initial
    count = 0
    if self._has_pushed[w]:
      server = self._server
      shard = self._shards[task.shard]
      count = int(self.counts[task.shard])
    message, self._pulled[w] = self.pool.call(
      'answer', server, self._pushed[w], w, outputs=2
    )
    return Order(task, count, (self._workers[w], shard), message, outputs=3)

  def warm_up(self, results: Sequence[Result]) -> None:
    self._applied(results[0])

  def add(self, result: Result) -> None:
    task = result.task
    w = task.worker
    self._server = self._applied(result)
    _, self._workers[w], self._shards[task.shard] = result.outputs
    self._pushed[w] = self._pulled[w]
    self._has_pushed[w] = True
    self.counts[task.shard] += task.steps
    self.account(result)

  def model(self) -> Any:
    return self._server

  def snapshot(self) -> Any:
    return self.pool.get((self._server, self._workers, self._shards))

  def restore(self, snapshot: Any, trace: simulation.EventTrace) -> None:
    server, workers, shards = snapshot
    self._server = self.pool.put(server)
    self._workers = list(map(self.pool.put, workers))
    self._shards = list(map(self.pool.put, shards))
    self._pushed = list(self._workers)
    self._has_pushed[trace.worker[trace.pushes]] = True
    np.add.at(self.counts, trace.shard, trace.steps)

  def _applied(self, result: Result) -> Any:
    w = result.task.worker
    return self.pool.call(
      'apply', self._server, self._pulled[w], w, result.outputs[0]
    )
