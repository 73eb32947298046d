"""Four workers train a small transformer with Muon: dense, and with each of the six methods.

Claim: with the learning rate of dense training, `quantized_all_reduce` matches a dense all-reduce.
Error feedback, compression, sign momentum and gossip end close to dense training, with 20 to 35
times fewer link bytes. Local steps send far less, but end at a higher loss in a run this short.

Results: experiments/results/methods.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun methods`
writes the file.

This is what `make train` runs. The leaderboard has longer runs of the same methods.

Tuning: only the dense run. With seed 0, its learning rate is better than half and than
twice its value.

Time: about three minutes on two cores for one seed, half of it compilation.

Command: `jax-dsgd sweep --config=methods --workdir=runs/methods`, or one run:
`jax-dsgd train --config=methods:error_feedback --workdir=runs/error_feedback`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'error_feedback') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    workers=4,
    steps=400,
    batch_size=32,
    log_every=40,
    eval_every=40,
    checkpoint_every=400,
    clip_norm=1.0,
  )
  config.dataset = {
    'name': 'shakespeare',
    'sequence_length': 32,
    'roles': 32,
    'test_fraction': 0.01,
  }
  config.model = {'name': 'transformer', 'width': 48, 'depth': 1, 'heads': 2}

  steps = config.get_ref('steps')
  schedule = {
    'name': 'warmup_cosine_decay_schedule',
    'init_value': 0.0,
    'peak_value': 0.02,
    'warmup_steps': steps // 5,
    'decay_steps': steps,
  }
  # Queries, keys and values as matrices of their own. With another model, set it to None.
  hidden = (('*/query_key_value/kernel', (-2, -1), 3), 'block*')
  muon = {'name': 'muon_adamw', 'learning_rate': schedule, 'hidden': hidden}
  variants: dict[str, dict[str, Any]] = {
    'dense': {'algorithm': {'name': 'data_parallel', 'inner': muon}},
    **base.methods(muon),
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['error_feedback'],
    **base.SMALL_TEXT,
    'steps': 5,
    'log_every': 5,
    'eval_every': 5,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs a dense all-reduce, the three main methods, and those for special cases."""
  main = 'quantized_all_reduce', 'error_feedback', 'local_steps'
  for variant in ('dense', *main, 'compression', 'sign_momentum', 'gossip'):
    add(variant=variant)
