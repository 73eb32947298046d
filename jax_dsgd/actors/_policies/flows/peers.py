"""The flow of groups without a server: members fetch each other's models."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from jax_dsgd import simulation
from jax_dsgd.actors._policies.flows.flow import Flow, Row
from jax_dsgd.actors._policies.pools.pool import Order, Pool, Ref, Result
from jax_dsgd.actors._policies.programs.program import Program, Terms

# The terms of an average: a weight, a worker, and the round in which its work began
_Sources = list[tuple[float, int, int]]


class PeerFlow(Flow):
  """A worker's model is the terms of its last average, which it adds up in its next task.

  So averaging needs no rendezvous, and a member that dies takes nothing with it.
  """

  overlap = 128  # rounds that may be open at once

  def __init__(self, program: Program, pool: Pool):
    super().__init__(program, pool)
    params = pool.call('init_params')
    self._round = 0
    self._models: list[Terms] = [[(1.0, params)]] * self.size
    self._states = [
      pool.call('init_worker', params, w) for w in range(self.size)
    ]
    # By worker and first round: results that no round has used, and sent models
    self._results: dict[tuple[int, int], Result] = {}
    self._sent: list[dict[int, Ref]] = [{-1: params} for _ in self._states]
    # By worker and round: the averages that were used before their round ended
    self._used: dict[tuple[int, int], _Sources] = {}

  @staticmethod
  def check(program: Any, t: int, row: Row) -> None:
    """Raises `ValueError` if the method cannot follow a round."""
    if program.matrix_at is None:
      return
    group = row['group']
    works = np.isfinite(row['started'])
    mixed = (program.matrix_at(t) > 0) & works & works[:, None]
    if (mixed & (group != group[:, None])).any():
      raise ValueError(
        f'in round {t} their groups differ; give both the same group size and period'
      )

  def order(
    self, task: simulation.Assignment, open_rows: Sequence[Row] = ()
  ) -> Order:
    w = task.worker
    model = self._models[w]
    state = self._states[w]
    count = self.counts[w]
    for t, row in enumerate(open_rows, self._round):
      if row['active'][w]:
        sources = self._used.setdefault((w, t), self._sources(w, t, row))
        model = self._terms(sources)
        state = self._results[w, self._newest(w, t)].outputs[1]
        count += row['steps'][w]
    return Order(task, int(count), state, model)

  def warm_up(self, results: Sequence[Result]) -> None:
    """The server only evaluates."""

  def add(self, result: Result) -> None:
    task = result.task
    self._results[task.worker, task.round] = result
    self._sent[task.worker][task.round] = result.outputs[0]

  def commit(self, t: int, row: Row) -> None:
    """Notes the averages of a round that has ended."""
    for w in np.flatnonzero(
      np.isfinite(row['started']) & ~row['active']
    ).tolist():
      began = self._newest(w, t)
      if self._results.pop((w, began), None):  # It arrived, but was canceled.
        del self._sent[w][began]
    active = np.flatnonzero(row['active']).tolist()
    for w in active:
      sources = self._sources(w, t, row)
      if self._used.pop((w, t), sources) != sources:
        raise ValueError(
          f'the policy changed the group of worker {w} in round {t} after it had continued'
        )
      self._models[w] = self._terms(sources)
      result = self._results.pop((w, self._newest(w, t)))
      self._states[w] = result.outputs[1]
      self.losses.append(result.report.loss)
      others = sum(member != w for _, member, _ in sources)
      self.nbytes += others * result.report.sent
    self.counts += row['steps']
    self._round = t + 1

    # WAGMA may use stale models back to its last global average.
    if self.program.matrix_at is None or self._is_global(t, row):
      for w in active:
        newest = self._newest(w, t)
        self._sent[w] = {k: x for k, x in self._sent[w].items() if k >= newest}

  def model(self) -> Any:
    return list(self._models)

  def snapshot(self) -> Any:
    models = map(self.program.weighted_sum, self.pool.get(self._models))
    sent = [
      refs[max(k for k in refs if (w, k) not in self._results)]
      for w, refs in enumerate(self._sent)
      if self.program.matrix_at is not None
    ]
    return {
      'params': jax.tree.map(lambda *x: np.stack(x), *models),
      **self.pool.get({'workers': self._states, 'sent': sent}),
    }

  def restore(self, snapshot: Any, trace: simulation.RoundTrace) -> None:
    put = self.pool.put
    for w in range(self.size):
      model = jax.tree.map(lambda x, w=w: x[w], snapshot['params'])
      self._models[w] = [(1.0, put(model))]
    for w, sent in enumerate(snapshot['sent']):
      self._sent[w] = {-1: put(sent)}
    self._states = list(map(put, snapshot['workers']))
    self.counts = trace.steps.sum(axis=0)
    self._round = len(trace.seconds)

  def _sources(self, worker: int, t: int, row: Row) -> _Sources:
    """Returns the average of a worker in a round."""
    if self.program.matrix_at is None:
      members = np.flatnonzero(row['group'] == row['group'][worker]).tolist()
      weights = row['examples'] / row['examples'][members].sum()
      return [(float(weights[w]), w, self._newest(w, t)) for w in members]

    # WAGMA: a member that is late or lost counts with its stale model, and a late
    # one adds its new model to its own average.
    mixed = self.program.matrix_at(t)[worker] > 0
    if self._is_global(t, row):
      mixed &= row['active']
    models = [
      (w, self._newest(w, t - row['staleness'][w]))
      for w in np.flatnonzero(mixed).tolist()
    ]
    if row['staleness'][worker]:
      models.append((worker, self._newest(worker, t)))
    return [(1 / len(models), *model) for model in models]

  def _is_global(self, t: int, row: Row) -> bool:
    return self.program.matrix_at(t).all() and not row['staleness'].any()

  def _newest(self, worker: int, t: int) -> int:
    """Returns the round of a worker's newest model that was begun by round t."""
    return max(k for k in self._sent[worker] if k <= t)

  def _terms(self, sources: _Sources) -> Terms:
    return [(weight, self._sent[w][k]) for weight, w, k in sources]
