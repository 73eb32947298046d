"""Reads the text of an HLO program: its instructions, loops, groups and source lines."""

from __future__ import annotations

import re
from typing import NamedTuple

import numpy as np

_COMPUTATION = re.compile(r'^(ENTRY )?%?([\w.\-]+) (?:\(.*)?\{\s*$')
_INSTRUCTION = re.compile(
  r'^\s*(?:ROOT )?%?([\w.\-]+) = (\(.*?\)|\S+) ([\w\-]+)\((.*?)\)'
)
_NAME = re.compile(r'%?([\w.\-]+)')
_CALLED = re.compile(r'(?:body|calls|to_apply|\w+_computation)=%?([\w.\-]+)')
_BRANCHES = re.compile(r'(?:branch|called)_computations=\{(.*?)\}')
_CONDITION = re.compile(r'condition=%?([\w.\-]+)')
KNOWN_TRIPS = re.compile(r'"known_trip_count":\{"n":"(\d+)"')
_TRIPS = re.compile(r' = [su](?:32|64)\[\]\S* constant\((\d+)\)')

# The three notations of groups: a list, a transposed range, and axes of a mesh
_LISTED = re.compile(
  r'(?:replica_groups|source_target_pairs)="?\{((?:\{[\d,]*\},?)*)\}'
)
_RANGE = r'\[([\d,]+)\](?:T\(([\d,]+)\))?'
_IOTA = re.compile(rf'replica_groups=\[([\d,]+)\]<={_RANGE}')
_ON_MESH = re.compile(
  r'replica_groups=mesh\[(.*?)\](?:, device_ids=\((.*?)\))? \{(.*?)\}'
)
_SUB_AXIS = re.compile(r"'([^']*)'(?::\((\d+)\)(\d+))?")


class Instruction(NamedTuple):
  """One instruction of a program.

  Attributes:
    name: its name.
    result: the type of its result.
    kind: such as 'fusion', 'while' or 'all-gather-start'.
    operands: the names of its operands.
    line: its text.
  """

  name: str
  result: str
  kind: str
  operands: tuple[str, ...]
  line: str


Computations = dict[str, list[Instruction]]


def read(text: str) -> tuple[Computations, str]:
  """Returns the instructions of each computation, and the name of the one that runs first."""
  computations: Computations = {}
  entry = current = ''
  for line in re.sub(r'/\*.*?\*/', '', text).splitlines():
    if header := _COMPUTATION.match(line):
      current = header[2]
      computations[current] = []
      if header[1]:
        entry = current
    elif found := _INSTRUCTION.match(line):
      name, result, kind, operands = found.groups()
      computations[current].append(
        Instruction(name, result, kind, tuple(_NAME.findall(operands)), line)
      )
  return computations, entry


def called(instruction: Instruction) -> list[str]:
  """Returns the computations that an instruction calls, apart from a loop's condition."""
  if branches := _BRANCHES.search(instruction.line):
    return _NAME.findall(branches[1])
  return _CALLED.findall(instruction.line)


def trips(instruction: Instruction, computations: Computations) -> int | None:
  """Returns how often an instruction runs what it calls; None if the text does not tell."""
  if known := KNOWN_TRIPS.search(instruction.line):
    return int(known[1])
  if condition := _CONDITION.search(instruction.line):
    found = _TRIPS.findall(
      '\n'.join(x.line for x in computations[condition[1]])
    )
    return int(found[0]) if len(found) == 1 else None
  return 1


def groups(instruction: Instruction, devices: int) -> list[list[int]]:
  """Returns the devices of each group of a collective; of a permute, its pairs.

  >>> groups(Instruction('', '', '', (), 'replica_groups=[2,2]<=[2,2]T(1,0)'), 4)
  [[0, 2], [1, 3]]
  """
  line = instruction.line
  if found := _IOTA.search(line):
    return _iota(found[2], found[3]).reshape(_numbers(found[1])).tolist()
  if found := _ON_MESH.search(line):
    return _along_axes(*found.groups())
  if found := _LISTED.search(line):
    listed = [_numbers(x) for x in re.findall(r'\{([\d,]+)\}', found[1])]
    return listed or [list(range(devices))]
  if 'replica_groups=' in line:
    raise NotImplementedError(
      f'the groups of {line.strip()} have an unknown form'
    )
  return [list(range(devices))]


def _numbers(text: str) -> list[int]:
  return [int(x) for x in text.split(',')]


def _iota(shape: str, order: str | None) -> np.ndarray:
  devices = np.arange(np.prod(_numbers(shape))).reshape(_numbers(shape))
  return devices.transpose(_numbers(order)) if order else devices


def _along_axes(mesh: str, order: str | None, axes: str) -> list[list[int]]:
  """Returns the groups along axes of a mesh. In 'x':(p)n, n is a factor of x after p."""
  sizes = {name: int(n) for name, n in re.findall(r"'([^']*)'=(\d+)", mesh)}
  places = np.indices(tuple(sizes.values())).reshape(len(sizes), -1)
  devices = np.arange(places.shape[1])
  if order:
    found = re.search(f'{_RANGE}$', order)
    devices = _iota(*found.groups()).ravel() if found else _numbers(order)

  # Devices are in one group if they have the same place along all other axes.
  for name, before, size in _SUB_AXIS.findall(axes):
    factor = int(size or sizes[name])
    after = sizes[name] // (int(before or 1) * factor)
    place = places[list(sizes).index(name)]
    place -= place // after % factor * after
  by_place: dict[tuple[int, ...], list[int]] = {}
  for device, place in zip(devices, places.T, strict=True):
    by_place.setdefault(tuple(place), []).append(int(device))
  return list(by_place.values())


def source_lines(text: str) -> dict[str, str]:
  """Returns 'file:line' for each `stack_frame_id` of a program."""
  section = re.search(r'^FileNames\n(.*?)\n\n', text, re.MULTILINE | re.DOTALL)
  files = dict(re.findall(r'(\d+) "(.*)"', section[1] if section else ''))
  places = {
    place: f'{files[file]}:{line}'
    for place, file, line in re.findall(
      r'(\d+) \{file_name_id=(\d+) function_name_id=\d+ line=(\d+)', text
    )
  }
  frames = re.findall(r'(\d+) \{file_location_id=(\d+) ', text)
  return {frame: places[place] for frame, place in frames}
