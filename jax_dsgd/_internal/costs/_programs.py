"""Reduction programs: short lists of collectives that together sum over all workers."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from jax_dsgd._internal import checks

_SUMS = ('all-reduce', 'reduce-scatter', 'reduce')
_COLLECTIVES = (*_SUMS, 'all-gather', 'broadcast')
# Those that JAX has: the others run as an all-reduce.
_NATIVE = ('all-reduce', 'reduce-scatter', 'all-gather')

# What each worker holds: for each piece of the data a set of contributors, as
# bits; 0 for a piece that it does not hold.
_State = tuple[tuple[int, ...], ...]
_Groups = tuple[tuple[int, ...], ...]


class Instruction(NamedTuple):
  """One collective of a reduction program, in all groups at once.

  A group has the workers that differ only in their places at these levels. So
  the level (1,) of nodes with 8 devices means inside each node, and (0,) across
  nodes, between devices with the same place in their nodes.

  Attributes:
    collective: 'all-reduce', 'reduce-scatter', 'all-gather', 'reduce' to the
      first worker of the group, or 'broadcast' from it.
    levels: consecutive levels, counted from the outermost, 0.
    masters: whether only the first worker of each unit below these levels takes
      part.
  """

  collective: str
  levels: tuple[int, ...]
  masters: bool = False

  def __str__(self) -> str:
    levels = ', '.join(map(str, self.levels))
    return f'{self.collective}({levels}{"; masters" if self.masters else ""})'


@dataclasses.dataclass(frozen=True)
class Program:
  """A reduction program: after its last instruction, all workers hold the sum.

  It is played when it is made, so that every program is right. For
  `transforms.mean_over`.

  Attributes:
    sizes: the number of units at each level, from the outermost: (2, 8) for two
      nodes of eight workers.
    instructions: the collectives, in order.

  Raises:
    ValueError: sizes below 2; an instruction that cannot run, such as one that
      counts a contribution twice; a program after which a worker lacks the sum.

  >>> two_level = Program((2, 8), (
  ...   Instruction('reduce-scatter', (1,)),
  ...   Instruction('all-reduce', (0,)),
  ...   Instruction('all-gather', (1,)),
  ... ))
  >>> print(two_level)
  reduce-scatter(1), all-reduce(0), all-gather(1)
  >>> Program((2, 8), (Instruction('all-reduce', (1,)), Instruction('all-reduce', (0, 1))))
  Traceback (most recent call last):
  ValueError: Program: instructions[1] must not count a contribution twice, got all-reduce(0, 1)

  Reference: Xie, Norman, Grewe, Vytiniotis, "Synthesizing Optimal Parallelism
    Placement and Reduction Strategies on Hierarchical Systems for Deep
    Learning", arXiv 2110.10548. The rules of the language are a reconstruction.
  """

  sizes: tuple[int, ...]
  instructions: tuple[Instruction, ...]

  def __post_init__(self):
    sizes = checks.integers('Program: sizes', self.sizes, at_least=2)
    if not sizes:
      raise ValueError('Program: sizes must have at least one level, got ()')
    instructions = tuple(Instruction(*step) for step in self.instructions)
    object.__setattr__(self, 'sizes', sizes)
    object.__setattr__(self, 'instructions', instructions)

    # Which programs are right does not depend on the sizes: play with pairs.
    levels = len(sizes)
    state = _start(levels)
    for i, instruction in enumerate(instructions):
      where = f'Program: instructions[{i}]'
      checks.choice(f'{where}.collective', instruction.collective, _COLLECTIVES)
      possible = _groupings(levels)
      if instruction[1:] not in possible:
        raise ValueError(
          f'{where}.levels must be consecutive levels of {levels}, got {instruction}'
        )
      state = _play(state, possible[instruction[1:]], instruction.collective)
      if isinstance(state, str):
        raise ValueError(f'{where} must {state}, got {instruction}')
    if state != _goal(levels):
      raise ValueError(
        f'Program: instructions must leave the sum on all workers, got {self}'
      )

  def __str__(self) -> str:
    return ', '.join(map(str, self.instructions))

  @property
  def workers(self) -> int:
    """The number of workers."""
    return math.prod(self.sizes)

  @functools.cached_property
  def pieces(self) -> tuple[int, ...]:
    """For each instruction, how many pieces a worker sends, of `workers` that make up its data."""
    return pieces_sent(self.sizes, self.instructions)

  @functools.cached_property
  def orders(self) -> tuple[tuple[int, ...] | None, ...]:
    """For each instruction, how to sort the pieces that it leaves; None if they are sorted.

    The data are cut into one piece per worker. A reduce-scatter leaves a run of
    pieces on each worker, and an all-gather joins those of its group.
    """
    held = np.tile(np.arange(self.workers), (self.workers, 1))
    orders = []
    for instruction in self.instructions:
      held = _move(held, self.sizes, instruction)
      order = np.argsort(held[0])
      held = held[:, order]
      is_sorted = (order == np.arange(order.size)).all()
      orders.append(None if is_sorted else tuple(order.tolist()))
    return tuple(orders)


def pieces_sent(
  sizes: Sequence[int], instructions: Sequence[Instruction]
) -> tuple[int, ...]:
  """Returns for each instruction how many pieces a worker sends, see `Program.pieces`."""
  held = math.prod(sizes)
  pieces = []
  for instruction in instructions:
    pieces.append(held)
    members = math.prod(sizes[level] for level in instruction.levels)
    if instruction.collective == 'reduce-scatter':
      held //= members
    elif instruction.collective == 'all-gather':
      held *= members
  return tuple(pieces)


def _move(
  held: np.ndarray, sizes: tuple[int, ...], instruction: Instruction
) -> np.ndarray:
  """Returns the pieces that each worker holds after an instruction, [workers, pieces]."""
  if instruction.collective not in ('reduce-scatter', 'all-gather'):
    return held
  # Bring the workers of a group together: [others, members, pieces].
  first = instruction.levels[0]
  last = instruction.levels[-1] + 1
  outer = math.prod(sizes[:first])
  members = math.prod(sizes[first:last])
  grouped = held.reshape(outer, members, -1, held.shape[1]).swapaxes(1, 2)
  if instruction.collective == 'all-gather':
    joined = grouped.reshape(*grouped.shape[:2], 1, -1)
    moved = np.broadcast_to(joined, (*grouped.shape[:3], joined.shape[-1]))
  else:
    runs = grouped.reshape(*grouped.shape[:3], members, -1)
    own = np.arange(members)
    moved = runs[:, :, own, own]
  return moved.swapaxes(1, 2).reshape(len(held), -1)


def enumerate_programs(
  sizes: Sequence[int], length: int, *, native: bool = False
) -> list[Program]:
  """Returns all reduction programs up to a length, the shortest first.

  Programs in which an instruction changes nothing are left out.

  Args:
    sizes: the number of units at each level, from the outermost.
    length: the largest number of instructions.
    native: whether to leave out instructions that JAX runs as an all-reduce:
      'reduce', 'broadcast', and those of masters only.

  >>> for program in enumerate_programs((2, 8), 2):
  ...   print(program)
  all-reduce(0, 1)
  all-reduce(0), all-reduce(1)
  reduce-scatter(0, 1), all-gather(0, 1)
  reduce(0, 1), broadcast(0, 1)
  all-reduce(1), all-reduce(0)

  Reference: Xie et al., arXiv 2110.10548.
  """
  sizes = tuple(sizes)
  length = checks.integer('enumerate_programs: length', length)
  return [
    Program(sizes, instructions)
    for instructions in valid_instructions(len(sizes), length, native)
  ]


@functools.cache
def valid_instructions(
  levels: int, length: int, native: bool
) -> tuple[tuple[Instruction, ...], ...]:
  """Returns the instructions of all programs for a number of levels, the shortest first."""
  goal = _goal(levels)
  found = []
  unfinished: list[tuple[tuple[Instruction, ...], _State]]
  unfinished = [((), _start(levels))]
  for _ in range(length):
    longer = []
    for instructions, state in unfinished:
      for instruction, new_state in _successors(levels, state, native):
        program = (*instructions, instruction)
        if new_state == goal:
          found.append(program)
        else:
          longer.append((program, new_state))
    unfinished = longer
  return tuple(found)


# The rules, played with two units at each level


def _start(levels: int) -> _State:
  """Every worker holds its own contribution to each piece."""
  workers = 2**levels
  return tuple((1 << worker,) * workers for worker in range(workers))


def _goal(levels: int) -> _State:
  """Every worker holds each piece, with all contributions."""
  workers = 2**levels
  return (((1 << workers) - 1,) * workers,) * workers


@functools.cache
def _groupings(levels: int) -> dict[tuple[tuple[int, ...], bool], _Groups]:
  """Returns the groups of workers, by the levels and whether only masters take part."""
  places = list(itertools.product(range(2), repeat=levels))
  groupings = {}
  for first, last in itertools.combinations(range(levels + 1), 2):
    for masters in (False, True):
      if masters and last == levels:
        continue  # Every worker is a unit of its own.
      groups: dict[Any, list[int]] = {}
      for worker, place in enumerate(places):
        if not masters or not any(place[last:]):
          groups.setdefault(place[:first] + place[last:], []).append(worker)
      key = (tuple(range(first, last)), masters)
      groupings[key] = tuple(tuple(group) for group in groups.values())
  return groupings


@functools.cache
def _successors(
  levels: int, state: _State, native: bool
) -> tuple[tuple[Instruction, _State], ...]:
  """Returns the instructions that change a state, and the states after them."""

  def changes() -> Iterator[tuple[Instruction, _State]]:
    for (chosen, masters), groups in _groupings(levels).items():
      if native and masters:
        continue
      for collective in _NATIVE if native else _COLLECTIVES:
        new_state = _play(state, groups, collective)
        if not isinstance(new_state, str) and new_state != state:
          yield Instruction(collective, chosen, masters), new_state

  return tuple(changes())


def _play(state: _State, groups: _Groups, collective: str) -> _State | str:
  """Returns the state after a collective, or the rule that it breaks."""
  new_state = list(state)
  for group in groups:
    members = [state[worker] for worker in group]
    results = _play_group(members, collective)
    if isinstance(results, str):
      return results
    for worker, result in zip(group, results, strict=True):
      new_state[worker] = result
  return tuple(new_state)


def _play_group(
  members: list[tuple[int, ...]], collective: str
) -> list[tuple[int, ...]] | str:
  """Returns what the members of one group hold after a collective, or the rule it breaks."""
  count = len(members)
  held = [[i for i, who in enumerate(member) if who] for member in members]
  nothing = (0,) * len(members[0])
  if collective == 'broadcast':
    if not held[0] or any(held[1:]):
      return 'find data on the first worker of each group only'
    return [members[0]] * count
  if not all(held):
    return 'find data on every worker of each group'

  if collective == 'all-gather':
    if len(set(itertools.chain(*held))) < sum(map(len, held)):
      return 'join different pieces'
    if len({len(pieces) for pieces in held}) > 1:
      return 'join equally many pieces of each worker'
    return [tuple(map(sum, zip(*members, strict=True)))] * count

  # The others add up contributions.
  if any(pieces != held[0] for pieces in held):
    return 'add the same pieces of each worker'
  total = []
  for contributions in zip(*members, strict=True):
    union = functools.reduce(int.__or__, contributions)
    if union != sum(contributions):
      return 'not count a contribution twice'
    total.append(union)
  if collective == 'all-reduce':
    return [tuple(total)] * count
  if collective == 'reduce':
    return [tuple(total)] + [nothing] * (count - 1)
  if len(held[0]) % count:
    return 'find a piece for each worker'
  run = len(held[0]) // count
  return [
    tuple(
      who if piece in held[0][i * run : (i + 1) * run] else 0
      for piece, who in enumerate(total)
    )
    for i in range(count)
  ]
