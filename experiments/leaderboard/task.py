"""The fixed tasks of the leaderboard, and the inner optimizer that entries share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import optax


class Task(NamedTuple):
  """What is equal for all entries. The data is the shipped text, split IID.

  Attributes:
    model: as in a config of the trainer.
    workers: their number.
    rounds: the length of a run.
    period: steps per round. Methods with local steps synchronize once per round.
    batch_size: sequences per step, over all workers.
    sequence_length: tokens per sequence.
    evaluations: how often the test loss is measured, at equal distances.
    test_sequences: on how many sequences, evenly spaced in the held-out text.
    axis_name: the name of the workers' axis.
  """

  model: Mapping[str, Any]
  workers: int
  rounds: int
  period: int
  batch_size: int
  sequence_length: int
  evaluations: int
  test_sequences: int
  axis_name: str = 'workers'

  @property
  def steps(self) -> int:
    """The steps of each worker."""
    return self.rounds * self.period

  def schedule(self, learning_rate: float) -> optax.Schedule:
    """Returns a warmup over 5 % of the steps, and a cosine decay to a tenth."""
    return optax.warmup_cosine_decay_schedule(
      init_value=learning_rate / 100,
      peak_value=learning_rate,
      warmup_steps=self.steps // 20,
      decay_steps=self.steps,
      end_value=learning_rate / 10,
    )

  def adamw(self, learning_rate: float) -> optax.GradientTransformation:
    """Returns AdamW with this schedule."""
    return optax.adamw(self.schedule(learning_rate), b2=0.99, weight_decay=0.01)


SCRATCH = Task(
  model={'name': 'gpt2', 'width': 64, 'depth': 2, 'heads': 2},
  workers=8,
  rounds=72,
  period=24,
  batch_size=16,
  sequence_length=64,
  evaluations=12,
  test_sequences=512,
)
PRETRAINED = Task(
  model={'name': 'pretrained', 'source': 'distilbert/distilgpt2'},
  workers=2,
  rounds=4,
  period=8,
  batch_size=2,
  sequence_length=128,
  evaluations=1,
  test_sequences=32,
)
