"""Eight workers with some of Shakespeare's 32 longest roles each average 40 times in 960 steps.

Claim: for equal bytes, every local method reaches a far lower loss than
synchronous steps on large batches, which see the same text. Those with SGD and
AdamW end above an all-reduce in every step, which sends 24 times more bytes. MuLoCo,
which is DiLoCo with Muon inside, has the lowest loss, below even SGD with an
all-reduce in every step.

`distributed_sign_momentum` ends below the other methods around AdamW. Its momenta have a
short memory, because its default decays remember more rounds than the run has. It is the
only variant whose outer momenta are tuned, so this is no fair test of it:
`python -m experiments.papers sign_momentum` compares it with SlowMo, both tuned.

Results: experiments/results/local_updates.json in the repository, shown on this
experiment's page in the documentation.
`python -m experiments.rerun local_updates` writes the file.

Tuning: mostly slight, and with seed 0. Two learning rates were tried for
all-reduce, local SGD, SlowMo, DiLoCo and MuLoCo, and one
for large batches and local AdamW. MuLoCo's outer learning rate and momentum do
not bring DiLoCo near MuLoCo. For `distributed_sign_momentum`, the learning rate, the outer
step and the horizon b / (1 - b) of the decays were each halved and doubled until both
neighbors were worse, on seed 100.

Time: about a quarter of a CPU hour for the sweep.

Command: `jax-dsgd sweep --config=local_updates --workdir=runs/local` with
`--seeds=5`, or one run:
`jax-dsgd train --config=local_updates:diloco --workdir=runs/d`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(
  variant: str = 'distributed_sign_momentum',
) -> ml_collections.ConfigDict:
  config = base.get_base()
  decaying = functools.partial(base.decaying, config)
  config.update(
    steps=960, batch_size=64, log_every=24, eval_every=96, checkpoint_every=960
  )
  config.dataset = {
    'name': 'shakespeare',
    'sequence_length': 32,
    'roles': 32,
    'test_fraction': 0.04,
  }
  config.split = {'name': 'by_client'}
  config.model = {'name': 'transformer', 'width': 32, 'depth': 1, 'heads': 2}

  period = 24

  def adamw(rate: float) -> dict[str, Any]:
    return {
      'name': 'adamw',
      'learning_rate': decaying(rate),
      'b2': 0.95,
      'weight_decay': 0.01,
    }

  algorithms: dict[str, dict[str, Any]] = {
    'allreduce': {
      'name': 'allreduce_sgd',
      'learning_rate': decaying(0.1),
      'momentum': 0.9,
    },
    'local_sgd': {
      'name': 'local_sgd',
      'learning_rate': decaying(0.1),
      'period': period,
      'momentum': 0.9,
    },
    'slow_mo': {
      'name': 'slow_mo',
      'learning_rate': decaying(0.1),
      'period': period,
      'momentum': 0.9,
      'slow_momentum': 0.5,
    },
    # An outer rate of 1 without momentum: the workers continue from their mean.
    'local_adamw': {
      'name': 'diloco',
      'inner': adamw(0.02),
      'period': period,
      'outer_rate': 1.0,
      'outer_momentum': 0.0,
    },
    'diloco': {'name': 'diloco', 'inner': adamw(0.005), 'period': period},
    'muloco': {
      'name': 'muloco',
      'learning_rate': decaying(0.02),
      'period': period,
      'hidden': '*block*',
    },
    'distributed_sign_momentum': {
      'name': 'distributed_sign_momentum',
      'inner': adamw(0.005),
      'learning_rate': decaying(0.005),
      'period': period,
      'outer_rate': 4.0,
      'b1': 0.2,
      'b2': 0.2,
    },
  }
  variants: dict[str, dict[str, Any]] = {
    name: {'algorithm': algorithm} for name, algorithm in algorithms.items()
  }
  # One step per round of the other runs, on all examples of that round.
  variants['large_batch'] = {
    'algorithm': {**algorithms['allreduce'], 'learning_rate': decaying(0.3)},
    'steps': 960 // period,
    'batch_size': 64 * period,
    'log_every': 1,
    'eval_every': 4,
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['diloco'],
    **base.SMALL_TEXT,
    'steps': 24,
    'log_every': 12,
    'eval_every': 24,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs an average per step, then large batches, then the local methods."""
  add(variant='allreduce')
  add(variant='large_batch')
  add(variant='local_sgd')
  add(variant='slow_mo')
  add(variant='local_adamw')
  add(variant='diloco')
  add(variant='muloco')
  add(variant='distributed_sign_momentum')
