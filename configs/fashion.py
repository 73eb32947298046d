"""Eight workers with skewed labels learn Fashion-MNIST with a small convolutional network.

Claim: the methods that save bytes on small problems also save them here. With 1
% of the entries, or one average in 8 steps, a run of 400 steps loses two to
three points of accuracy compared with synchronous SGD. Links carry 17 and 8
times fewer bytes.

Expected after 400 steps with Dirichlet(0.3) labels: the test accuracy of the
averaged model, mean ± standard deviation of 5 seeds, each with its own split:

  run        test accuracy   MB on a link   fewer
  allreduce   86.9 ± 0.5 %        145.987   1.0 x
  topk        84.1 ± 0.3 %          8.820  16.6 x
  local_sgd   84.9 ± 0.6 %         18.249   8.0 x

Data: the Debian package `dataset-fashion-mnist`, or the four files in
`config.dataset.directory`.

Time: about 30 s per run on 2 cores, half of it for two evaluations of nine
models on 10,000 images.

Command: `jax-dsgd sweep --config=fashion --workdir=runs/fashion`
with `--seeds=5`, or one run:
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
