"""Eight workers with different optima, no noise and a constant rate: where does each method stop?

Claim: with full batches and a constant rate, only synchronous SGD reaches the
least mean loss. Top-k with a residual fluctuates around it, because what is not
sent at once is applied late. Local SGD stops where local steps have pulled it.
In gossip each worker keeps its own model. These models are further apart the
weaker the mixing is (most for compressed gossip), and so their mean is wrong
too.

Expected after 2000 steps: the loss above the least one, mean ± standard
deviation of 5 seeds, each with other quadratics. Zero is 3e-7 in float32:

  run        averaged model  worst local model   MB on a link  fewer
  allreduce               0                  0          0.448  1.0 x
  topk        0.009 ± 0.001      0.009 ± 0.001          0.252  1.8 x
  choco         0.08 ± 0.03          2.0 ± 0.3          0.072  6.2 x
  dsgd        0.005 ± 0.001        0.11 ± 0.04          0.512  0.9 x
  local_sgd   0.018 ± 0.008      0.018 ± 0.008          0.056  8.0 x

The learning rate is the reason: with `--config.algorithm.learning_rate=0.01
--config.steps=20000` the averaged models of the last four runs reach 1e-4,
0.0095, 8e-5 and 4e-4 (seed 0).

Time: 1 s per run on 2 cores, and 3 s per method for compilation.

Command: `jax-dsgd sweep --config=quadratics --workdir=runs/quadratics`
with `--seeds=5`, or one run:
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
