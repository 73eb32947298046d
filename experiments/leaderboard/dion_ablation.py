"""Varies the rank and the momentum of Dion, to explain its gap to Muon on the leaderboard.

  python -m experiments.leaderboard.dion_ablation

The same command resumes. Dion's steps depend only on the mean gradient, so one worker
takes the whole batch. Only the clipping of gradients differs from eight workers.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping

import optax

from experiments import records, tables
from experiments.leaderboard import board, entry, training
from experiments.leaderboard.task import SCRATCH, Task
from experiments.records import Column
from jax_dsgd import algorithms

NAME = f'{board.NAME}-dion'
SEED = board.SEEDS[0]
_QUARTER = {'learning_rate': 0.064, 'fraction': 0.25}
# At the same learning rate, a step of four times the rank has twice the norm.
_FULL = {'learning_rate': 0.032, 'fraction': 1.0}
VARIANTS = {
  'Dion, quarter rank, decay 0.95': {**_QUARTER, 'decay': 0.95},
  'Dion, quarter rank, decay 0.7': {**_QUARTER, 'decay': 0.7},
  'Dion, full rank, decay 0.95': {**_FULL, 'decay': 0.95},
  'Dion, full rank, decay 0.8': {**_FULL, 'decay': 0.8},
  'Muon': {'learning_rate': 0.016},
}


def _dion(
  task: Task, learning_rate: float, fraction: float, decay: float
) -> optax.GradientTransformation:
  return algorithms.dion(
    task.schedule(learning_rate),
    fraction,
    axis_name=task.axis_name,
    decay=decay,
    hidden='blocks/*',
    rest=task.adamw(0.016),
  )


@functools.cache
def _trainer() -> training.Trainer:
  return training.Trainer(SCRATCH._replace(workers=1, evaluations=1))


def final_loss(variant: str) -> float:
  """Trains a variant, and returns its test loss."""
  dense = entry.load(entry.FOLDER / 'muon.py')
  if variant != 'Muon':
    dense = dense._replace(method=_dion)
  return _trainer().run(dense, VARIANTS[variant], SEED).losses[-1]


def _save(losses: Mapping[str, float]) -> None:
  records.write(
    NAME,
    command=f'{board.COMMAND}.dion_ablation',
    kind='measured',
    seeds=[SEED],
    note='The final loss in nats per byte, of one worker with the whole batch.',
    columns=[
      Column('optimizer'),
      Column('learning rate'),
      Column('test loss', '', '.3f'),
    ],
    rows=[[x, VARIANTS[x]['learning_rate'], losses.get(x)] for x in VARIANTS],
    data=losses,
  )


def main() -> None:
  """Does the missing runs, and rewrites the table."""
  losses = dict(records.read(NAME).data) if NAME in records.names() else {}
  for variant in VARIANTS:
    if variant not in losses:
      losses[variant] = final_loss(variant)
      _save(losses)
  tables.main([str(tables.LEADERBOARD)])
  print(tables.markdown(records.read(NAME)))


if __name__ == '__main__':
  main()
