"""Whether a method fits a policy, checked on a short simulation before any actor starts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from jax_dsgd import clusters, simulation
from jax_dsgd._internal import checks
from jax_dsgd.actors._policies.flows import central as central_flows
from jax_dsgd.actors._policies.flows import peers, pushes
from jax_dsgd.actors._policies.flows.flow import Row, rows_of
from jax_dsgd.actors._policies.programs.central import Central
from jax_dsgd.actors._policies.programs.coded import Coded
from jax_dsgd.actors._policies.programs.program import Program
from jax_dsgd.actors._policies.programs.pushes import Pushes

_TASKS = 32  # per worker in that simulation


def flow_of(program: Program) -> Any:
  """Returns the class of a program's flow."""
  if isinstance(program, Pushes):
    return pushes.PushFlow
  if isinstance(program, Coded):
    return central_flows.TreeFlow
  if isinstance(program, Central):
    return central_flows.CentralFlow
  return peers.PeerFlow


def completed(
  program: Program, policy: simulation.Policy | None
) -> simulation.Policy:
  """Returns the policy of a run, with the steps of its method and of its clients."""
  is_server = isinstance(program, Pushes)
  if isinstance(program, Coded):
    if policy is not None:
      raise _misfit(policy, 'a tree code is its own policy, so pass None')
    policy = program.policy()
  if policy is None:
    policy = simulation.asp() if is_server else simulation.bulk()
  example = 'a policy, such as simulation.bulk()'
  checks.instance('policy', policy, simulation.Policy, example)
  if policy.plays == ('rounds' if is_server else 'events'):
    needed = 'a transform' if is_server else 'a parameter server of `servers`'
    raise _misfit(policy, f'it needs {needed}')
  if isinstance(program, Central):
    if not policy.central:
      raise _misfit(policy, 'it needs groups, as in prague_sgd or wagma_sgd')
    program.check()

  clients = program.job.control
  if clients and not isinstance(program, Central):
    raise ValueError('sampled clients need rounds through a server, as fed_avg')
  amount = policy.amount

  def of_client(view, worker):
    task = amount(view, worker)
    if clients and (steps := clients(view.round).steps) is not None:
      return task._replace(steps=int(steps[worker]))
    return task

  return policy._replace(amount=of_client).with_steps(program.period)


def expected_tasks(
  program: Program, policy: simulation.Policy, cluster: clusters.Cluster | None
) -> list[simulation.Assignment]:
  """Simulates the start of a run; returns for each worker a task of each shape to compile."""
  job = program.job
  tasks = {}

  def amount(view, worker):
    task: Any = policy.amount(view, worker)
    split = task.split or simulation.Assignment.split
    examples = int(task.examples or job.batch_size)
    found = simulation.Assignment(
      worker, int(task.steps), examples, worker, split
    )
    tasks.setdefault((worker, program.shape_of(found)), found)
    return task

  cluster = cluster or clusters.uniform(
    job.workers, law=clusters.log_normal(1.0, 0.01)
  )
  if cluster.availability and _is_wagma(program):
    raise ValueError('with wagma_sgd, cluster must have no availability')
  watched = policy._replace(amount=amount)
  options: Any = {'seed': job.seed, 'batch': job.batch_size}
  if isinstance(program, Pushes):
    simulation.simulate_events(
      cluster, watched, events=_TASKS * job.workers, **options
    )
  else:
    trace = simulation.simulate_rounds(
      cluster, watched, rounds=_TASKS, **options
    )
    if _is_wagma(program) and not trace.active.all():
      raise _misfit(policy, 'wagma_sgd needs wait_avoiding_groups')
    rows = rows_of(trace)
    for t in range(len(rows)):
      check_round(program, policy, rows, t)
  idle = set(range(job.workers)) - {worker for worker, _ in tasks}
  return [
    *tasks.values(),
    *(simulation.Assignment(w, 1, job.batch_size, w) for w in sorted(idle)),
  ]


def check_round(
  program: Program, policy: simulation.Policy, rows: Sequence[Row], t: int
) -> None:
  """Raises `ValueError` if the method cannot follow round t."""
  row = rows[t]
  if row['tier'].max() > program.tiers:
    raise _misfit(policy, f'the model has no tier {row["tier"].max()}')
  # Staleness is either the age of the work, or for WAGMA that of an earlier model.
  is_stale = row['active'] & (row['staleness'] > 0)
  began_now = t == 0 or np.isfinite(rows[t - 1]['started'])
  if not _is_wagma(program) and (is_stale & began_now).any():
    raise _misfit(policy, 'its groups use stale models, as in wagma_sgd')
  try:
    flow_of(program).check(program, t, row)
  except ValueError as error:
    raise _misfit(policy, str(error)) from None


def _is_wagma(program: Program) -> bool:
  return getattr(program, 'matrix_at', None) is not None


def _misfit(policy: Any, reason: str) -> ValueError:
  return ValueError(
    f'the method does not fit the policy {policy.name}: {reason}'
  )
