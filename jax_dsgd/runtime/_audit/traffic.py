"""Counts the link bytes of a program, through its calls, loops and branches."""

from __future__ import annotations

import collections
import pathlib
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from jax_dsgd import ledger
from jax_dsgd._internal import costs, hlo, notes

Program = tuple[hlo.Computations, str]  # as from `hlo.read`

_FRAME = re.compile(r'stack_frame_id=(\d+)')
_SOURCE = re.compile(r'source_file="(.*?)" source_line=(\d+)')
_OURS = re.compile(r'jax_dsgd.collectives._(reductions|programs|mixing)\.py')


class Transfer(NamedTuple):
  """One collective of a compiled step.

  Attributes:
    kind: such as 'all-reduce'.
    operands: their types on one device, such as 'f32[128,64]'.
    between: the bytes that it puts on a worker's link to the others, over all its runs.
    inside: the bytes that a worker's devices send to each other.
    every_step: False if it runs under a condition, as at the end of a round.
    source: 'file:line' of the code that it comes from; '' if XLA tells none.
    of_method: whether a transform of this library asked for it.
  """

  kind: str
  operands: tuple[str, ...]
  between: int
  inside: int
  every_step: bool
  source: str
  of_method: bool

  def __str__(self) -> str:
    operands = ', '.join(self.operands[:2]) + (
      ', ...' if self.operands[2:] else ''
    )
    place = '/'.join(pathlib.PurePath(self.source).parts[-2:])
    origin = f'at {place}' if place else 'without a source line'
    return f'{self.kind} of {operands} {"by the method" if self.of_method else origin}'


class _Run(NamedTuple):
  """How often an instruction runs in one call."""

  instruction: hlo.Instruction
  count: int
  every_step: bool


def transfers(text: str, worker_of: np.ndarray) -> list[Transfer]:
  """Returns the collectives of a compiled program, those with most bytes between workers first.

  Args:
    text: the compiled program.
    worker_of: the worker of each device, in the program's order of devices.
  """
  found = {x.name: x for x in ledger.collectives(text)}
  lines = hlo.source_lines(text)

  def weight(instruction):
    return found[instruction.name].nbytes if instruction.name in found else None

  result = []
  for instruction, count, every_step in _runs(hlo.read(text), weight):
    collective = found[instruction.name]
    groups = hlo.groups(instruction, len(worker_of))
    between, inside = count * _link_bytes(collective, groups, worker_of)
    source = ''
    if frame := _FRAME.search(instruction.line):
      source = lines.get(frame[1], '')
    elif place := _SOURCE.search(instruction.line):
      source = f'{place[1]}:{place[2]}'
    result.append(
      Transfer(
        kind=collective.kind,
        operands=collective.operands,
        between=round(between),
        inside=round(inside),
        every_step=every_step,
        source=source,
        of_method=bool(_OURS.search(source)),
      )
    )
  return sorted(result, key=lambda x: (-x.between, -x.inside))


def noted(program: Program, kind: str) -> list[tuple[int, bool]]:
  """Returns the bytes of a lowered program's notes, and whether each is in every step."""

  def weight(instruction):
    return notes.read(kind, instruction.line)

  return [
    (count * (weight(instruction) or 0), every_step)
    for instruction, count, every_step in _runs(program, weight)
  ]


def _runs(
  program: Program, weight: Callable[[hlo.Instruction], int | None]
) -> list[_Run]:
  """Returns the runs of the instructions that have a weight.

  Of several branches the heaviest counts. A loop of unknown length counts once, as a branch.
  """
  computations, entry = program

  def total(runs):
    return sum(x.count * (weight(x.instruction) or 0) for x in runs)

  # The text has each computation before those that call it.
  inside: dict[str, list[_Run]] = {}
  for name, instructions in computations.items():
    inside[name] = []
    for instruction in instructions:
      if weight(instruction) is not None:
        inside[name].append(_Run(instruction, 1, True))
      choices = [inside.get(x, []) for x in hlo.called(instruction)]
      if not any(choices) or instruction.kind.endswith(('-done', '-update')):
        continue
      trips = hlo.trips(instruction, computations)
      is_certain = trips is not None and all(choices)
      inside[name] += [
        _Run(x.instruction, x.count * (trips or 1), x.every_step and is_certain)
        for x in max(choices, key=total)
      ]
  return inside[entry]


def _link_bytes(
  collective: ledger.Collective,
  groups: Sequence[Sequence[int]],
  worker_of: np.ndarray,
) -> np.ndarray:
  """Returns a worker's mean bytes to other workers, and those between its own devices.

  A group that spans both runs in two levels, so that a sum crosses between workers once.
  """
  kind, nbytes = collective.kind, collective.nbytes
  total = np.zeros(2)
  for group in groups:
    sizes = collections.Counter(worker_of[list(group)])
    workers, members = len(sizes), len(group) // len(sizes)
    if kind == 'collective-permute':
      total[int(workers == 1)] += nbytes * (group[0] != group[1])
    elif kind in ('all-reduce', 'reduce-scatter', 'all-gather', 'all-to-all'):
      parts = members if kind in ('all-gather', 'all-to-all') else 1
      total[0] += workers * costs.link_bytes(kind, parts * nbytes, workers)
      total[1] += len(group) * costs.link_bytes(kind, nbytes, members)
    else:
      total[int(workers == 1)] += len(group) * nbytes
  return total / len(set(worker_of))
