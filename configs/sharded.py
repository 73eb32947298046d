"""Two workers of four devices each train a transformer that no single device holds.

Claim: 40 averages of the models end at the loss of an all-reduce in every step,
and send 24 times fewer bytes between the workers. With so few rounds, DiLoCo's
outer momentum gives a higher loss. (With eight workers it does not help either,
see `configs/local_updates.py`.) Inside a worker, XLA moves what its sharded model
needs.

Results: experiments/results/sharded.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun sharded`
writes the file.

The text is Shakespeare's 32 longest roles. The mesh needs 8 devices; on CPU,
`JAX_NUM_CPU_DEVICES=8` makes them. `--config.runtime=emulate --config.shards=1`
gives the same numbers on one device.

Time: about 4 CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=sharded --workdir=runs/sharded` with
`--seeds=5`, or one run: `jax-dsgd train --config=sharded --workdir=runs/diloco`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'diloco') -> ml_collections.ConfigDict:
  config = base.get_base()
  decaying = functools.partial(base.decaying, config)
  config.update(
    workers=2,
    shards=4,
    runtime='mesh',
    steps=960,
    batch_size=64,
    log_every=24,
    eval_every=480,
    checkpoint_every=960,
  )
  config.dataset = {
    'name': 'shakespeare',
    'sequence_length': 32,
    'roles': 32,
    'test_fraction': 0.04,
  }
  config.split = {'name': 'by_client'}
  config.model = {'name': 'transformer', 'width': 32, 'depth': 1, 'heads': 2}

  adamw = {
    'name': 'adamw',
    'learning_rate': decaying(0.01),
    'b2': 0.95,
    'weight_decay': 0.01,
  }
  # An outer rate of 1 without momentum: the workers continue from their mean.
  local_adamw = {
    'name': 'diloco',
    'inner': adamw,
    'outer_rate': 1.0,
    'outer_momentum': 0.0,
  }
  variants: dict[str, dict[str, Any]] = {
    'mean_every_step': {'algorithm': {**local_adamw, 'period': 1}},
    'local_adamw': {'algorithm': {**local_adamw, 'period': 24}},
    'diloco': {'algorithm': {'name': 'diloco', 'inner': adamw, 'period': 24}},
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
  """Runs an average in every step, then those of 40 rounds."""
  add(variant='mean_every_step')
  add(variant='local_adamw')
  add(variant='diloco')
