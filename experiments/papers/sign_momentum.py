"""Distributed sign momentum against SlowMo, both around AdamW, on a small transformer.

As in github.com/shuhuayu/dist-sign-momentum, the code of arXiv 2411.17866, eight
workers have IID text, the period is 12, and SlowMo has AdamW inside. The paper
trains GPT-2.
"""

from __future__ import annotations

import functools
from typing import Any

import optax

from experiments.papers import emulation, study, tasks
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import algorithms, transforms
from jax_dsgd.trainer.data import splits

SEEDS = (0, 1, 2)
WORKERS = 8
PERIOD = 12
STEPS = 300 * PERIOD


def _schedule(learning_rate: Any) -> optax.Schedule:
  return emulation.cosine(learning_rate, STEPS, end=0.1)


def _adamw(learning_rate: Any) -> optax.GradientTransformation:
  adamw = optax.adamw(_schedule(learning_rate), b2=0.95, weight_decay=0.1)
  return optax.chain(optax.clip_by_global_norm(1.0), adamw)


def _dense(learning_rate: Any) -> Any:
  return optax.chain(transforms.mean_over(**AXIS), _adamw(learning_rate))


def _slow_mo(learning_rate: Any, odds: Any = 0.0) -> Any:
  """SlowMo with the momentum odds / (1 + odds); without it, local AdamW."""
  slow = optax.chain(optax.trace(odds / (1 + odds)), optax.scale(-1.0))
  outer = optax.chain(
    transforms.mean_over(**AXIS),
    transforms.in_local_units(slow, _schedule(learning_rate), PERIOD),
  )
  return transforms.local_steps(_adamw(learning_rate), outer, PERIOD)


def _signs(learning_rate: Any, outer_step: Any, **decays: float) -> Any:
  """Sign momentum, whose outer step is tuned apart from the inner learning rate."""
  return algorithms.distributed_sign_momentum(
    _adamw(learning_rate),
    _schedule(learning_rate),
    PERIOD,
    outer_rate=outer_step / learning_rate,
    **decays,
    **AXIS,
  )


# Each method with the values at which its tuning starts
METHODS = {
  'AdamW, all-reduce in every step': (_dense, {'learning_rate': 0.01}),
  'local AdamW': (_slow_mo, {'learning_rate': 0.01}),
  'SlowMo': (_slow_mo, {'learning_rate': 0.01, 'odds': 1.0}),
  'sign momentum, decays 0.95 and 0.98': (_signs, {'learning_rate': 0.01, 'outer_step': 0.04}),
  'sign momentum, decays 0.5': (
    functools.partial(_signs, b1=0.5, b2=0.5), {'learning_rate': 0.01, 'outer_step': 0.04}),
}  # fmt: skip


@functools.cache
def _workers(name: str) -> emulation.Emulation:
  return emulation.Emulation(tasks.shakespeare(32), METHODS[name][0], WORKERS)


@study.kept
def run(name: str, seed: int, **values: float) -> study.Metrics:
  """Returns the metrics of the last model."""
  workers = _workers(name)
  parts = splits.iid(workers.task.dataset, WORKERS, seed=seed)
  indices = emulation.batches(parts, STEPS, 2, seed)
  return workers.task.test_metrics(workers.train(indices, seed, **values))


def table() -> study.Table:
  """Returns the test loss of each tuned method."""
  rows = []
  for name, (_, start) in METHODS.items():
    values = study.tuned(run, name, start=start, by='test_loss')
    runs = study.by_seed(run, name, seeds=SEEDS, **values)
    rows.append(
      {
        'Method': name,
        Column('Test loss', 'nats per character', '.3f'): runs['test_loss'],
        study.TUNED: study.text(values),
      }
    )
  return study.Table(rows, 'After 300 rounds of 12 steps.', SEEDS)
