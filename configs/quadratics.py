"""Eight workers with different optima and no noise: where does each method stop?

Claim: with full batches and a constant learning rate, only synchronous SGD
reaches the minimum of the mean loss. Top-k with error feedback fluctuates around
it, because what is not sent at once is applied late. Local SGD stops where client
drift has pulled it. In gossip, each worker keeps its own model. These models are
further apart the weaker the mixing is (most for compressed gossip), and so their
mean is wrong too.

Results: experiments/results/quadratics.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun quadratics`
writes the file.

The learning rate is the reason: with
`--config.algorithm.learning_rate=0.01 --config.steps=20000`, the averaged models
of the last four runs come much closer to the minimum.

Time: about a CPU minute for the sweep.

Command: `jax-dsgd sweep --config=quadratics --workdir=runs/quadratics` with
`--seeds=5`, or one run:
`jax-dsgd train --config=quadratics:topk --workdir=runs/topk`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'topk') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    steps=2000,
    batch_size=512,
    log_every=40,
    eval_every=40,
    checkpoint_every=1000,
  )
  config.dataset = {
    'name': 'quadratics',
    'clients': config.get_ref('workers'),
    'dimension': 32,
    'examples': 64,
    'heterogeneity': 1.0,
  }
  config.split = {'name': 'by_client'}
  config.model = {'name': 'linear'}

  algorithms: dict[str, dict[str, Any]] = {
    'allreduce': {'name': 'allreduce_sgd', 'learning_rate': 0.1},
    'topk': {'name': 'topk_sgd', 'learning_rate': 0.1, 'fraction': 0.1},
    'choco': {
      'name': 'choco_sgd',
      'learning_rate': 0.1,
      'topology': {'name': 'ring'},
      'compressor': {'name': 'top_k', 'fraction': 0.1},
      'consensus_rate': 0.1,
    },
    'dsgd': {
      'name': 'dsgd',
      'learning_rate': 0.1,
      'topology': {'name': 'ring'},
    },
    'local_sgd': {'name': 'local_sgd', 'learning_rate': 0.1, 'period': 8},
  }
  variants: dict[str, dict[str, Any]] = {
    name: {'algorithm': algorithm} for name, algorithm in algorithms.items()
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {**variants['topk'], 'steps': 40, 'log_every': 20}
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs dense training, then every other method."""
  add(variant='allreduce')
  add(variant='topk')
  add(variant='choco')
  add(variant='dsgd')
  add(variant='local_sgd')
