"""Eight workers with some of Shakespeare's 32 longest roles each average 40 times in 960 steps.

Claim: for equal bytes, every local method is far ahead of synchronous steps on
large batches, which see the same text. Those with SGD and AdamW are behind an
average in every step, which sends 24 times more bytes. With so few rounds,
momentum on the averages does not help them: SlowMo cannot be distinguished from
local SGD, nor DiLoCo and sign momentum from plain averages of AdamW. (Their
papers report gains in much longer runs.) MuLoCo, which is DiLoCo with Muon
inside, is far ahead of them, and even of the average of SGD in every step.

Expected: the test loss in nats per character (4.37 before training), mean ±
standard deviation of 5 seeds:

  run              test loss   MB on a link   fewer
  allreduce      2.07 ± 0.02        124.079   1.0 x
  large_batch    3.13 ± 0.09          5.170  24.0 x
  local_sgd      2.25 ± 0.02          5.170  24.0 x
  slow_mo        2.28 ± 0.04          5.170  24.0 x
  local_adamw    2.39 ± 0.07          5.170  24.0 x
  diloco         2.44 ± 0.05          5.170  24.0 x
  muloco         1.99 ± 0.04          5.170  24.0 x
  sign_momentum  2.47 ± 0.04          5.170  24.0 x

The rates were hardly tuned, and only with seed 0. With 0.3 instead of 0.1,
all-reduce ends at the same loss, local SGD at 2.250 and SlowMo at 2.296. DiLoCo
ends at 2.489 with 0.02 instead of 0.005, and sign momentum at 2.678 with 0.005
instead of 0.02, and at 3.273 with 0.002. MuLoCo ends at 2.055 with 0.005 instead
of 0.02, and DiLoCo at 2.403 with MuLoCo's outer rate and momentum. For large
batches and local AdamW only one rate was tried.

Time: 15 to 20 s per run on 2 cores.

Command: `jax-dsgd sweep --config=local_updates --workdir=runs/local`
with `--seeds=5`, or one run:
`jax-dsgd train --config=local_updates:diloco --workdir=runs/d`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'sign_momentum') -> ml_collections.ConfigDict:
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
    'sign_momentum': {
      'name': 'distributed_sign_momentum',
      'inner': adamw(0.02),
      'learning_rate': decaying(0.02),
      'period': period,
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
  add(variant='sign_momentum')
