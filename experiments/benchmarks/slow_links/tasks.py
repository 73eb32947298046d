"""The tasks and the methods that the network benchmark compares."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import ml_collections
import optax

from jax_dsgd import compressors, memories, planning, topologies, transforms
from jax_dsgd.trainer.config import base

# Steps per round of the methods with local steps, and per compiled call
PERIOD = 8


class Task(NamedTuple):
  """A model with its data, and when it is trained.

  Attributes:
    fields: of the config.
    batch_size: examples per worker and step.
    optimizer: makes the optimizer; PyTorch has the same one.
    target: the test loss at which a run ends.
  """

  fields: dict[str, Any]
  batch_size: int
  optimizer: Callable[[], optax.GradientTransformation]
  target: float


TASKS = {
  'digits': Task(
    fields={
      # The seed of a run would choose other test images.
      'dataset': {'name': 'digits', 'seed': 0},
      'model': {'name': 'mlp', 'hidden': (512, 512)},
    },
    batch_size=32,
    optimizer=lambda: optax.sgd(0.05, momentum=0.9),
    target=0.15,
  ),
  'text': Task(
    fields={
      'dataset': {
        'name': 'shakespeare',
        'roles': 40,
        'test_fraction': 0.02,
      },
      'model': {'name': 'transformer', 'width': 128},
    },
    batch_size=8,
    optimizer=lambda: optax.adam(2e-3),
    target=2.3,
  ),
}
# The leaderboard's larger model and its batch. Only its steps are timed.
LARGER = 'gpt2'
_ALL = TASKS | {
  LARGER: TASKS['text']._replace(
    fields={
      'dataset': {'name': 'text', 'sequence_length': 64},
      'model': {'name': 'gpt2', 'width': 128, 'depth': 6, 'heads': 4},
    },
    batch_size=4,
  )
}


def _dense(axis_name: str) -> optax.GradientTransformation:
  return transforms.mean_over(axis_name)


def _float16(axis_name: str) -> optax.GradientTransformation:
  return transforms.mean_over(axis_name, dtype='float16')


def _power(axis_name: str) -> optax.GradientTransformation:
  return transforms.low_rank_mean(
    4, axis_name=axis_name, memory=memories.residual()
  )


def _signs(axis_name: str) -> optax.GradientTransformation:
  return transforms.compressed_mean(
    compressors.scaled_sign(), axis_name=axis_name, memory=memories.residual()
  )


def _top(axis_name: str) -> optax.GradientTransformation:
  return transforms.compressed_mean(
    compressors.top_k(0.01), axis_name=axis_name, memory=memories.residual()
  )


# How gradients are averaged in every step, and what local steps use once per
# round
MEANS = {
  'all-reduce': _dense,
  'float16': _float16,
  'PowerSGD': _power,
  'signs': _signs,
  'top 1 %': _top,
}
LOCAL = {'local steps': _dense, 'local signs': _signs}
GOSSIP = 'gossip signs'
METHODS = (*MEANS, *LOCAL, GOSSIP)
# The methods of `recipes`, and the learning rate at which tuning starts
RECIPES = {f'Muon, {name}': 0.008 for name in base.METHODS}
DENSE = 'Muon, all-reduce'
# Each host trains alone. With the steps of `DENSE`, its time bounds what any method can gain.
LIMIT = 'Dense without communication'


def recipe(
  method: str, learning_rate: float, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Returns `DENSE`, or a candidate of the planner around Muon. The learning rate may be traced."""
  muon = transforms.muon_adamw(learning_rate)
  if method == DENSE:
    return optax.chain(_dense(axis_name), muon)
  # Any plan for a long enough run has all candidates.
  plan = planning.plan_method(1, 1, step_seconds=1, steps=1000, bandwidth=1)
  candidate = {x.name: x for x in plan.methods}[method.removeprefix('Muon, ')]
  return candidate.build(muon, axis_name=axis_name)


def algorithm(
  *, task: str, method: str, axis_name: str, n: int
) -> optax.GradientTransformationExtraArgs:
  """Returns a method with the optimizer of a task, for n workers."""
  if method in RECIPES:
    return recipe(method, RECIPES[method], axis_name=axis_name)
  optimizer = _ALL[task].optimizer()
  if method in MEANS:
    return optax.chain(MEANS[method](axis_name), optimizer)
  if method in LOCAL:
    outer = optax.chain(LOCAL[method](axis_name), optax.sgd(1.0))
    return transforms.local_steps(optimizer, outer, PERIOD)
  mix = transforms.mix_compressed(
    topologies.ring(n),
    compressors.scaled_sign(),
    axis_name=axis_name,
    consensus_rate=0.3,
  )
  return optax.chain(optimizer, mix)


def config(
  task: str, method: str, *, workers: int, seed: int, steps: int
) -> ml_collections.ConfigDict:
  """Returns the config of a run."""
  result = base.get_base()
  result.update(
    workers=workers,
    seed=seed,
    steps=steps,
    batch_size=_ALL[task].batch_size * workers,
    log_every=PERIOD,
  )
  for field, value in _ALL[task].fields.items():
    result[field] = value
  result.algorithm = {
    'name': f'{__name__}:{algorithm.__name__}',
    'task': task,
    'method': method,
  }
  return result
