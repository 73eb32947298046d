"""Counts the link bytes of a program, through its calls, loops and branches."""

from __future__ import annotations

import collections
import functools
import pathlib
import re
from collections.abc import Callable, Container, Sequence
from typing import NamedTuple

import numpy as np

from jax_dsgd import ledger
from jax_dsgd._internal import costs, hlo, tags

Program = tuple[hlo.Computations, str]  # as from `hlo.read`

_FRAME = re.compile(r'stack_frame_id=(\d+)')
_SOURCE = re.compile(r'source_file="(.*?)" source_line=(\d+)')
_OURS = re.compile(r'jax_dsgd.collectives._(reductions|programs|mixing)\.py')
_AFTER = re.compile(r'control-predecessors=\{(.*?)\}')
# Instructions that may communicate, apart from those that receive or only wait
_MAY_SEND = re.compile(
  r' (?:(?:all|collective|ragged-all)-[\w-]+|reduce-scatter[\w-]*|send)(?<!-done)(?<!-update)\('
  r'|custom_call_target="[^"]*(?i:nccl|nvshmem|megascale|collective)|has_communication\W+true'
)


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


class Traffic(NamedTuple):
  """What a compiled program sends; see `Audit`.

  Attributes:
    transfers: those with most bytes between workers first.
    per_step: the bytes between workers in an average step. A round of unknown length is one step.
    collectives: their number between workers, in every step and in addition in a round.
    chain: the most of these that wait for each other, likewise.
    remarks: what is not counted.
  """

  transfers: list[Transfer]
  per_step: float
  collectives: tuple[int, int]
  chain: tuple[int, int]
  remarks: list[str]


def read(
  text: str, worker_of: np.ndarray, slice_of: np.ndarray | None = None
) -> Traffic:
  """Counts the collectives of a compiled program.

  Args:
    text: the compiled program.
    worker_of: the worker of each device, in the program's order of devices.
    slice_of: its TPU slice; by default, each worker is one.
  """
  program = hlo.read(text)
  lines = hlo.source_lines(text)
  found = {x.name: x for x in ledger.collectives(text)}
  slice_of = worker_of if slice_of is None else slice_of

  # The bytes of one run of each collective whose groups are known
  link_bytes = {}
  for x in _reached(program):
    if x.name in found and (groups := _groups(x, found[x.name], slice_of)):
      link_bytes[x.name] = _link_bytes(found[x.name], groups, worker_of)

  def weight(x):
    # Branches compare by their bytes between workers, and then by those inside.
    return link_bytes[x.name] @ (1, 1e-6) if x.name in link_bytes else None

  runs, forks = _runs(program, weight)
  transfers, per_step, counts = [], 0.0, [0, 0]
  for instruction, count, every_step in runs:
    between, inside = count * link_bytes[instruction.name]
    source = _source(instruction, lines)
    transfers.append(
      Transfer(
        kind=found[instruction.name].kind,
        operands=found[instruction.name].operands,
        between=round(between),
        inside=round(inside),
        every_step=every_step,
        source=source,
        of_method=bool(_OURS.search(source)),
      )
    )
    periods = tags.read_counts(tags.PERIOD, instruction.line)
    per_step += between / (
      1 if every_step or not periods else periods[0]['steps']
    )
    counts[not every_step] += count * bool(between)

  remarks = [
    f'Of the branches of {_named(x, lines)}, only the one that sends most is counted.'
    for x in forks
  ] + [
    f'Not counted: {_named(x, lines)}, which may communicate.'
    for x in _uncounted(program, found, link_bytes)
  ]
  crossing = [x for x in runs if link_bytes[x.instruction.name][0]]
  chain = _chain(program, [x for x in crossing if x.every_step])
  return Traffic(
    transfers=sorted(transfers, key=lambda x: (-x.between, -x.inside)),
    per_step=per_step,
    collectives=(counts[0], counts[1]),
    chain=(chain, _chain(program, crossing) - chain),
    remarks=remarks,
  )


def noted(program: Program, kind: str) -> list[tuple[int, bool, str]]:
  """Returns each note of a lowered program: its bytes, whether it is in every step, its line."""

  def weight(instruction):
    return tags.read_bytes(kind, instruction.line)

  return [
    (count * (weight(instruction) or 0), every_step, instruction.line)
    for instruction, count, every_step in _runs(program, weight)[0]
  ]


def noted_chain(program: Program, kind: str) -> int:
  """Returns how many of a lowered program's collectives with a note wait for each other."""
  return _chain(
    program, _runs(program, lambda x: tags.read_bytes(kind, x.line) or None)[0]
  )


