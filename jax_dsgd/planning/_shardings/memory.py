"""The peak memory of a step, from the lifetimes of its arrays.

XLA computes cheap operations again inside their consumers, so their results need
no memory but keep their operands alive. Loops store all that they stack.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import numpy as np

from jax_dsgd.planning._model.hierarchy import COPIES
from jax_dsgd.planning._shardings import choices
from jax_dsgd.planning._shardings.graph import Graph
from jax_dsgd.planning._shardings.layouts import (
  Layout,
  is_in_place,
  local_fraction,
)
from jax_dsgd.planning._shardings.splits import ELEMENTWISE
from jax_dsgd.planning._shardings.step import Array, Instruction

_FUSED = ELEMENTWISE | frozenset(
  'broadcast_in_dim iota pad reshape row slice split squeeze transpose'.split()
)
_MARGIN = 1.25


class Peak(NamedTuple):
  """The memory of a device when it needs the most."""

  state: float  # the arguments, and two moments of each parameter
  temporary: float  # gradients and activations
  arrays: list[Array]  # of which `temporary` is the sum

  @property
  def nbytes(self) -> float:
    """All bytes."""
    return self.state + self.temporary

  @property
  def reserved(self) -> float:
    """The bytes that a device must have, with a margin for XLA's schedule."""
    return self.state + _MARGIN * self.temporary


@dataclasses.dataclass(eq=False)
class _Buffer:
  """The memory of an array, from one instruction to another."""

  array: Array
  nbytes: float
  start: int
  stop: int


def state_bytes(graph: Graph) -> list[np.ndarray]:
  """Returns what each node holds between steps, under each option."""
  held = []
  for node in graph.nodes:
    value = node.operation.results[0]
    copies = COPIES - 1 if value.has_gradient else 1
    is_argument = node.operation.name == 'argument'
    held.append(is_argument * copies * value.nbytes * node.shares)
  return held


def owner(graph: Graph, array: Array) -> tuple[int, tuple[Layout, ...]] | None:
  """Returns the node that decides an array's layout, and that under each option."""
  if array.layout is None:
    return None
  mark, is_after = array.layout
  link = graph.by_key[mark.key]
  node = link.source if is_after == mark.is_backward else link.target
  return node, graph.ends(link, mark.is_backward)[is_after]


def peak(graph: Graph, choice: np.ndarray) -> Peak:
  """Returns the peak memory of a device, for one option per node."""
  buffers = _Lifetimes(graph, choice).buffers
  changes = np.zeros(len(graph.step.instructions) + 1)
  for buffer in buffers:
    changes[buffer.start] += buffer.nbytes
    changes[buffer.stop + 1] -= buffer.nbytes
  used = changes.cumsum()
  time = used.argmax()
  return Peak(
    state=choices.total(state_bytes(graph), {}, choice),
    temporary=float(used[time]),
    arrays=[x.array for x in buffers if x.start <= time <= x.stop],
  )


class _Lifetimes:
  """Runs through a step, and records when each buffer is first and last used."""

  def __init__(self, graph: Graph, choice: np.ndarray):
    self._graph = graph
    self._choice = choice
    self.buffers: list[_Buffer] = []
    # The buffers from which an array is read; none for arguments
    self._sources: dict[Array, frozenset[_Buffer]] = {}
    # The first array with the same contents
    self._originals: dict[Array, Array] = {}
    # The stack of which an array is a row
    self._stacks: dict[Array, Array] = {}
    for time, instruction in enumerate(graph.step.instructions):
      self._run(instruction, time)

  def _run(self, instruction: Instruction, time: int) -> None:
    name, operands, results, _, since = instruction
    sources = frozenset().union(*(self._sources.get(x, ()) for x in operands))
    for buffer in sources:
      buffer.stop = time
    if (same := self._same(instruction)) is not None:
      self._originals[results[0]] = self._originals.get(same, same)
      self._sources[results[0]] = self._sources.get(same, frozenset())
      return
    if name == 'row':
      self._stacks[results[0]] = operands[0]
      self._cast(operands[0], time)
    elif name == 'rows':
      self._stacks[self._originals.get(operands[0], operands[0])] = results[0]

    for result in results:
      nbytes = self._local_bytes(result)
      # An operation on several large operands is stored, which frees them.
      large = [x for x in sources if 2 * x.nbytes >= nbytes]
      if name in _FUSED and len(large) <= 1:
        self._sources[result] = sources
      else:
        buffer = _Buffer(result, nbytes, time if since is None else since, time)
        self.buffers.append(buffer)
        self._sources[result] = frozenset([buffer])

  def _cast(self, stack: Array, time: int) -> None:
    """Adds the copy in bfloat16 that TPU makes of stacked parameters, before their loop."""
    if not self._sources.get(stack) and stack.nbytes == 4 * stack.size:
      self.buffers.append(
        _Buffer(stack, self._local_bytes(stack) / 2, time, time)
      )
      self._sources[stack] = frozenset(self.buffers[-1:])

  def _same(self, instruction: Instruction) -> Array | None:
    """Returns the array whose memory the result has, if there is one."""
    if instruction.name == 'rows':
      (row,) = instruction.operands
      return self._stacks.get(self._originals.get(row, row))
    if instruction.name == 'carry':
      (operand,) = instruction.operands
      sources = self._sources.get(operand, ())
      is_stored = any(x.array.size == operand.size for x in sources)
      return operand if is_stored else None
    if mark := instruction.mark:
      link = self._graph.by_key[mark.key]
      before, after = self._graph.conversion(
        link, mark.is_backward, self._choice
      )
      if is_in_place(before, after):
        return instruction.operands[0]
    return None

  def _local_bytes(self, array: Array) -> float:
    if (found := owner(self._graph, array)) is None:
      return array.nbytes
    node, layouts = found
    return array.nbytes * local_fraction(
      layouts[self._choice[node]], self._graph.axes
    )
