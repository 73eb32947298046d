"""Blocks of classes, which workers see one after the other, again and again."""

from __future__ import annotations

from collections.abc import Callable

import jax
import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import datasets, splits

__all__ = ('Block', 'in_turn', 'of_classes')

Block = Callable[[jax.Array], jax.Array]


def in_turn(*, rounds: int, blocks: int) -> Block:
  """Returns the block of each round: every block lasts some rounds, then the next one follows.

  Args:
    rounds: the number of rounds per block.
    blocks: the number of blocks. After the last one, the first one follows.

  Returns:
    A function from the round, counted from 0, to the number of its block.

  Raises:
    ValueError: if a number is below 1.

  >>> block = in_turn(rounds=2, blocks=2)
  >>> [block(r) for r in range(6)]
  [0, 0, 1, 1, 0, 0]
  """
  rounds = checks.integer('rounds', rounds)
  blocks = checks.integer('blocks', blocks)
  return lambda round_: round_ // rounds % blocks


def of_classes(
  dataset: datasets.Dataset, targets: np.ndarray, *, blocks: int
) -> np.ndarray:
  """Returns the block of each example, where neighboring classes share a block.

  Args:
    dataset: the data set; only its number of classes is used.
    targets: the int classes [N] of its training set or of its test set.
    blocks: the number of blocks. Classes are divided among them as evenly as
      possible.

  Returns:
    Numbers from 0 to `blocks - 1`, [N].

  Raises:
    ValueError: if targets are not one class per example, or if there are fewer
      classes than blocks.

  >>> of_classes(datasets.digits(), np.arange(10), blocks=5).tolist()
  [0, 0, 1, 1, 2, 2, 3, 3, 4, 4]
  """
  blocks = checks.integer('blocks', blocks)
  labels = splits.labels_of('of_classes', dataset, targets)
  if blocks > dataset.outputs:
    raise ValueError(
      f'blocks must be at most {dataset.outputs}, the number of classes of data set '
      f'{dataset.name!r}, got {blocks}'
    )
  return labels * blocks // dataset.outputs
