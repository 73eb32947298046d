"""Draws the table of "Results": the costs of each call against its saving of bytes."""

from __future__ import annotations

from typing import NamedTuple

from matplotlib.figure import Figure

from experiments import records
from experiments.workloads import board
from jax_dsgd import plots
from jax_dsgd.trainer.config.base import CALLS

_SAVING = 'times fewer bytes, median'


class Headline(NamedTuple):
  """A call's saving, and on each track its median cost on the test set and its worst cost."""

  saving: float
  as_given: list[float]
  tuned: list[float]


def headlines() -> dict[str, Headline]:
  """Returns those of all calls, the three main methods first."""

  def costs(track, call):
    table = records.read(track.name)
    return [table.cell(x, call) for x in ('**median, test set**', '**worst**')]

  found = {
    call: Headline(
      saving=float(records.read(board.AS_GIVEN.name).cell(_SAVING, call)),
      as_given=costs(board.AS_GIVEN, call),
      tuned=costs(board.TUNED, call),
    )
    for call in CALLS
  }
  main = 'quantized_all_reduce', 'error_feedback', 'local_steps'
  return {call: found[call] for call in (*main, *CALLS)}


def draw() -> Figure:
  """Returns a row per call, with a bar for its saving and a line from each median to the worst."""
  canvas = Figure(figsize=(8.5, 3.4), layout='constrained', dpi=130)
  left, right = canvas.subplots(1, 2, sharey=True, width_ratios=(2, 3))
  for i, (call, found) in enumerate(headlines().items()):
    color = plots.styles([call])[call]['color']
    left.bar_label(
      left.barh(call, found.saving, 0.6, color=color), fmt='{:.0f}', padding=3
    )
    for costs, y, face in (
      (found.as_given, i - 0.17, color),
      (found.tuned, i + 0.17, 'white'),
    ):
      if board.DIVERGES in costs:
        right.text(
          board.DIVERGED_COST, y, board.DIVERGES, ha='right', va='bottom'
        )
      costs = [board.DIVERGED_COST if x == board.DIVERGES else x for x in costs]
      right.plot(costs, [y, y], '|-', color=color)
      right.plot(costs[0], y, 'o', color=color, markerfacecolor=face)
  right.plot([], 'o', color='gray', label='untuned')
  right.plot([], 'o', color='gray', markerfacecolor='white', label='tuned')
  right.plot([], '-', color='gray', label='up to the worst workload')
  right.axvline(1, color='gray', ls=':', label='dense training')
  right.legend(
    loc='lower center', bbox_to_anchor=(0.45, 1), ncols=2, frameon=False
  )
  right.set_xlabel('steps to the same loss, relative to dense training')
  left.set(xscale='log', xlim=(1, 600), xlabel='times fewer bytes than float32')
  left.xaxis.set_major_formatter('{x:g}')
  left.invert_yaxis()
  for axes in (left, right):
    axes.spines[['top', 'right']].set_visible(False)
  return canvas
