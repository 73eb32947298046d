"""Eight workers learn the digits two classes at a time: five blocks in turn, in four cycles.

Claim: the final model of local SGD knows the last block, and little of the
others. MM-PSGD keeps an averaged model for each block, which classifies its own
block well, for the same bytes. MC-PSGD also trains a separate model for each
block. It is equally good and sends twice the bytes: blocks of classes do not
conflict if each has its own model. On the last block, neither method is better
than the final model of local SGD.

Results: experiments/results/block_cyclic.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun block_cyclic`
writes the file.

MM-PSGD and MC-PSGD have an easier task: the model of a block distinguishes two
classes, not ten.

Time: about a CPU minute for the sweep.

Command: `jax-dsgd sweep --config=block_cyclic --workdir=runs/blocks` with
`--seeds=5`, or one run:
`jax-dsgd train --config=block_cyclic:mm_psgd --workdir=runs/mm`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'mm_psgd') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    steps=1600,
    batch_size=128,
    log_every=40,
    eval_every=400,
    checkpoint_every=800,
  )
  config.model = {'name': 'mlp', 'hidden': (32,)}

  # Five blocks of two classes. A block lasts 10 rounds of 8 steps, and a cycle
  # 400 steps.
  period = 8
  rounds = 10
  blocks = 5
  config.feed = {
    'name': 'class_blocks',
    'steps': period * rounds,
    'number': blocks,
  }
  local = {'learning_rate': 0.05, 'period': period}
  block_of_round = {'name': 'in_turn', 'rounds': rounds, 'blocks': blocks}
  by_block = {**local, 'block': block_of_round, 'blocks': blocks}
  block_models = {'name': 'block_models', 'blocks': blocks}
  variants: dict[str, dict[str, Any]] = {
    'local_sgd': {
      'algorithm': {'name': 'local_sgd', **local},
      'evaluation': {'name': 'trained_model_by_block', 'blocks': blocks},
    },
    'mm_psgd': {
      'algorithm': {'name': 'mm_psgd', **by_block},
      'evaluation': block_models,
    },
    'mc_psgd': {
      'algorithm': {'name': 'mc_psgd', **by_block},
      'evaluation': block_models,
    },
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['mc_psgd'],
    'model': {'name': 'mlp', 'hidden': (8,)},
    'feed': {'name': 'class_blocks', 'steps': 8, 'number': blocks},
    'steps': 16,
    'log_every': 8,
    'eval_every': 16,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs one model for all blocks, then the methods with one model per block."""
  add(variant='local_sgd')
  add(variant='mm_psgd')
  add(variant='mc_psgd')
