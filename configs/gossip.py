"""Sixteen workers on a ring, each with two of the ten digits, learn all ten without a server.

Claim: with two classes per worker and a constant learning rate, Momentum Tracking
is as accurate as synchronous SGD with momentum, for the averaged model and for
the worst local model. DSGD with the same momentum, learning rate and steps
(`dsgdm`) is not: its worst local model is less accurate. Exact diffusion and
gradient tracking, without momentum and with their own learning rates, cannot be
distinguished from Momentum Tracking.

Results: experiments/results/gossip.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun gossip`
writes the file.

Averaged models differ little; the worst local model distinguishes the methods.
`wagma` is evaluated right after it has averaged all workers, and `d_psgd` right
after a local step, before neighbors correct it.

Tuning: hardly any. In 600 steps, gradient tracking collapses with a learning rate
of 0.5. The worst model of `squarm` is far less accurate with five local steps and
a tenth of the entries; if also the learning rate is 0.1 and the consensus rate
0.8, the models diverge.

Time: a few CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=gossip --workdir=runs/gossip` with `--seeds=5`,
or one run: `jax-dsgd train --config=gossip:dsgdm --workdir=runs/dsgdm`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'momentum_tracking') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    workers=16, steps=1000, log_every=40, eval_every=80, checkpoint_every=500
  )
  config.split = {'name': 'classes_per_worker', 'classes': 2}
  config.model = {'name': 'mlp', 'hidden': (64,)}

  ring = {'name': 'ring'}
  # Constant rates: the error due to heterogeneous data is proportional to the
  # rate.
  plain = {'learning_rate': 0.5, 'topology': ring}
  heavy = {'learning_rate': 0.1, 'topology': ring, 'momentum': 0.9}
  algorithms: dict[str, dict[str, Any]] = {
    'allreduce': {
      'name': 'allreduce_sgd',
      'learning_rate': 0.1,
      'momentum': 0.9,
    },
    'dsgd': {'name': 'dsgd', **plain},
    'exact_diffusion': {'name': 'exact_diffusion', **plain},
    'gradient_tracking': {
      'name': 'gradient_tracking',
      **plain,
      'learning_rate': 0.2,
    },
    'dsgdm': {'name': 'dsgd', **heavy},
    'd_psgd': {'name': 'd_psgd', **heavy},
    'qg_dsgdm': {'name': 'qg_dsgdm', **heavy},
    'momentum_tracking': {'name': 'momentum_tracking', **heavy},
    'sgp': {
      'name': 'stochastic_gradient_push',
      **heavy,
      'topology': {'name': 'directed_ring'},
    },
    'choco': {
      'name': 'choco_sgd',
      **plain,
      'compressor': {'name': 'scaled_sign'},
      'consensus_rate': 0.6,
    },
    # Local steps move each worker toward its own two digits, so they are few
    # and small.
    'squarm': {
      'name': 'squarm_sgd',
      **heavy,
      'learning_rate': 0.02,
      'compressor': {'name': 'sign_top_k', 'fraction': 0.3},
      'period': 2,
      'consensus_rate': 0.5,
      'threshold': 1000.0,
    },
    'wagma': {
      'name': 'wagma_sgd',
      **heavy,
      'topology': {'name': 'one_peer_hypercube'},
      'group_size': 4,
      'period': 10,
    },
  }
  variants: dict[str, dict[str, Any]] = {
    name: {'algorithm': algorithm} for name, algorithm in algorithms.items()
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['momentum_tracking'],
    'model': {'name': 'mlp', 'hidden': (16,)},
    'steps': 8,
    'log_every': 4,
    'eval_every': 8,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs all-reduce, plain gossip, gossip with momentum, and gossip that sends less."""
  add(variant='allreduce')
  add(variant='dsgd')
  add(variant='exact_diffusion')
  add(variant='gradient_tracking')
  add(variant='dsgdm')
  add(variant='d_psgd')
  add(variant='qg_dsgdm')
  add(variant='momentum_tracking')
  add(variant='sgp')
  add(variant='choco')
  add(variant='squarm')
  add(variant='wagma')
