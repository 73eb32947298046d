"""Eight workers with skewed labels learn Fashion-MNIST with a small convolutional network.

Claim: the methods that save bytes on small problems also save them here, with
Dirichlet(0.3) labels. But with 1 % of the entries, or one average in 8 steps,
this short run ends a few points of accuracy below synchronous SGD.

Results: experiments/results/fashion.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun fashion`
writes the file.

Data: the Debian package `dataset-fashion-mnist`, or the four files in
`config.dataset.directory`.

Time: about 9 CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=fashion --workdir=runs/fashion` with
`--seeds=5`, or one run:
`jax-dsgd train --config=fashion:topk --workdir=runs/topk`.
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
    steps=400,
    batch_size=256,
    log_every=16,
    eval_every=200,
    checkpoint_every=200,
  )
  config.dataset = {'name': 'fashion_mnist', 'directory': ''}
  config.split = {'name': 'dirichlet', 'alpha': 0.3, 'min_examples': 32}
  config.model = {'name': 'cnn', 'channels': (8, 16), 'hidden': 64}

  algorithms: dict[str, dict[str, Any]] = {
    'allreduce': {
      'name': 'allreduce_sgd',
      'learning_rate': decaying(0.05),
      'momentum': 0.9,
    },
    'topk': {
      'name': 'topk_sgd',
      'learning_rate': decaying(0.05),
      'momentum': 0.9,
      'fraction': 0.01,
    },
    'local_sgd': {
      'name': 'local_sgd',
      'learning_rate': decaying(0.05),
      'momentum': 0.9,
      'period': 8,
    },
  }
  variants: dict[str, dict[str, Any]] = {
    name: {'algorithm': algorithm} for name, algorithm in algorithms.items()
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['topk'],
    'batch_size': 32,
    'model': {'name': 'cnn', 'channels': (2, 4), 'hidden': 8},
    'steps': 4,
    'log_every': 2,
    'eval_every': 4,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs dense training, then the methods that send less."""
  add(variant='allreduce')
  add(variant='topk')
  add(variant='local_sgd')
