"""A transformer in three stages, which send each other activations of 2 bits per entry.

Claim: if stages send how each example's activations changed since its last visit
(AQ-SGD), 4 bits per entry reach the loss of uncompressed training, and 2 bits
come closer to it than if the activations themselves are quantized (`direct`).
With 4 bits, the test loss does not distinguish the two.

Results: experiments/results/pipeline.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun pipeline`
writes the file.

Each example is visited about 14 times. Gradients have 8 bits, which is most of
what is sent. In the first epoch of 29 steps, `changes` sends everything in full;
after that, as much as `direct`.

Time: a few CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=pipeline --workdir=runs/pipeline` with
`--seeds=5`, or one run:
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
