"""A transformer of a billion parameters, on four slices of a TPU pod.

Claim: DiLoCo between slices synchronizes once in 24 steps, and so sends 24 times
fewer bytes than an all-reduce in every step. With 8 bits per entry, its link
bytes halve again. The quantization does not change the loss; the rare
synchronization raises it a little.

Results: experiments/results/billion.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun billion`
writes the file.

The sweep trains small models on Shakespeare's 32 longest roles, with the same
program. The variants `pod` and `pod_compressed` have the full size: 20 layers of
width 2,048, sharded over the 16 chips of each slice. They are for AOT
compilation, which needs no TPU and a few CPU minutes:

  jax-dsgd aot --topology=v5e:4x4 --slices=4 --config=billion:pod

With these arguments, 8 of the 24 steps overlap with the synchronization:

  --config.whole_rounds=true --config.algorithm.delay=8 --config.log_every=24

For the memory with other compressors:

  python -m experiments.benchmarks.large_model

Time: a few CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=billion --workdir=runs/billion` with
`--seeds=5`, or one run: `jax-dsgd train --config=billion --workdir=runs/diloco`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'diloco') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    workers=4,
    steps=480,
    batch_size=32,
    log_every=24,
    eval_every=240,
    checkpoint_every=480,
  )
  config.dataset = {
    'name': 'shakespeare',
    'sequence_length': 32,
    'roles': 32,
    'test_fraction': 0.04,
  }
  config.model = {
    'name': 'large_transformer',
    'width': 32,
    'depth': 2,
    'heads': 2,
  }

  diloco = {
    'name': 'diloco',
    'inner': {
      'name': 'adamw',
      'learning_rate': base.decaying(config, 0.01),
      'b2': 0.95,
      'weight_decay': 0.01,
    },
    'period': 24,
    # An outer rate of 1 without momentum: workers continue from their mean.
    'outer_rate': 1.0,
    'outer_momentum': 0.0,
  }
  compressed = {
    **diloco,
    'mean': {
      'name': 'compressed_mean',
      'compressor': {'name': 'scaled_blocks', 'bits': 8},
      'memory': {'name': 'residual'},
    },
  }
  variants: dict[str, dict[str, Any]] = {
    'mean_every_step': {'algorithm': {**diloco, 'period': 1}},
    'diloco': {'algorithm': diloco},
    'compressed': {'algorithm': compressed},
  }
  pod = {
    'shards': 16,
    'runtime': 'mesh',
    'batch_size': 256,
    'log_every': 1,
    'dataset': {'name': 'shakespeare', 'sequence_length': 1024, 'roles': 4},
    'model': {
      'name': 'large_transformer',
      'width': 2048,
      'depth': 20,
      'heads': 16,
    },
  }
  variants['pod'] = {**variants['diloco'], **pod}
  variants['pod_compressed'] = {
    **variants['compressed'],
    **pod,
    'per_shard': True,
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['compressed'],
    'dataset': {'name': 'shakespeare', 'sequence_length': 16, 'roles': 8},
    'model': {
      'name': 'large_transformer',
      'width': 8,
      'depth': 2,
      'heads': 2,
    },
    'steps': 24,
    'log_every': 12,
    'eval_every': 24,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs a mean in every step, then DiLoCo without and with compression."""
  add(variant='mean_every_step')
  add(variant='diloco')
  add(variant='compressed')
