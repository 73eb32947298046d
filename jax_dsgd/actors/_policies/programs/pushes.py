"""The program of a parameter server."""

from __future__ import annotations

import functools
from collections.abc import Hashable, Iterable
from typing import Any

import jax
import numpy as np

from jax_dsgd import servers, simulation
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._policies.programs.program import Program
from jax_dsgd.actors._shared import jobs


class Pushes(Program):
  """The steps of `servers`. A worker's state is its own and that of its data shard."""

  def __init__(self, job: jobs.Job, method: servers.ParameterServer):
    super().__init__(job)
    self._method = method
    self._losses: list[Any] = []
    self._receive = jax.jit(functools.partial(servers.receive, method))
    self._answer = jax.jit(functools.partial(servers.answer, method))
    self._compute = jax.jit(self._local_steps)
    self.apply = jax.jit(functools.partial(servers.apply, method))

  def init(self) -> tuple[Any, Any, Any]:
    """Returns the states of the server, of a worker, and of a shard."""
    params = self.init_params()
    return (
      servers.init_server(self._method, params),
      servers.init_worker(self._method, params),
      servers.init_shard(self._method, params),
    )

  def answer(
    self, server: servers.ServerState, worker: servers.WorkerState, index: int
  ) -> tuple[Any, servers.WorkerState]:
    """Returns the message to a worker, and the server's copy of that worker after it."""
    payload, worker = self._answer(server, worker, index)
    return (payload, server.version), worker

  def work(
    self,
    task: simulation.Assignment,
    steps: Iterable[int],
    count: int,
    state: Any,
    message: Any,
  ) -> Any:
    worker, shard = state
    worker = self._receive(worker, task.worker, *message)
    data = [self.data(task, count + i) for i in range(task.steps)]
    data += data[:1] * (jobs.capacity(task.steps) - task.steps)
    self._losses = []
    payload, worker, shard = self._compute(
      worker,
      shard._replace(count=np.int32(count)),
      jax.tree.map(lambda *x: np.stack(x), *data),
      task.steps,
    )
    jax.effects_barrier()
    return self._losses, payload, worker, shard

  def shape_of(self, task: simulation.Assignment) -> Hashable:
    return super().shape_of(task), jobs.capacity(task.steps)

  def model(self, held: servers.ServerState) -> PyTree:
    return held.params

  def _local_steps(
    self,
    worker: servers.WorkerState,
    shard: servers.ShardState,
    data: Any,
    steps: jax.Array,
  ) -> Any:
    def gradient(params, work):
      of_step = jax.tree.map(lambda x: x[work.count - shard.count], data)
      loss, gradients = jobs.value_and_grad(self.job, params, *of_step)
      jax.debug.callback(lambda x: self._losses.append(x), loss)
      return gradients

    first = jax.tree.map(lambda x: x[0], data[-1])
    return servers.compute(self._method, gradient, worker, shard, first, steps)
