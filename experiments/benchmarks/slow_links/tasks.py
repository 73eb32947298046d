"""The tasks and the methods that the network benchmark compares."""

from __future__ import annotations

from typing import Any, NamedTuple

import ml_collections
import optax

from jax_dsgd import planning, transforms
from jax_dsgd.trainer.config import base

# Steps per round of the methods with local steps, and per compiled call
PERIOD = 8


class Task(NamedTuple):
  """The `dataset` and `model` of a config, and the examples per worker and step."""

  dataset: dict[str, Any]
  model: dict[str, Any]
  batch_size: int


# A model with ten times the parameters of the leaderboard's. Only its steps are timed.
LARGER = 'gpt2'
TASKS = {
  'text': Task(
    dataset={'name': 'shakespeare', 'roles': 40, 'test_fraction': 0.02},
    model={'name': 'transformer', 'width': 128},
    batch_size=8,
  ),
  LARGER: Task(
    dataset={'name': 'text', 'sequence_length': 64},
    model={'name': 'gpt2', 'width': 128, 'depth': 6, 'heads': 4},
    batch_size=4,
  ),
}
DENSE = 'Muon, all-reduce'
# Each host trains alone. With the steps of `DENSE`, its time bounds what any method can gain.
LIMIT = 'Dense without communication'


def recipe(
  method: str, learning_rate: float, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Returns `DENSE`, or a candidate of the planner around Muon. The learning rate may be traced."""
  muon = transforms.muon_adamw(learning_rate)
  if method == DENSE:
    return optax.chain(transforms.mean_over(axis_name), muon)
  # Any plan for a long enough run has all candidates.
  plan = planning.plan_method(1, 1, step_seconds=1, steps=1000, bandwidth=1)
  candidate = {x.name: x for x in plan.methods}[method.removeprefix('Muon, ')]
  return candidate.build(muon, axis_name=axis_name)


def config(
  task: str, *, workers: int, seed: int, steps: int
) -> ml_collections.ConfigDict:
  """Returns the config from which a run takes its model, data and workers."""
  result = base.get_base()
  result.update(
    workers=workers,
    seed=seed,
    steps=steps,
    batch_size=TASKS[task].batch_size * workers,
    log_every=PERIOD,
  )
  result.dataset = TASKS[task].dataset
  result.model = TASKS[task].model
  return result
