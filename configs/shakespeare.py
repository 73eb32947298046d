"""Eight workers with some of Shakespeare's 32 longest roles each predict the next character.

Claim: after the same number of steps, error feedback with the largest 3 % of the
entries, or with one bit per entry, ends close to the loss of dense training, with
several times fewer link bytes. PowerSGD of rank 2 sends the fewest bytes, and
ends at a slightly higher loss.

Results: experiments/results/shakespeare.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun shakespeare`
writes the file.

`topk` and signs save fewer link bytes than their payloads suggest, since every
link of an all-gather also carries the payloads of others. `one_peer` is gossip on
a one-peer exponential graph, which needs no server; its worst local model is as
good as the averaged one.

Tuning: the learning rates of `allreduce` and `powersgd` are tuned. For the others
one or two were tried, and for `cd_adam` certainly not the best. Small batches and
many steps matter, probably because noise then limits the learning rate, and error
feedback, which applies updates late, tolerates less curvature. With 64 lines of
64 characters per step and 600 steps, `topk` and `powersgd` ended clearly above
`allreduce`.

Time: about a quarter of a CPU hour for the sweep.

Command: `jax-dsgd sweep --config=shakespeare --workdir=runs/shakespeare` with
`--seeds=5`, or one run:
`jax-dsgd train --config=shakespeare:topk --workdir=runs/topk`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'topk') -> ml_collections.ConfigDict:
  config = base.get_base()
  decaying = functools.partial(base.decaying, config)
  config.update(
    steps=1500,
    batch_size=16,
    log_every=50,
    eval_every=500,
    checkpoint_every=500,
  )
  config.dataset = {
    'name': 'shakespeare',
    'sequence_length': 32,
    'roles': 32,
    'test_fraction': 0.03,
  }
  config.split = {'name': 'by_client'}
  config.model = {'name': 'transformer', 'width': 64, 'depth': 1, 'heads': 4}

  def warmup(rate: float) -> dict[str, Any]:
    steps = config.get_ref('steps')
    return {
      'name': 'warmup_cosine_decay_schedule',
      'init_value': 0.0,
      'peak_value': rate,
      'warmup_steps': steps // 6,
      'decay_steps': steps,
    }

  momentum_sgd = {'learning_rate': warmup(0.2), 'momentum': 0.9}
  algorithms: dict[str, dict[str, Any]] = {
    'allreduce': {'name': 'allreduce_sgd', **momentum_sgd},
    # A residual delays updates, as momentum does. So there is no momentum, and
    # a higher rate.
    'topk': {
      'name': 'topk_sgd',
      'learning_rate': warmup(1.0),
      'fraction': 0.03,
    },
    'powersgd': {
      'name': 'power_sgd',
      'learning_rate': warmup(2.5),
      'momentum': 0.0,
      'rank': 2,
    },
    'ef_sign': {'name': 'ef_sign_sgd', 'learning_rate': warmup(1.0)},
    'signum': {
      'name': 'signum',
      'learning_rate': decaying(0.001),
      'momentum': 0.9,
    },
    'cd_adam': {'name': 'cd_adam', 'learning_rate': decaying(0.002)},
    'local_sgd': {'name': 'local_sgd', **momentum_sgd, 'period': 10},
    'one_peer': {
      'name': 'dsgd',
      **momentum_sgd,
      'topology': {'name': 'one_peer_exponential'},
    },
  }
  variants: dict[str, dict[str, Any]] = {
    name: {'algorithm': algorithm} for name, algorithm in algorithms.items()
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['powersgd'],
    **base.SMALL_TEXT,
    'steps': 4,
    'log_every': 2,
    'eval_every': 4,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs dense training, then every other method."""
  add(variant='allreduce')
  add(variant='topk')
  add(variant='powersgd')
  add(variant='ef_sign')
  add(variant='signum')
  add(variant='cd_adam')
  add(variant='local_sgd')
  add(variant='one_peer')
