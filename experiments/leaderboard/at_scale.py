"""Compares two methods with dense Muon on a GPT-2 of 124 M parameters and eight accelerators.

  jax-dsgd sweep --config=experiments/leaderboard/at_scale.py --workdir=runs/at_scale

Pass a corpus with `--config.dataset.path`. Each of nine runs trains on 2.6 billion tokens: dense
Muon, `error_feedback` and `local_steps` at three learning rates. Compare the methods at the best
rate of the dense runs.
"""

from __future__ import annotations

from collections.abc import Callable

import ml_collections

from jax_dsgd.trainer.config import base, loading

VARIANTS = ('dense', 'error_feedback', 'local_steps')
LEARNING_RATES = (0.002, 0.004, 0.008)


def get_config(variant: str = 'dense') -> ml_collections.ConfigDict:
  """Returns the model and data of `pretrain:gpt2_124m`, with the leaderboard's schedule."""
  config = loading.read(loading.load('pretrain'), 'gpt2_124m')
  config.update(workers=8, shards=1, accumulation=4, steps=5000)
  steps = config.get_ref('steps')
  schedule = {
    'name': 'warmup_cosine_decay_schedule',
    'init_value': 0.0,
    'peak_value': LEARNING_RATES[1],
    'warmup_steps': steps // 5,
    'decay_steps': steps,
    'end_value': LEARNING_RATES[1] / 10,
  }
  muon = {'name': 'muon_adamw', 'learning_rate': schedule}
  variants = {
    'dense': {'algorithm': {'name': 'data_parallel', 'inner': muon}},
    **base.methods(muon),
  }
  variants = {name: variants[name] | {'no_decay': None} for name in VARIANTS}
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs each variant at each learning rate."""
  for rate in LEARNING_RATES:
    for variant in VARIANTS:
      optimizer = 'inner' if variant == 'dense' else 'optimizer'
      name = f'algorithm.{optimizer}.learning_rate'
      add(
        variant, **{f'{name}.peak_value': rate, f'{name}.end_value': rate / 10}
      )
