"""Four processes of different speeds learn handwritten digits through a parameter server.

Claim: no process waits for another. The recorded trace shows in real seconds
who pushed what and when, and its replay gives the same parameters bit for bit.

This config has fields of its own, such as `method` and `delays`. Others run on
Ray with `--config.runtime=ray`. Each variant is a method:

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
  config = base.get_ray_base()
  inner = {'name': 'sgd', 'learning_rate': 0.1}
  prox = {'name': 'soft_threshold', 'strength': 1e-4}
  variants: dict[str, dict[str, Any]] = {
    'async_sgd': {},
    'async_local_sgd': {
      'method': {'name': 'async_local_sgd', 'inner': inner},
      'local_steps': (8, 4, 2, 1),
    },
    'decoupled_diloco': {
      'method': {
        'name': 'async_decoupled_diloco',
        'inner': inner,
        'fragments': 4,
      },
      'model': {'name': 'mlp', 'hidden': (64, 64, 64)},
      'local_steps': (8, 4, 2, 1),
    },
    'dap_sgd': {
      'method': {'name': 'dap_sgd', 'learning_rate': 0.1, 'prox': prox}
    },
    'dgs': {'method': {'name': 'dgs', 'learning_rate': 0.1, 'fraction': 0.02}},
  }

  # Each method has a short variant with three workers.
  for name, fields in list(variants.items()):
    variants[f'{name}_smoke'] = {
      **fields,
      'workers': 3,
      'steps': 12,
      'delays': (0.0, 0.02, 0.05),
      'local_steps': (4, 2, 1) if 'local_steps' in fields else (1, 1, 1),
      'checkpoint_every': 4,
    }
  variants['smoke'] = variants['dgs_smoke']
  return base.select(config, variants, variant)
