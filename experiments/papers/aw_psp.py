"""AW-PSP against random sampling: which labels reach the server, and how evenly.

Ten of 100 devices are selected per round (arXiv 2604.16090). Thirty devices hold the
three rare labels, and are up 15 % of the time. No model is trained.
"""

from __future__ import annotations

import numpy as np

from experiments.papers import study
from experiments.records import Column
from jax_dsgd import clusters, simulation

SEEDS = (0, 1, 2)
DEVICES = np.arange(100)
IS_RARE = DEVICES < 30
LABELS = np.where(IS_RARE, DEVICES % 3, 3 + DEVICES % 7)
SCORES = {
  'PSP': simulation.at_random,
  'AW-PSP': simulation.availability_and_freshness,
}


@study.kept
def run(name: str, seed: int) -> study.Metrics:
  """Returns the labels per round, the share of rare ones, and the devices' Gini index."""
  availability = clusters.Availability(
    up=np.where(IS_RARE, 4, 20), down=np.where(IS_RARE, 4 * 0.85 / 0.15, 1.05)
  )
  laws = (clusters.constant(1.0),) * len(DEVICES)
  cluster = clusters.Cluster('devices', laws, availability=availability)
  policy = simulation.availability_weighted(10, score=SCORES[name])
  active = simulation.simulate_rounds(
    cluster, policy, rounds=1500, seed=seed
  ).active
  counts = active.sum(0)
  return {
    'labels': np.mean([len(set(LABELS[row])) for row in active]),
    'rare': counts[IS_RARE].sum() / counts.sum(),
    'gini': np.abs(counts - counts[:, None]).mean() / (2 * counts.mean()),
  }


def table() -> study.Table:
  """Returns the coverage and the fairness of both rules."""
  rows = []
  for name in SCORES:
    runs = study.by_seed(run, name, seeds=SEEDS)
    rows.append(
      {
        'Selection': name,
        Column('Labels per round, of 10', '', '.2f'): runs['labels'],
        Column('Uploads with a rare label', '%', '.1f', 100): runs['rare'],
        Column('Gini index of the uploads', '', '.3f'): runs['gini'],
      }
    )
  return study.Table(rows, 'Over 1,500 rounds.', SEEDS, 'simulated')
