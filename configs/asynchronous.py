"""Four processes of different speeds learn handwritten digits through a parameter server.

Claim: no process waits for another. The recorded trace shows in real seconds
who pushed what and when, and its replay gives the same parameters bit for bit.

The workers are processes on Ray, and half of them are four times slower. Each
variant is a method:

* `async_sgd`
* `async_local_sgd`: slower workers do fewer local steps.
* `decoupled_diloco`: so they do here. One fragment of the model at a time is sent
  and merged, while all train on. On busy cores, some workers miss a merge.
* `dap_sgd`: with an l1 term.
* `dgs`: 2 % of the entries in both directions.

Command:
`jax-dsgd serve --config=asynchronous:dgs --workdir=runs/dgs`,
then the same with `--replay`. It needs `pip install '.[experiments,async]'`;
on an accelerator, add `cuda` or `tpu`.
"""

from __future__ import annotations

from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'async_local_sgd') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(runtime='ray', workers=4, steps=400, batch_size=128)
  config.update(log_every=100, eval_every=100)
  config.model = {'name': 'mlp', 'hidden': (64,)}
  config.cluster = {
    'name': 'with_stragglers',
    'fraction': 0.5,
    'factor': 4.0,
    'law': {'name': 'constant', 'seconds': 0.005},
  }
  config.policy = {'name': 'asp'}

  inner = {'name': 'sgd', 'learning_rate': 0.1}
  prox = {'name': 'soft_threshold', 'strength': 1e-4}
  by_speed = {
    'name': 'dynamic_local_updates',
    'steps': 8,
    'least': 1,
    'pinned': True,
  }
  variants: dict[str, dict[str, Any]] = {
    'async_sgd': {'algorithm': {'name': 'async_sgd', 'learning_rate': 0.1}},
    'async_local_sgd': {
      'algorithm': {'name': 'async_local_sgd', 'inner': inner},
      'policy': by_speed,
    },
    'decoupled_diloco': {
      'algorithm': {
        'name': 'async_decoupled_diloco',
        'inner': inner,
        'fragments': 4,
      },
      'model': {'name': 'mlp', 'hidden': (64, 64, 64)},
      'policy': by_speed,
    },
    'dap_sgd': {
      'algorithm': {'name': 'dap_sgd', 'learning_rate': 0.1, 'prox': prox}
    },
    'dgs': {
      'algorithm': {'name': 'dgs', 'learning_rate': 0.1, 'fraction': 0.02}
    },
  }

  # Each method has a short variant with three workers.
  for name, fields in list(variants.items()):
    variants[f'{name}_smoke'] = {
      **fields,
      'workers': 3,
      'batch_size': 96,
      'steps': 12,
      'log_every': 4,
      'eval_every': 4,
      'checkpoint_every': 4,
    }
  variants['smoke'] = variants['dgs_smoke']
  return base.select(config, variants, variant)
