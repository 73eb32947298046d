"""A transformer in three stages, which send each other activations of 2 bits per entry.

Claim: if stages send how each example's activations changed since its last
visit (AQ-SGD), 4 bits per entry reach the loss of uncompressed training, and 2
bits come closer to it than if the activations themselves are rounded (`direct`).

Expected after 400 steps, in which each example is visited some 14 times: the loss
in nats per character, on the training set (mean of the last 50 steps) and on the
test set; mean ± standard deviation of 5 seeds. MB are those that the three stages
send together:

  run           training loss  test loss    MB sent  fewer
  uncompressed  2.350 ± 0.019  2.53 ± 0.02    157.3  1.0 x
  changes_2     2.433 ± 0.031  2.56 ± 0.03     34.8  4.5 x
  changes_4     2.356 ± 0.020  2.53 ± 0.02     39.3  4.0 x
  direct_2      2.513 ± 0.047  2.62 ± 0.04     25.2  6.2 x
  direct_4      2.378 ± 0.018  2.53 ± 0.02     30.1  5.2 x

Gradients have 8 bits, which is most of what is sent. In the first 29 steps, the
first epoch, `changes` sends everything in full; after that as much as `direct`.
With 4 bits, the test loss does not show a difference between the two.

Time: 10 s to 30 s per run on one core, mostly for compilation.

Command: `jax-dsgd sweep --config=pipeline --workdir=runs/pipeline`
with `--seeds=5`, or one run:
`jax-dsgd train --config=pipeline:changes_2 --workdir=runs/changes`.

Reference: Wang et al., "Fine-tuning Language Models over Slow Networks using
Activation Compression with Guarantees", arXiv 2206.01299.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'changes_2') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    workers=1,
    steps=400,
    batch_size=16,
    log_every=50,
    eval_every=200,
    checkpoint_every=400,
  )
  # A quarter of one long role, so that every example is visited often
  config.dataset = {
    'name': 'shakespeare',
    'sequence_length': 32,
    'roles': 1,
    'test_fraction': 0.75,
    'numbered': True,
  }
  config.algorithm = {
    'name': 'allreduce_sgd',
    'learning_rate': base.decaying(config, 0.1),
    'momentum': 0.9,
  }

  changes = {
    'name': 'pipelined_transformer',
    'width': 32,
    'heads': 2,
    'layers': (1, 1, 1),
    'micro_batches': 4,
    'bits': 2,
    'gradient_bits': 8,
    'memory': {'name': 'reference'},
  }
  direct = {**changes, 'memory': {'name': 'none'}}
  uncompressed = {**direct, 'bits': 32, 'gradient_bits': 32}
  variants: dict[str, dict[str, Any]] = {
    'uncompressed': {'model': uncompressed},
    'changes_2': {'model': changes},
    'changes_4': {'model': {**changes, 'bits': 4}},
    'direct_2': {'model': direct},
    'direct_4': {'model': {**direct, 'bits': 4}},
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    'model': {**changes, 'width': 8, 'layers': (1, 1)},
    'steps': 4,
    'log_every': 2,
    'eval_every': 4,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs without compression, then compresses changes, then activations."""
  add(variant='uncompressed')
  add(variant='changes_2')
  add(variant='changes_4')
  add(variant='direct_2')
  add(variant='direct_4')