def _runs(
  program: Program, weight: Callable[[hlo.Instruction], float | None]
) -> tuple[list[_Run], list[hlo.Instruction]]:
  """Returns the runs of the instructions that have a weight, and the choices among such.

  Of several branches the heaviest counts. A loop of unknown length counts once, as a branch.
  """
  computations, entry = program

  def total(runs):
    return sum(x.count * (weight(x.instruction) or 0) for x in runs)

  # The text has each computation before those that call it.
  inside: dict[str, list[_Run]] = {}
  forks = []
  for name, instructions in computations.items():
    inside[name] = []
    for instruction in instructions:
      if weight(instruction) is not None:
        inside[name].append(_Run(instruction, 1, True))
      choices = [inside.get(x, []) for x in hlo.called(instruction)]
      if not any(choices) or instruction.kind.endswith(('-done', '-update')):
        continue
      if sum(map(bool, choices)) > 1:
        forks.append(instruction)
      trips = hlo.trips(instruction, computations)
      is_certain = trips is not None and all(choices)
      inside[name] += [
        _Run(x.instruction, x.count * (trips or 1), x.every_step and is_certain)
        for x in max(choices, key=total)
      ]
  return inside[entry], forks


def _reached(program: Program) -> list[hlo.Instruction]:
  """Returns the instructions that `_runs` can find, in any branch."""
  computations, entry = program
  names = {entry}
  for name in reversed(computations):
    if name in names:
      names.update(*map(hlo.called, computations[name]))
  return [
    x for name in computations if name in names for x in computations[name]
  ]


def _uncounted(
  program: Program, found: dict[str, ledger.Collective], counted: Container[str]
) -> list[hlo.Instruction]:
  """Returns the instructions that may send to other devices, and have no count."""
  computations, _ = program
  fusions = (
    x for body in computations.values() for x in body if x.kind == 'fusion'
  )
  fused = {name for x in fusions for name in hlo.called(x)}

  def is_missed(x, computation):
    if x.name in found:
      return x.name not in counted
    # TPUs repeat a collective in later fusions, and a callback sends to its own host.
    is_local = computation in fused or 'is_host_transfer=true' in x.line
    return not is_local and _MAY_SEND.search(x.line)

  return [
    x for name, body in computations.items() for x in body if is_missed(x, name)
  ]


def _chain(program: Program, runs: Sequence[_Run]) -> int:
  """Returns the length of the longest chain of these collectives that depend on each other."""
  computations, entry = program
  names = {x.instruction.name for x in runs}

  @functools.cache
  def length(computation):
    ends = {'': 0}
    for x in computations.get(computation, ()):
      own = int(x.name in names)
      if not x.kind.endswith(('-done', '-update')) and (
        called := hlo.called(x)
      ):
        own += max(map(length, called)) * (hlo.trips(x, computations) or 1)
      after = re.findall(r'[\w.\-]+', ''.join(_AFTER.findall(x.line)))
      before = (ends.get(y, 0) for y in (*x.operands, *after))
      ends[x.name] = own + max(before, default=0)
    return max(ends.values())

  return length(entry)


def _groups(
  instruction: hlo.Instruction,
  collective: ledger.Collective,
  slice_of: np.ndarray,
) -> list[list[int]]:
  """Returns the groups of a collective; none if their form is unknown."""
  if collective.between_slices:  # Devices with the same place in each slice
    slices = [np.flatnonzero(slice_of == x) for x in np.unique(slice_of)]
    return np.transpose(slices).tolist()
  try:
    return hlo.groups(instruction, len(slice_of))
  except NotImplementedError:
    return []


def _source(instruction: hlo.Instruction, lines: dict[str, str]) -> str:
  if frame := _FRAME.search(instruction.line):
    return lines.get(frame[1], '')
  place = _SOURCE.search(instruction.line)
  return f'{place[1]}:{place[2]}' if place else ''


def _named(instruction: hlo.Instruction, lines: dict[str, str]) -> str:
  place = '/'.join(pathlib.PurePath(_source(instruction, lines)).parts[-2:])
  return f'the {instruction.kind} %{instruction.name}' + (
    place and f' at {place}'
  )


def _link_bytes(
  collective: ledger.Collective,
  groups: Sequence[Sequence[int]],
  worker_of: np.ndarray,
) -> np.ndarray:
  """Returns a worker's mean bytes to other workers, and those between its own devices.

  A group that spans both runs in two levels, so that a sum crosses between workers once.
  """
  kind, nbytes = collective.kind.removeprefix('ragged-'), collective.nbytes
  total = np.zeros(2)
  for group in groups:
    sizes = collections.Counter(worker_of[list(group)])
    workers, members = len(sizes), len(group) // len(sizes)
    if kind == 'collective-permute' and not collective.between_slices:
      total[int(workers == 1)] += nbytes * (group[0] != group[1])
    elif kind in ('all-reduce', 'reduce-scatter', 'all-gather', 'all-to-all'):
      parts = members if kind in ('all-gather', 'all-to-all') else 1
      total[0] += workers * costs.link_bytes(kind, parts * nbytes, workers)
      total[1] += len(group) * costs.link_bytes(kind, nbytes, members)
    else:
      total[int(workers == 1)] += len(group) * nbytes
  return total / len(set(worker_of))
