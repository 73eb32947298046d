"""The fixed tasks of the leaderboard, and the inner optimizers that entries share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import optax

from jax_dsgd import transforms


class Task(NamedTuple):
  """What is equal for all entries.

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
    warmup: the fraction of the steps in which the learning rate rises.
    sources: each worker's text files, where None is the shipped plays; by
      default all workers share those plays, split IID.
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
  warmup: float = 0.05
  sources: Sequence[str | None] | None = None

  @property
  def steps(self) -> int:
    """The steps of each worker."""
    return self.rounds * self.period

  def schedule(self, learning_rate: float) -> optax.Schedule:
    """Returns a linear warmup, and a cosine decay to a tenth."""
    shape = optax.warmup_cosine_decay_schedule(
      init_value=0.01,
      peak_value=1.0,
      warmup_steps=int(self.warmup * self.steps),
      decay_steps=self.steps,
      end_value=0.1,
    )
    return lambda step: learning_rate * shape(step)

  def adamw(self, learning_rate: float) -> optax.GradientTransformation:
    """Returns AdamW with this schedule."""
    return optax.adamw(self.schedule(learning_rate), b2=0.99, weight_decay=0.01)

  def muon(self, learning_rate: float) -> optax.GradientTransformation:
    """Returns Muon with this schedule, and AdamW outside the hidden matrices."""
    return transforms.muon_adamw(self.schedule(learning_rate))


SCRATCH = Task(
  model={'name': 'gpt2', 'width': 64, 'depth': 2, 'heads': 2},
  workers=8,
  rounds=72,
  period=24,
  batch_size=16,
  sequence_length=64,
  evaluations=12,
  test_sequences=512,
  warmup=0.2,
)
MANY_WORKERS = SCRATCH._replace(
  model={'name': 'gpt2', 'width': 32, 'depth': 2, 'heads': 2},
  workers=32,
  rounds=36,
  batch_size=32,
  sequence_length=32,
  evaluations=1,
)
MNIST = Task(
  model={'name': 'mlp', 'hidden': [32, 64]},
  workers=8,
  rounds=20,
  period=24,
  batch_size=128,
  sequence_length=1,
  evaluations=1,
  test_sequences=10_000,
  warmup=0.2,
)
# The texts are in Debian 12's packages dict-wn, linux-doc-6.1 and python3.11.
NON_IID = Task(
  model={'name': 'llama', 'width': 96, 'depth': 3, 'heads': 3},
  workers=4,
  rounds=36,
  period=24,
  batch_size=16,
  sequence_length=64,
  evaluations=4,
  test_sequences=512,
  warmup=0.2,
  sources=[
    None,
    '/usr/share/dictd/wn.dict.dz',
    '/usr/share/doc/linux-doc-6.1/html/_sources/admin-guide',
    '/usr/lib/python3.11/[a-z]*.py',
  ],
)
