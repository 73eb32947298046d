"""Plans of reductions: the fastest program for some data on given devices."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from jax_dsgd._internal import checks
from jax_dsgd._internal.costs import (
  Instruction,
  Program,
  pieces_sent,
  valid_instructions,
)
from jax_dsgd.planning._model.hierarchy import Hierarchy


class ProgramPlan(NamedTuple):
  """A reduction program and its predicted time.

  Attributes:
    program: for `transforms.mean_over`.
    seconds: what it takes.
  """

  program: Program
  seconds: float


def program_seconds(
  program: Program,
  nbytes: float,
  hierarchy: Hierarchy,
  *,
  group: Sequence[int] | None = None,
  algorithm: str | None = None,
) -> float:
  """Returns the seconds of a reduction program.

  JAX has no reduction to one worker and no broadcast. Both run as an all-reduce
  in all groups, and are priced as such.

  Args:
    program: the program.
    nbytes: the size of the data of one device.
    hierarchy: the devices.
    group: how many units of each level are summed together, as for
      `Hierarchy.seconds`; None for all devices. The levels of the program are
      those where it is above 1.
    algorithm: that of each collective, as for `collective_seconds`; None for the
      fastest.

  Raises:
    ValueError: a program for other sizes.

  >>> nodes = Hierarchy((2, 8), bandwidth=(8e9, 270e9))
  >>> flat = Program((2, 8), [('all-reduce', (0, 1))])
  >>> program_seconds(flat, 8e9, nodes)
  1.875
  >>> layers = [('reduce-scatter', (1,)), ('all-reduce', (0,)), ('all-gather', (1,))]
  >>> round(program_seconds(Program((2, 8), layers), 8e9, nodes), 3)
  0.177
  """
  group = hierarchy.sizes if group is None else tuple(group)
  sizes = tuple(members for members in group if members > 1)
  if sizes != program.sizes:
    raise ValueError(
      f'program_seconds: program must be for the sizes {sizes}, got {program.sizes}'
    )
  return _pricer(nbytes, hierarchy, group, algorithm)(program.instructions)


def plan_program(
  nbytes: float, hierarchy: Hierarchy, *, group: Sequence[int] | None = None
) -> ProgramPlan:
  """Plans the fastest reduction program.

  It compares all programs that cut and join the data at most once per level.

  Args:
    nbytes: the size of the data of one device.
    hierarchy: the devices.
    group: how many units of each level are summed together, as for
      `Hierarchy.seconds`; None for all devices.

  Raises:
    ValueError: a group of one device.

  >>> nodes = Hierarchy((2, 8), latency=1e-5, bandwidth=(8e9, 270e9))
  >>> print(plan_program(1e9, nodes).program)
  reduce-scatter(1), all-reduce(0), all-gather(1)

  Reference: Xie, Norman, Grewe, Vytiniotis, "Synthesizing Optimal Parallelism
    Placement and Reduction Strategies on Hierarchical Systems for Deep
    Learning", arXiv 2110.10548.
  """
  group = hierarchy.sizes if group is None else tuple(group)
  sizes = tuple(members for members in group if members > 1)
  if not sizes:
    raise ValueError(
      f'plan_program: group must have several devices, got {group}'
    )
  seconds = _pricer(nbytes, hierarchy, group, None)
  longest = 2 * len(sizes) - 1
  candidates = valid_instructions(len(sizes), longest, native=True)
  best = min(candidates, key=seconds)
  return ProgramPlan(program=Program(sizes, best), seconds=seconds(best))


def _pricer(
  nbytes: float,
  hierarchy: Hierarchy,
  group: tuple[int, ...],
  algorithm: str | None,
) -> Callable[[Sequence[Instruction]], float]:
  """Returns a function from instructions to seconds. Many programs share an instruction."""
  nbytes = checks.number('nbytes', nbytes, at_least=0)
  levels = [level for level, members in enumerate(group) if members > 1]
  sizes = [group[level] for level in levels]

  @functools.cache
  def price(collective: str, chosen: tuple[int, ...], pieces: int) -> float:
    spans = [1] * len(group)
    for level in chosen:
      spans[levels[level]] = sizes[level]
    if collective in ('reduce', 'broadcast'):
      collective = 'all-reduce'
    data = nbytes * pieces / math.prod(sizes)
    return hierarchy.seconds(collective, data, spans, algorithm=algorithm)

  def seconds(instructions: Sequence[Instruction]) -> float:
    sent = pieces_sent(sizes, instructions)
    return sum(
      price(instruction.collective, instruction.levels, pieces)
      for instruction, pieces in zip(instructions, sent, strict=True)
    )

  return seconds


class TorusPlan(NamedTuple):
  """A grid of devices for the 2-D torus all-reduce.

  Attributes:
    sizes: its rows and columns.
    program: for `transforms.mean_over`, with an axis of the mesh for the rows
      and one for the columns.
    steps: messages that each device sends one after another.
    seconds: what the all-reduce takes.
  """

  sizes: tuple[int, int]
  program: Program
  steps: int
  seconds: float


def plan_torus(
  devices: int, nbytes: float, *, latency: float, bandwidth: float
) -> TorusPlan:
  """Plans the grid on which a 2-D torus all-reduce is the fastest.

      reduce-scatter along the rows, all-reduce along the columns, all-gather along the rows

  Use it for many devices with links that are alike. A grid of X columns and Y
  rows takes 2 (X - 1) + 2 (Y - 1) steps, where a ring takes 2 (X Y - 1), and
  each device sends as much as in a ring.

  Args:
    devices: X Y, the number of devices.
    nbytes: the size of the data of one device.
    latency: seconds before a message starts to arrive.
    bandwidth: bytes per second.

  Raises:
    ValueError: a prime number of devices, which has no grid.

  >>> plan = plan_torus(64, 1e8, latency=1e-5, bandwidth=1e10)
  >>> plan.sizes, plan.steps
  ((8, 8), 28)

  Reference: Mikami, Suganuma, U-chupala, Tanaka, Kageyama, "Massively
    Distributed SGD: ImageNet/ResNet-50 Training in a Flash", arXiv 1811.05233.
  """
  devices = checks.integer('plan_torus: devices', devices, at_least=4)
  grids = [
    (rows, devices // rows)
    for rows in range(2, devices // 2 + 1)
    if devices % rows == 0
  ]
  if not grids:
    raise ValueError(
      f'plan_torus: devices must have rows and columns, got the prime number {devices}'
    )

  def plan(sizes: tuple[int, int]) -> TorusPlan:
    program = torus(*sizes)
    grid = Hierarchy(sizes, latency=latency, bandwidth=bandwidth)
    return TorusPlan(
      sizes=sizes,
      program=program,
      steps=2 * (sizes[0] - 1) + 2 * (sizes[1] - 1),
      seconds=program_seconds(program, nbytes, grid, algorithm='ring'),
    )

  return min(map(plan, grids), key=lambda plan: (plan.seconds, plan.steps))


def torus(rows: int, columns: int) -> Program:
  """Returns the program of the 2-D torus all-reduce, also known as two-level all-reduce.

  Each device reduces a piece of the data in its row, sums it over the column,
  and sends it to its row. On nodes of several devices, a row is a node: then
  each byte leaves the node once.

  Args:
    rows: the number of rows, >= 2.
    columns: the number of devices in a row, >= 2.

  >>> print(torus(8, 4))
  reduce-scatter(1), all-reduce(0), all-gather(1)

  Reference: Mikami et al., "Massively Distributed SGD", arXiv 1811.05233.
  """
  return Program(
    (rows, columns),
    (
      Instruction('reduce-scatter', (1,)),
      Instruction('all-reduce', (0,)),
      Instruction('all-gather', (1,)),
    ),
  )
