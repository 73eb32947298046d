"""Eight workers train a transformer, and may send a hundredth of the usual bytes.

Claim: the inner optimizer matters more than the compression. MuLoCo takes steps
of Muon, and sends 4 bits per entry. It ends at a lower loss than Adam with an
all-reduce in every step. But Muon too is better with an all-reduce in every step.
Methods with Adam lose most if they average rarely or send few entries, and least
if they send all entries with few bits.

Results: experiments/results/low_communication.json in the repository, shown on
this experiment's page in the documentation.
`python -m experiments.rerun low_communication` writes the file.

This says little about large models. Here DiLoCo applies its momentum only six
times, and DeMo sends 184 bytes per step and worker.

Tuning: for each method, four learning rates were tried with seed 0, each twice
the one before; six for `muon_every_step`, and three for `demo` and `sparse_loco`.
The periods and fractions follow from the bytes. Where bits and steps can be
traded, a few other periods were tried too.

Time: about half a CPU hour for the sweep.

Command: `jax-dsgd sweep --config=low_communication --workdir=runs/low` with
`--seeds=5`, or one run:
`jax-dsgd train --config=low_communication:muloco --workdir=runs/muloco`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'muloco') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    steps=600,
    batch_size=32,
    log_every=60,
    eval_every=300,
    checkpoint_every=600,
  )
  config.dataset = {
    'name': 'shakespeare',
    'sequence_length': 32,
    'roles': 32,
    'test_fraction': 0.03,
  }
  config.model = {'name': 'transformer', 'width': 32, 'depth': 1, 'heads': 2}

  def adam(rate: float) -> dict[str, Any]:
    return {'name': 'adam', 'learning_rate': base.decaying(config, rate)}

  def compressed(compressor: dict[str, Any]) -> dict[str, Any]:
    """Returns a mean in two phases, with a memory in each."""
    return {
      'name': 'compressed_mean',
      'compressor': compressor,
      'memory': {'name': 'residual'},
      'server': {'name': 'residual'},
    }

  # Without an outer momentum, workers continue from their mean.
  plain = {'name': 'diloco', 'outer_rate': 1.0, 'outer_momentum': 0.0}
  four_bits = compressed({'name': 'scaled_blocks', 'bits': 4})
  muloco = {
    'name': 'muloco',
    'learning_rate': base.decaying(config, 0.02),
    'hidden': '*block*',
  }
  algorithms: dict[str, dict[str, Any]] = {
    'mean_every_step': {**plain, 'inner': adam(0.01), 'period': 1},
    'local_adam': {**plain, 'inner': adam(0.0025), 'period': 100},
    'diloco': {'name': 'diloco', 'inner': adam(0.01), 'period': 100},
    'local_4_bits': {
      **plain,
      'inner': adam(0.005),
      'period': 12,
      'mean': four_bits,
    },
    'local_signs': {
      **plain,
      'inner': adam(0.005),
      'period': 4,
      'mean': compressed({'name': 'scaled_sign'}),
    },
    'muon_every_step': {
      **muloco,
      'learning_rate': base.decaying(config, 0.04),
      'period': 1,
      'outer_rate': 1.0,
      'outer_momentum': 0.0,
    },
    'muloco': {**muloco, 'period': 12, 'mean': four_bits},
    'sparse_loco': {
      'name': 'sparse_loco',
      'inner': adam(0.0025),
      'period': 4,
      'fraction': 1 / 256,
    },
    'no_loco': {
      'name': 'no_loco',
      'inner': adam(0.0025),
      'period': 60,
      'pairs': {'name': 'random_pairs', 'rounds': 64},
    },
    'demo': {
      'name': 'demo',
      'learning_rate': base.decaying(config, 0.004),
      'fraction': 1 / 2048,
    },
    'cocktail_sgd': {
      'name': 'cocktail_sgd',
      'inner': adam(0.01),
      'fraction': 0.05,
    },
  }
  variants: dict[str, dict[str, Any]] = {
    name: {'algorithm': algorithm} for name, algorithm in algorithms.items()
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['muloco'],
    **base.SMALL_TEXT,
    'steps': 24,
    'log_every': 12,
    'eval_every': 24,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs a mean in every step, then the methods that send a hundredth of it."""
  add(variant='mean_every_step')
  add(variant='muon_every_step')
  add(variant='muloco')
  add(variant='local_signs')
  add(variant='local_4_bits')
  add(variant='local_adam')
  add(variant='diloco')
  add(variant='no_loco')
  add(variant='cocktail_sgd')
  add(variant='sparse_loco')
  add(variant='demo')
