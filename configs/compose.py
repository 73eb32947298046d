"""Eight devices train an MLP on digits: dense, and with four compositions of methods.

Claim: all four end near the accuracy of dense training. Gossip and the vote once per round send
far fewer bytes than the two that exchange in every step, but end at a higher loss.

Results: experiments/results/compose.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun compose`
writes the file.

In `two_levels_on_mesh`, a worker is a node of two devices, which average their gradients densely.
The sweep has `two_levels`, which emulates these four nodes. No learning rate is tuned.

Time: about two CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=compose --workdir=runs/compose`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'gossip_in_rounds') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(steps=320, log_every=40, eval_every=40, checkpoint_every=320)
  config.model = {'name': 'mlp', 'hidden': (64,)}
  adamw = {'name': 'adamw', 'learning_rate': base.decaying(config, 0.01)}
  dense = {'name': 'data_parallel', 'inner': adamw}
  signs = {'name': 'error_feedback', 'optimizer': adamw}

  def rounds(method, **sgd):
    outer = {'name': method, 'optimizer': {'name': 'sgd', **sgd}}
    return {'name': 'local_steps', 'inner': adamw, 'outer': outer, 'period': 8}

  groups = {
    'name': 'partition',
    'leaves': '*bias',
    'method': dense,
    'others': signs,
  }
  variants: dict[str, dict[str, Any]] = {
    'dense': {'algorithm': dense},
    'gossip_in_rounds': {'algorithm': rounds('gossip', learning_rate=1.0)},
    'vote_in_rounds': {
      'algorithm': rounds('sign_momentum', learning_rate=0.7, momentum=0.5)
    },
    'two_levels': {'algorithm': signs, 'workers': 4},
    'two_levels_on_mesh': {
      'algorithm': signs,
      'workers': 4,
      'runtime': 'mesh',
      'shards': 2,
    },
    'by_group': {'algorithm': groups},
    # A few steps, for the tests.
    'smoke': {'algorithm': groups, 'steps': 8},
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs a dense all-reduce, and then the four recipes."""
  for x in (
    'dense',
    'gossip_in_rounds',
    'vote_in_rounds',
    'two_levels',
    'by_group',
  ):
    add(variant=x)
