"""Four groups of workers keep copies of embedding tables, and average them.

Claim: four groups learn to predict clicks as well as one, at the same learning
rate, if the second moments of the tables are scaled by their number. Otherwise
the steps are half as long, and the loss is higher. Averaging every 8 steps is
enough.

Results: experiments/results/dlrm.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun dlrm` writes
the file.

The normalized entropy is the test loss divided by that of a constant prediction.
At twice the learning rate of 0.1, the scale makes no difference: it saves the
search for another learning rate, but does not make the model better. For one
group, 0.4 is worse.

In all runs, a group is one emulated worker. Several workers that share its tables
(`parallel.look_up`) would compute the same gradients. The variant `sparse` is
`every_8_steps` with sparse gradients: a step updates only the rows that it looked
up. The recurrence is the same, and only rounding errors differ.

Time: a few CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=dlrm --workdir=runs/dlrm` with `--seeds=5`, or
one run: `jax-dsgd train --config=dlrm:four_groups --workdir=runs/four`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'four_groups') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    steps=390,
    batch_size=256,
    log_every=39,
    eval_every=390,
    checkpoint_every=390,
  )
  config.dataset = {'name': 'clicks', 'seed': 0}
  config.model = {'name': 'dlrm'}

  def groups(count: int, scale: float, period: int = 1) -> dict[str, Any]:
    """Returns the fields of a run in which every worker stands for a group."""
    algorithm = {
      'name': 'sparse_2d',
      'learning_rate': 0.1,
      'period': period,
      'moment_scale': scale,
    }
    return {'workers': count, 'algorithm': algorithm}

  variants: dict[str, dict[str, Any]] = {
    'one_group': groups(1, 1.0),
    'four_groups': groups(4, 4.0),
    'not_scaled': groups(4, 1.0),
    'every_8_steps': groups(4, 4.0, period=8),
  }
  variants['sparse'] = {
    **variants['every_8_steps'],
    'model': {'name': 'dlrm', 'sparse': True},
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['four_groups'],
    'dataset': {
      'name': 'clicks',
      'features': 2,
      'rows': 20,
      'examples': 400,
      'test_examples': 200,
    },
    'model': {'name': 'dlrm', 'width': 4, 'hidden': (8,)},
    'workers': 2,
    'steps': 8,
    'log_every': 4,
    'eval_every': 8,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs four groups, then one; then all again at twice the learning rate."""
  variants = ('four_groups', 'not_scaled', 'every_8_steps', 'one_group')
  for variant in variants:
    add(variant=variant)
  for variant in variants:
    add(variant=variant, **{'algorithm.learning_rate': 0.2})
