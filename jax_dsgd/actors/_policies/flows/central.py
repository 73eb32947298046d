"""The flows of rounds through a server: directly, or up a coded tree."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from jax_dsgd import codes, simulation, transforms
from jax_dsgd.actors._policies.flows.flow import Flow, Row
from jax_dsgd.actors._policies.pools.pool import (
  SERVER,
  Order,
  Pool,
  Ref,
  Result,
)
from jax_dsgd.actors._policies.programs.program import Program


class CentralFlow(Flow):
  """Workers start from the server's model. Work that is canceled changes no state."""

  overlap = 1  # rounds that may be open at once

  def __init__(self, program: Program, pool: Pool):
    super().__init__(program, pool)
    self._params = params = pool.call('init_params')
    self._server = pool.call('init_server', params)
    self._states = [
      pool.call('init_worker', params, w) for w in range(self.size)
    ]
    self._results: dict[int, Result] = {}

  @staticmethod
  def check(program: Any, t: int, row: Row) -> None:
    """Raises `ValueError` if the method cannot follow a round."""
    if np.unique(row['group'][row['active']]).size > 1:
      raise ValueError('a round has several groups, which needs prague_sgd')
    if row['steps'].max() > program.period:
      raise ValueError(
        f'a task has {row["steps"].max()} steps, and a round of the method {program.period}'
      )

  def order(self, task: simulation.Assignment, open_rows: Any = ()) -> Order:
    program = self.program
    message = self._params
    if program.is_personal:
      message = self.pool.call('send', self._params, self._server, task)
    count = int(self.counts[task.worker])
    if program.job.by_round or program.job.control:
      count = task.round * program.period
    return Order(task, count, self._states[task.worker], message)

  def warm_up(self, results: Sequence[Result]) -> None:
    by_worker = {x.task.worker: x for x in results}
    tasks = [by_worker[w].task for w in range(self.size)]
    active = np.arange(self.size) != 1
    row = {
      'active': active,
      'weight': active / active.sum(),
      'steps': active * [task.steps for task in tasks],
      'staleness': 0 * active,
      'tier': active * [task.split.tier for task in tasks],
    }
    payloads = {w: x.outputs[0] for w, x in by_worker.items()}
    control = self._control(0, row)
    self.pool.call('warm_up', self._params, self._server, payloads, control)
    # The server has a step for each tier.
    by_tier = {x.task.split.tier: x for x in results}
    for tier in by_tier.keys() - {task.split.tier for task in tasks}:
      payloads = {by_tier[tier].task.worker: by_tier[tier].outputs[0]}
      self.pool.call('merge', self._params, self._server, payloads, control)

  def add(self, result: Result) -> None:
    self._results[result.task.worker] = result

  def commit(self, t: int, row: Row) -> None:
    """Merges the results of a round that has ended."""
    payloads = {}
    for worker in np.flatnonzero(row['active']).tolist():
      result = self._results.pop(worker)
      payloads[worker], self._states[worker] = result.outputs
      self.account(result)
    self.counts += row['steps']
    if payloads:
      self._merge(payloads, self._control(t, row))

  def model(self) -> Any:
    return self._params

  def snapshot(self) -> Any:
    server = {'params': self._params, 'state': self._server}
    return self.pool.get({'server': server, 'workers': self._states})

  def restore(self, snapshot: Any, trace: simulation.RoundTrace) -> None:
    self._params = self.pool.put(snapshot['server']['params'])
    self._server = self.pool.put(snapshot['server']['state'])
    self._states = list(map(self.pool.put, snapshot['workers']))
    self.counts = trace.steps.sum(axis=0)

  def _merge(
    self, payloads: dict[int, Ref], control: transforms.Control
  ) -> None:
    self._params, self._server = self.pool.call(
      'merge', self._params, self._server, payloads, control, outputs=2
    )

  def _control(self, t: int, row: Row) -> transforms.Control:
    weight = row['weight'].astype(np.float32)
    clients = self.program.job.control
    if clients and (examples := clients(t).weight) is not None:
      weight *= examples
    return transforms.Control(
      active=row['active'],
      weight=weight,
      late=row['staleness'] > 0,
      **{x: row[x].astype(np.int32) for x in ('steps', 'staleness', 'tier')},
    )


class TreeFlow(CentralFlow):
  """Each parent decodes the sums of its children, so the server receives only a few."""

  def _merge(
    self, payloads: dict[int, Ref], control: transforms.Control
  ) -> None:
    code = self.program.code
    n = len(code.code.matrix)
    weights = codes.tree_weights(code, control.active).at_parent.tolist()
    for parent in [*sorted(payloads, reverse=True), SERVER]:
      children = range(n * (parent + 1), n * (parent + 2))
      terms = [(weights[w], payloads[w]) for w in children if w in payloads]
      if terms:
        own = [] if parent == SERVER else [(1.0, payloads[parent])]
        payloads[parent] = self.pool.call(
          'weighted_sum', own + terms, actor=parent
        )

    # The method sees the gradient of the global batch on every worker.
    everybody = control._replace(
      active=np.ones(self.size, bool),
      weight=np.full(self.size, 1 / self.size, np.float32),
    )
    super()._merge(dict.fromkeys(range(self.size), payloads[SERVER]), everybody)
