"""Eight workers with skewed labels learn handwritten digits; most methods send little.

Claim: on the 8 x 8 digits with Dirichlet(0.3) labels, no method here differs in
accuracy from synchronous SGD after the same number of steps, and their links
carry several times fewer bytes. The exception is gossip of whole models (`dsgd`),
which needs no server, but saves no bytes. Majority vote (`signum`) tolerates this
skew, though its test loss rises late in the run.

Results: experiments/results/digits.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun digits`
writes the file.

Two variants are not in the sweep: `signum_iid` has no skew, and in `fed_avg` half
of the workers take part in each round.

Time: a few CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=digits --workdir=runs/digits` with `--seeds=5`,
or one run: `jax-dsgd train --config=digits:topk --workdir=runs/topk`.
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
    steps=1000,
    batch_size=256,
    log_every=40,
    eval_every=80,
    checkpoint_every=500,
  )
  config.split = {'name': 'dirichlet', 'alpha': 0.3, 'min_examples': 16}
  config.model = {'name': 'mlp', 'hidden': (256,)}

  ring = {'name': 'ring'}
  sign = {'name': 'scaled_sign'}
  algorithms: dict[str, dict[str, Any]] = {
    'allreduce': {'name': 'allreduce_sgd', 'learning_rate': decaying(0.5)},
    'topk': {
      'name': 'topk_sgd',
      'learning_rate': decaying(0.5),
      'fraction': 0.01,
    },
    'ef_sign': {'name': 'ef_sign_sgd', 'learning_rate': decaying(0.5)},
    'signum': {
      'name': 'signum',
      'learning_rate': decaying(0.002),
      'momentum': 0.9,
    },
    'choco': {
      'name': 'choco_sgd',
      'learning_rate': decaying(0.5),
      'topology': ring,
      'compressor': sign,
      'consensus_rate': 0.3,
    },
    'dsgd': {'name': 'dsgd', 'learning_rate': decaying(0.5), 'topology': ring},
    'local_sgd': {
      'name': 'local_sgd',
      'learning_rate': decaying(0.5),
      'period': 8,
    },
    'fed_avg': {
      'name': 'fed_avg',
      'learning_rate': decaying(0.5),
      'period': 8,
      'client_fraction': 0.5,
    },
  }
  variants: dict[str, dict[str, Any]] = {
    name: {'algorithm': algorithm} for name, algorithm in algorithms.items()
  }
  variants['signum_iid'] = {**variants['signum'], 'split': {'name': 'iid'}}
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['topk'],
    'model': {'name': 'mlp', 'hidden': (16,)},
    'steps': 8,
    'log_every': 4,
    'eval_every': 8,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs dense training, then every other method."""
  add(variant='allreduce')
  add(variant='topk')
  add(variant='ef_sign')
  add(variant='signum')
  add(variant='choco')
  add(variant='dsgd')
  add(variant='local_sgd')
