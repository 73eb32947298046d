"""WAGMA-SGD on Ray, with stragglers that change from step to step.

As in github.com/Shigangli/WAGMA-SGD, the code of arXiv 2005.00124, two workers are
drawn in each step, and wait. There they wait 0.32 s, and we assume that a step takes
0.4 s; both are halved here. Eight processes train an MLP on the digits. For the
authors' 64 workers, the same is simulated with messages that take no time.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Any

import numpy as np

from experiments.papers import study
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import actors, algorithms, clusters, simulation, topologies
from jax_dsgd.trainer.assembly import jobs
from jax_dsgd.trainer.config import base

STEP_SECONDS = 0.2
DELAY_SECONDS = 0.16
PERIOD = 10
STEPS = 40
BATCH = 32
LEARNING_RATE = 0.5


def _systems(workers: int) -> dict[str, tuple[Any, simulation.Policy, int]]:
  """Returns the method, the policy and the steps per task of each system."""
  cube = topologies.one_peer_hypercube(workers)
  size = 2 ** round(math.log2(workers) / 2)

  def wagma(size, period):
    return algorithms.wagma_sgd(
      LEARNING_RATE, cube, group_size=size, period=period, **AXIS
    )

  never = 10**6
  bulk, groups = simulation.bulk(), simulation.wait_avoiding_groups
  return {
    'all-reduce': (algorithms.allreduce_sgd(LEARNING_RATE, **AXIS), bulk, 1),
    'synchronous gossip': (wagma(2, never), groups(2, never, grace=10.0), 1),
    'local SGD': (
      algorithms.local_sgd(LEARNING_RATE, PERIOD, **AXIS),
      bulk,
      PERIOD,
    ),
    'WAGMA-SGD': (wagma(size, PERIOD), groups(size, PERIOD), 1),
  }


def _cluster(workers: int, steps: int, per_task: int) -> clusters.Cluster:
  """Returns machines that repeat drawn delays; a task takes the mean of its steps."""
  ranks = np.random.default_rng(0).random((steps, workers)).argsort(1)
  seconds = STEP_SECONDS + DELAY_SECONDS * (ranks < 2)
  means = seconds.reshape(-1, per_task, workers).mean(1)
  return clusters.Cluster('delays', tuple(map(clusters.recorded, means.T)))


def simulated(name: str) -> float:
  """Returns the steps per second of 64 workers."""
  _, policy, per_task = _systems(64)[name]
  cluster = _cluster(64, 500, per_task)
  trace = simulation.simulate_rounds(
    cluster, policy.with_steps(per_task), rounds=500 // per_task
  )
  return 500 / np.nanmax(trace.finished)


@study.kept
def timed() -> study.Metrics:
  """Returns the steps per second and the test loss of each system, on eight workers."""
  settings = base.get_base().to_dict() | {
    'runtime': 'ray',
    'workers': 8,
    'clients': 8,
    'batch_size': 8 * BATCH,
    'model': {'name': 'mlp', 'hidden': (64,)},
  }
  results = {}
  with actors.Ray() as pool:
    for name, (method, policy, per_task) in _systems(8).items():
      rounds = STEPS // per_task
      run = actors.train(
        lambda x=method: dataclasses.replace(jobs.job(settings), method=x),
        policy,
        steps=rounds,
        pool=pool,
        cluster=_cluster(8, STEPS, per_task),
        records=actors.Records(log_every=rounds),
      )
      assert isinstance(run.trace, simulation.RoundTrace)
      speed = STEPS / np.nanmax(run.trace.finished)
      results[name] = speed, run.metrics[-1]['test_loss']
  return results


def table() -> study.Table:
  """Returns the speed of each system over that of all-reduce."""
  results = timed()
  rows = [
    {
      'System': name,
      Column('Speedup, 8 real workers', '', '.2f'): speed
      / results['all-reduce'][0],
      Column('Test loss after 40 steps', '', '.2f'): loss,
      Column('Speedup, 64 simulated workers', '', '.2f'): simulated(name)
      / simulated('all-reduce'),
    }
    for name, (speed, loss) in results.items()
  ]
  note = 'Steps per second, over those of all-reduce.'
  return study.Table(rows, note, [0], 'measured+simulated')
