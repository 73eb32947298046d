"""Batches that grow save most messages of small ones, and lose little accuracy.

Claim: with LARS, a warm-up and label smoothing, a batch that grows from 1,024 to
4,096 examples sends 8 times fewer bytes than one of 256, and loses a little
accuracy on Fashion-MNIST. A batch of 4,096 from the start sends 16 times fewer,
and loses more.

Results: experiments/results/large_batch.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun large_batch`
writes the file.

Tuning: with one seed and half as many epochs, learning rates of 0.7, 1.5, 5 and
10 were tried for the growing batch, and 1, 2, 5 and 10 for the large one. That of
the small batch was not tuned.

Data: the Debian package `dataset-fashion-mnist`, or the four files in
`config.dataset.directory`.

Time: about 3 CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=large_batch --workdir=runs/large_batch` with
`--seeds=5`, or one run:
`jax-dsgd train --config=large_batch:growing --workdir=runs/growing`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base

_EPOCH = 234  # steps in which 256 examples each make 60,000


def get_config(variant: str = 'growing') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    steps=8 * _EPOCH,
    batch_size=256,
    label_smoothing=0.1,
    log_every=_EPOCH,
    eval_every=8 * _EPOCH,
    checkpoint_every=8 * _EPOCH,
  )
  config.dataset = {'name': 'fashion_mnist', 'directory': ''}
  config.model = {'name': 'mlp', 'hidden': (32,)}

  steps = config.get_ref('steps')

  def warmed_up(rate):
    """A rate that rises during the first epoch, and then decays to 0."""
    return {
      'name': 'warmup_cosine_decay_schedule',
      'init_value': 0.0,
      'peak_value': rate,
      'warmup_steps': steps // 8,
      'decay_steps': steps,
    }

  def lars(rate, *batches):
    return {
      'name': 'large_batch_sgd',
      'learning_rate': warmed_up(rate),
      'batches': batches,
    }

  algorithms: dict[str, dict[str, Any]] = {
    'small': {
      'name': 'allreduce_sgd',
      'learning_rate': warmed_up(0.1),
      'momentum': 0.9,
    },
    'large': lars(2.0, (0, 16)),
    'growing': lars(1.5, (0, 4), (2 * _EPOCH, 8), (4 * _EPOCH, 16)),
  }
  variants: dict[str, dict[str, Any]] = {
    name: {'algorithm': algorithm} for name, algorithm in algorithms.items()
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['growing'],
    'batch_size': 32,
    'steps': 8,
    'log_every': 4,
    'eval_every': 8,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs small batches, large ones, and batches that grow."""
  add(variant='small')
  add(variant='large')
  add(variant='growing')
