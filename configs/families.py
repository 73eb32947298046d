"""Four workers train a small transformer with Muon: dense, and with each of the four families.

Claim: with Muon on each worker and the exchange after it, a majority vote, signs
with error feedback and gossip end close to a dense all-reduce, with 20 to 30 times
fewer link bytes. The largest 1 % sends least, and ends highest in a run this short.

Results: experiments/results/families.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun families`
writes the file.

These recipes are chains from the catalog, each with its own learning rate. The config
`methods` runs the six methods with their defaults.

Tuning: with seed 0, each learning rate is better than half and than twice its value.

Time: under three minutes on two cores for one seed, half of it compilation.

Command: `jax-dsgd sweep --config=families --workdir=runs/families`, or one run:
`jax-dsgd train --config=families:vote --workdir=runs/vote`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base

_LEARNING_RATES = {
  'dense': 0.02,
  'vote': 0.005,
  'signs': 0.04,
  'gossip': 0.04,
  'top_k': 0.02,
}


def get_config(variant: str = 'vote') -> ml_collections.ConfigDict:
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
  variants: dict[str, dict[str, Any]] = {}
  for name, peak in _LEARNING_RATES.items():
    schedule = {
      'name': 'warmup_cosine_decay_schedule',
      'init_value': 0.0,
      'peak_value': peak,
      'warmup_steps': steps // 5,
      'decay_steps': steps,
    }
    muon = {'name': 'muon_adamw', 'learning_rate': schedule}
    dense = {'algorithm': {'name': 'data_parallel', 'inner': muon}}
    variants[name] = base.families(muon, vote_rate=schedule).get(name, dense)
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['vote'],
    **base.SMALL_TEXT,
    'steps': 5,
    'log_every': 5,
    'eval_every': 5,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs a dense all-reduce, then sign momentum, error feedback, gossip and compression."""
  for variant in _LEARNING_RATES:
    add(variant=variant)
