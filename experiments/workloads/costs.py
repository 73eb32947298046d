"""The cost of a method: its steps, over those in which dense training reaches its loss."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from experiments.workloads.suite import Workload
from experiments.workloads.training import Result
from jax_dsgd.trainer.results import tuning
from jax_dsgd.trainer.results.costs import LENGTHS, dense_length

SEEDS = (1, 2, 3)
TUNING_SEEDS = (0, 100)  # The second confirms the best learning rate.
_OWN = LENGTHS.index(1)


class Reference(NamedTuple):
  """Dense training of a workload.

  Attributes:
    learning_rates: that of each length.
    losses: the final ones, [lengths, seeds].
    link_bytes: of a run as long as a method's.
    tail: the metrics of the rare outputs in such runs, if the task has any.
  """

  learning_rates: Sequence[float]
  losses: Sequence[Sequence[float]]
  link_bytes: int
  tail: dict[str, list[float]] | None = None

  @property
  def learning_rate(self) -> float:
    """The one that the methods take."""
    return self.learning_rates[_OWN]

  @property
  def least_progress(self) -> float:
    """The least fall of the loss per doubling around a method's length, in standard errors."""
    losses = np.log(self.losses)[_OWN - 2 :]
    errors = losses.std(1, ddof=1) / math.sqrt(losses.shape[1])
    return float(
      np.min(-np.diff(losses.mean(1)) / np.hypot(errors[1:], errors[:-1]))
    )

  def cost(self, losses: Sequence[float]) -> float:
    """Returns the cost of a method's losses, interpolated in logarithms, from 0.5 to 16.

    >>> dense = Reference([], [[1 / x] for x in LENGTHS], 0)
    >>> [round(dense.cost([x]), 2) for x in (1.0, 1.5, math.inf)]
    [1.0, 1.5, 16.0]
    """
    return 1 / dense_length(losses, LENGTHS, self.losses)


def tail_of(runs: Sequence[Result]) -> dict[str, list[float]]:
  """Returns each metric of the rare outputs, with one value per run."""
  tails = [x.tail or {} for x in runs]
  return {title: [x[title] for x in tails] for title in tails[0]}


def tuned(
  run: Callable[[float, int, int], Result], start: float, steps: int
) -> float:
  """Returns the best learning rate for a run of so many steps."""
  values, trials = {'learning_rate': start}, []
  while trial := tuning.next_values(values, trials, len(TUNING_SEEDS)):
    seed = TUNING_SEEDS[len(tuning.losses_of(trial, trials))]
    trials.append((trial, run(trial['learning_rate'], steps, seed).loss))
  return tuning.best(trials)['learning_rate']


def reference(
  workload: Workload,
  run: Callable[[float, int, int], Result],
  tune: bool = True,
) -> Reference:
  """Runs dense training at each length, with the whole schedule in that length."""
  rates, results = [], []
  for length in LENGTHS:
    steps = round(length * workload.steps)
    rate = rates[-1] if rates else workload.start
    rates.append(tuned(run, rate, steps) if tune else rate)
    results.append([run(rates[-1], steps, seed) for seed in SEEDS])
  losses = [[x.loss for x in runs] for runs in results]
  own = results[_OWN]
  return Reference(rates, losses, own[0].link_bytes, tail_of(own) or None)
