"""A transformer of a billion parameters, on four slices of a TPU pod.

Claim: DiLoCo between slices sends 24 times fewer bytes than a mean in every
step, and with 8 bits per entry 47 times fewer. Rounding costs nothing; so few
synchronizations cost a little.

The small models, which train anywhere, are the same program with other sizes.
Expected after 480 steps on Shakespeare's 32 longest roles, mean ± standard
deviation of 5 seeds:

  run                test loss   MB on a link   fewer
  mean_every_step  2.34 ± 0.03         88.750   1.0 x
  diloco           2.44 ± 0.03          3.698  24.0 x
  compressed       2.43 ± 0.03          1.880  47.2 x

The variants `pod` and `pod_compressed` have the full size: 20 layers of width
2,048, sharded over the 16 chips of each slice. They are there to be compiled for
TPUs that you do not have:

  jax-dsgd aot --topology=v5e:4x4 --slices=4 --config=billion:pod

This takes less than two minutes of one core. Each of the 64 chips holds 1.3 GB of
its 16, needs 2.3 GB more for a step, and sends 252 MB to the other slices, once
in 24 steps. With these arguments, 8 of the 24 steps run while it is sent:

  --config.whole_rounds=true --config.algorithm.delay=8 --config.log_every=24

For the memory with other compressors:

  python -m experiments.benchmarks.large_model

Time: about 10 s per run on two busy cores, and 20 s for compilation.

Command: `jax-dsgd sweep --config=billion --workdir=runs/billion`
with `--seeds=5`, or one run:
`jax-dsgd train --config=billion --workdir=runs/diloco`.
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
