"""Four machines of very different speeds train a small transformer.

Claim: in DiLoCo, all machines wait for the slowest one. Asynchronous local SGD
with delayed Nesterov momentum reaches the final loss of DiLoCo sooner, with more
link bytes. Fewer local steps for slow machines (DyLU) let all finish within one
grace period, and reach it in a quarter to a third of the time. A Nesterov step at
every push (`naive`) diverges at the same outer learning rate of 0.7, and converges
at a tenth of it (`naive_slow`).

Results: experiments/results/async_local_sgd.json in the repository, shown on this
experiment's page in the documentation.
`python -m experiments.rerun async_local_sgd` writes the file.

Steps take 0.58, 0.75, 1.51 and 3.33 simulated seconds. Unlike in the paper, it does
no harm to pin the shards of the data to machines (`delayed_pinned`), perhaps
because all texts are by one author.

All asynchronous variants have the paper's grace period. With `--config.policy.grace=0.0`,
the server answers every push at once, and DyLU does not help.

Link bytes are those of one worker. The link of a parameter server carries those
of all four.

Tuning: hardly any, and only with seed 0.

Time: about a quarter of a CPU hour for the sweep.

Command: `jax-dsgd sweep --config=async_local_sgd --workdir=runs/async` with
`--seeds=5`, or one run:
`jax-dsgd train --config=async_local_sgd:delayed --workdir=runs/d`.

Reference: Liu et al., "Asynchronous Local-SGD Training for Language Modeling",
arXiv 2401.09135.
"""

from __future__ import annotations

import pathlib
from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'delayed') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    workers=4,
    batch_size=64,
    log_every=8,
    eval_every=8,
    checkpoint_every=2000,
    local_steps=20,
  )
  config.dataset = {
    'name': 'shakespeare',
    'sequence_length': 32,
    'roles': 32,
    'test_fraction': 0.04,
  }
  config.split = {'name': 'by_client'}
  config.model = {'name': 'transformer', 'width': 32, 'depth': 1, 'heads': 2}
  machines = pathlib.Path(__file__).with_suffix('.yaml')
  config.cluster = {'name': 'from_yaml', 'path': str(machines)}

  inner = {
    'name': 'adamw',
    'learning_rate': 0.002,
    'b2': 0.95,
    'weight_decay': 0.01,
  }
  delayed = {'name': 'async_local_sgd', 'inner': inner}
  naive = {
    'name': 'sgd',
    'learning_rate': 0.7,
    'momentum': 0.9,
    'nesterov': True,
  }
  # Twenty steps per push on every machine, or fewer on slower machines.
  policy = {'name': 'dynamic_local_updates', 'steps': 20, 'grace': 0.5}
  equal = {**policy, 'least': 20}
  # With DyLU, the grace period covers a step of the slowest machine.
  uneven = {**policy, 'least': 3, 'grace': 3.5}
  # `steps` are what fits into 800 simulated seconds: local steps of DiLoCo,
  # pushes of the others.
  variants: dict[str, dict[str, Any]] = {
    'diloco': {
      'algorithm': {'name': 'diloco', 'inner': inner, 'period': 20},
      'policy': {'name': 'bulk'},
      'steps': 240,
      'log_every': 20,
      'eval_every': 20,
    },
    'naive': {
      'algorithm': {
        'name': 'fed_buff',
        'inner': inner,
        'buffer': 1,
        'outer': naive,
      },
      'policy': equal,
      'steps': 160,
    },
    'naive_slow': {
      'algorithm': {
        'name': 'fed_buff',
        'inner': inner,
        'buffer': 1,
        'outer': {**naive, 'learning_rate': 0.07},
      },
      'policy': equal,
      'steps': 160,
    },
    'delayed': {'algorithm': delayed, 'policy': equal, 'steps': 160},
    'delayed_pinned': {
      'algorithm': delayed,
      'policy': {**equal, 'pinned': True},
      'steps': 160,
    },
    'delayed_dylu': {'algorithm': delayed, 'policy': uneven, 'steps': 276},
    # On average as many steps per push as if all machines take twenty.
    'delayed_dylu_40': {
      'algorithm': delayed,
      'policy': {**uneven, 'steps': 40},
      'steps': 140,
    },
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['delayed_dylu'],
    **base.SMALL_TEXT,
    'steps': 8,
    'log_every': 4,
    'eval_every': 4,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs DiLoCo, then naive and delayed momentum, then fewer steps on slower machines."""
  add(variant='diloco')
  add(variant='naive')
  add(variant='naive_slow')
  add(variant='delayed')
  add(variant='delayed_pinned')
  add(variant='delayed_dylu')
  add(variant='delayed_dylu_40')
