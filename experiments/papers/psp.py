"""Probabilistic Synchronous Parallel: the steps of 200 workers in 200 seconds.

The settings are those of `exp_step` in github.com/jzstark/Ninox (ab7f3ad), the
simulator of the group behind arXiv 1709.07772. The published figures are from its
text in github.com/owlbarn/book (211746e).
"""

from __future__ import annotations

import numpy as np

from experiments.papers import study
from experiments.records import Column
from jax_dsgd import clusters, simulation

SEEDS = (0, 1, 2)
WORKERS = 200
SLACK = 4
SAMPLE = 10
BARRIERS = {
  'BSP': (simulation.bsp(), 'about 30 steps'),
  'pBSP': (simulation.psp(SAMPLE), 'much faster than BSP, almost as tight'),
  'SSP': (simulation.ssp(SLACK), None),
  'pSSP': (simulation.psp(SAMPLE, SLACK), 'faster than SSP, almost as tight'),
  'ASP': (simulation.asp(), 'about 100 steps'),
}


@study.kept
def run(name: str, seed: int) -> study.Metrics:
  """Returns the mean and the spread of the workers' steps, each of 1 + Exp(1) seconds."""
  cluster = clusters.uniform(WORKERS, law=clusters.shifted_exponential(1, 1))
  policy, _ = BARRIERS[name]
  trace = simulation.simulate_events(cluster, policy, until=200, seed=seed)
  steps = np.bincount(trace.worker[trace.pushes])
  return {'mean': steps.mean(), 'spread': np.ptp(steps)}


def table() -> study.Table:
  """Returns the progress under each barrier."""
  rows = []
  for name, (_, published) in BARRIERS.items():
    runs = study.by_seed(run, name, seeds=SEEDS)
    rows.append(
      {
        'Barrier': name,
        'Published': published,
        Column('Our steps per worker', '', '.1f'): runs['mean'],
        Column('Fastest minus slowest worker', 'steps', '.0f'): runs['spread'],
      }
    )
  return study.Table(rows, 'After 200 seconds.', SEEDS, 'simulated')
