"""In which steps of a round each layer is averaged, so that backward passes hide communication."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.planning._model.formulas import exposed_seconds


class PhasesPlan(NamedTuple):
  """In which steps of a round each layer is averaged.

  Attributes:
    phases: for each layer its steps, for the argument `phases` of `dream_ddp`
      and `local_steps`.
    seconds: what the round takes.
  """

  phases: list[list[int]]
  seconds: float


def plan_phases(
  backward_seconds: Sequence[float],
  communication_seconds: Sequence[float],
  period: int,
  *,
  fill: bool = True,
) -> PhasesPlan:
  """Assigns the layers of a model to the steps of a round so that steps wait as little as possible.

      layer l of the backward pass is ready at b_0 + ... + b_l, and its mean takes c_l
      a step sends its means one after another, each when its layer is ready
      a step waits for   max(0, end of its last mean - end of its backward pass)

  Each step averages a run of consecutive layers. Dynamic programming in
  O(period L^2) finds the runs with the least total waiting time, and among
  these the most even ones. Then steps average further layers, those with the
  fewest averages first, as long as that costs no waiting time.

  Args:
    backward_seconds: b_l of each layer, in the order of the backward pass. A
      layer that the profiled backward passes never reached, such as a frozen
      one, has nan, and takes no time.
    communication_seconds: c_l of each layer, in the same order; nan if it was
      never sent. `Hierarchy.seconds` predicts them.
    period: steps per round.
    fill: whether layers may be averaged more than once per round.

  Raises:
    ValueError: no layers, lists of unequal length, seconds that are negative or
      infinite, or a period that is not an integer >= 1.

  >>> plan_phases([1.0, 1.0, 1.0], [2.0, 2.0, 2.0], 3, fill=False)
  PhasesPlan(phases=[[0], [1], [2]], seconds=12.0)
  >>> plan = plan_phases([1.0, 1.0, 1.0], [2.0, 2.0, 2.0], 3)
  >>> plan
  PhasesPlan(phases=[[0, 2], [1], [2]], seconds=12.0)
  >>> steps = dict(zip(['head', 'body', 'stem'], plan.phases))
  >>> phases = lambda path, like: steps[path.split('/')[0]]
  >>> phases('body/kernel', None)
  [1]

  Reference: Tang et al., "DreamDDP: Accelerating Data Parallel Distributed LLM
    Training with Layer-wise Scheduled Partial Synchronization", arXiv
    2502.11058 (there by depth-first search).
  """
  period = checks.integer('plan_phases: period', period)
  layers = len(backward_seconds)
  if not layers or len(communication_seconds) != layers:
    raise ValueError(
      'plan_phases: backward_seconds and communication_seconds must have one entry per layer, got '
      f'{layers} and {len(communication_seconds)}'
    )
  backward = _measured_seconds('backward_seconds', backward_seconds)
  communication = _measured_seconds(
    'communication_seconds', communication_seconds
  )

  # Assign consecutive layers to each step.
  ready = np.cumsum(backward)
  cuts = _least_wait(_waits(ready, communication), period)
  phases = []
  for step in range(period):
    phases += [[step] for _ in range(cuts[step], cuts[step + 1])]
  if fill:
    _fill(phases, ready, communication, period)

  seconds = 0.0
  for step in range(period):
    sent = [layer for layer, steps in enumerate(phases) if step in steps]
    waited = exposed_seconds(ready[sent], communication[sent], end=ready[-1])
    seconds += float(ready[-1] + waited[-1])
  return PhasesPlan([sorted(steps) for steps in phases], seconds)


def _measured_seconds(name: str, seconds: Sequence[float]) -> np.ndarray:
  """Returns the seconds of each layer, with 0 for a layer that was never measured."""
  values = np.asarray(seconds, np.float64)
  return checks.array(
    f'plan_phases: {name}',
    np.where(np.isnan(values), 0, values),
    (len(seconds),),
    at_least=0,
  )


def _waits(ready: np.ndarray, communication: np.ndarray) -> np.ndarray:
  """Returns how long a step waits for layers i to j - 1, at [i, j]; infinite where j < i."""
  layers = ready.size
  waits = np.full((layers + 1, layers + 1), np.inf)
  for i in range(layers + 1):
    waits[i, i:] = exposed_seconds(ready[i:], communication[i:], end=ready[-1])
  return waits


def _least_wait(waits: np.ndarray, period: int) -> list[int]:
  """Cuts the layers into one run per step, with the least total waiting time.

  Of all such cuts it returns one whose runs are as equal in length as possible.

  Returns:
    period + 1 numbers from 0 to the number of layers; step s averages layers
    cuts[s] to cuts[s + 1] - 1.
  """
  positions = np.arange(waits.shape[0], dtype=np.float64)
  squared_lengths = (positions[:, None] - positions) ** 2

  # For layers 0 to j - 1 in the steps so far: the least wait, and how uneven
  # the runs are.
  least = waits[0]
  unevenness = squared_lengths[0]
  choices = []  # for every step and j, where its run begins
  for _ in range(period - 1):
    total = least[:, None] + waits
    least = total.min(axis=0)
    candidates = np.where(
      total == least, unevenness[:, None] + squared_lengths, np.inf
    )
    choices.append(candidates.argmin(axis=0))
    unevenness = candidates.min(axis=0)

  # Follow the choices back from the last layer.
  cuts = [waits.shape[0] - 1]
  for choice in reversed(choices):
    cuts.append(int(choice[cuts[-1]]))
  return [0, *reversed(cuts)]


def _fill(
  phases: list[list[int]],
  ready: np.ndarray,
  communication: np.ndarray,
  period: int,
) -> None:
  """Adds steps to the phases of layers where the step does not wait longer for them."""

  def wait(layers: list[int]) -> float:
    return exposed_seconds(ready[layers], communication[layers], end=ready[-1])[
      -1
    ]

  for step in range(period):
    members = [layer for layer, steps in enumerate(phases) if step in steps]
    others = [layer for layer, steps in enumerate(phases) if step not in steps]
    least = wait(members)
    for layer in sorted(others, key=lambda layer: len(phases[layer])):
      extended = sorted([*members, layer])
      if wait(extended) <= least:
        members = extended
        phases[layer].append(step)
