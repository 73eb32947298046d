"""The graph of decisions: how each operation is split along each axis of the mesh."""

from __future__ import annotations

import dataclasses
import itertools
import math

import numpy as np

from jax_dsgd.planning._model.hierarchy import COPIES
from jax_dsgd.planning._shardings import choices
from jax_dsgd.planning._shardings.layouts import (
  SUM,
  WHOLE,
  Axis,
  Layout,
  prices,
)
from jax_dsgd.planning._shardings.program import Operation, Value, copy_of
from jax_dsgd.planning._shardings.splits import parts

# Seconds per byte: of equally fast plans, the one that needs less memory is
# taken.
_LEAST_PRICE = 1e-18
_PRODUCTS = ('dot_general', 'conv_general_dilated')


class Node:
  """An operation and its options: the number of a split, or None, for each axis of the mesh."""

  def __init__(self, operation: Operation, axes: tuple[Axis, ...]):
    self.operation = operation
    shapes = [value.shape for value in operation.operands]
    result = operation.results[0].shape
    splits = operation.splits
    most = [parts(split, shapes, result) for split in splits]
    self.options = []
    for option in itertools.product(
      [None, *range(len(splits))], repeat=len(axes)
    ):
      pieces = [1] * len(splits)
      for split, axis in zip(option, axes, strict=True):
        if split is not None:
          pieces[split] *= axis.size
      if all(n % m == 0 for n, m in zip(most, pieces, strict=True)):
        self.options.append(option)
    self.shares = np.array(
      [
        1
        / math.prod(
          axis.size
          for split, axis in zip(option, axes, strict=True)
          if split is not None
        )
        for option in self.options
      ]
    )

  def operand(self, i: int, *, gradient: bool = False) -> tuple[Layout, ...]:
    """Returns the layout of an operand under each option, or that of its gradient.

    An operand without the split dimension is whole, and its gradient a sum.
    """
    places = [split.operands[i] for split in self.operation.splits]
    return self._layouts(places, SUM if gradient else WHOLE)

  def result(self, *, gradient: bool = False) -> tuple[Layout, ...]:
    """Returns the layout of the results under each option, or that of their gradients."""
    places = [split.result for split in self.operation.splits]
    return self._layouts(places, WHOLE if gradient else SUM)

  def _layouts(
    self, places: list[int | None], absent: int
  ) -> tuple[Layout, ...]:
    dimensions = [absent if place is None else place for place in places]
    return tuple(
      tuple(WHOLE if split is None else dimensions[split] for split in option)
      for option in self.options
    )

  def seconds(self, flops: float) -> np.ndarray:
    """Returns the seconds of the operation and of its gradients, under each option."""
    operation = self.operation
    passes = 1 + sum(value.has_gradient for value in operation.operands)
    if operation.is_recomputed:
      passes += 1
    return operation.times * passes * operation.flops / flops * self.shares

  def nbytes(self) -> np.ndarray:
    """Returns the bytes that a device remembers because of this operation, under each option.

    These are arguments, with gradients and moments, and the results of products.
    """
    value = self.operation.results[0]
    if self.operation.name == 'argument':
      copies = COPIES if value.has_gradient else 1
    elif self.operation.is_recomputed or self.operation.name not in _PRODUCTS:
      copies = 0
    else:
      copies = self.operation.times if value.has_gradient else 0
    return copies * value.nbytes * self.shares


@dataclasses.dataclass
class Link:
  """A value that passes from one node to another."""

  value: Value
  source: int
  target: int
  operand: int  # its number among the operands of the target
  times: int  # per step, in a loop


class Graph:
  """All decisions about a program, with their costs in seconds."""

  def __init__(
    self,
    operations: list[Operation],
    results: list[Value],
    axes: tuple[Axis, ...],
    flops: float,
  ):
    self.axes = axes
    operations = _with_copies(operations, results)
    self.nodes = [Node(operation, axes) for operation in operations]
    self.links = _links(operations)
    self.links_to: list[list[Link]] = [[] for _ in self.nodes]
    for link in self.links:
      self.links_to[link.target].append(link)
    self.seconds = [node.seconds(flops) for node in self.nodes]
    self.nbytes = [node.nbytes() for node in self.nodes]
    self.edges: choices.Edges = {}
    for link in self.links:
      pair = link.source, link.target
      self.edges[pair] = self.edges.get(pair, 0) + self._prices(link)

  def _prices(self, link: Link) -> np.ndarray:
    """Returns the seconds of the conversions of a value and of its gradient."""
    source = self.nodes[link.source]
    target = self.nodes[link.target]
    latency, per_byte = prices(
      source.result(), target.operand(link.operand), self.axes
    )
    total = latency + per_byte * link.value.nbytes
    if link.value.has_gradient:
      latency, per_byte = prices(
        target.operand(link.operand, gradient=True),
        source.result(gradient=True),
        self.axes,
      )
      total = total + (latency + per_byte * link.value.nbytes).T
    return total * link.times

  def conversions(
    self, link: Link, choice: np.ndarray
  ) -> list[tuple[Layout, Layout]]:
    """Returns from which layout to which a value is converted, and then its gradient, if any."""
    source = self.nodes[link.source]
    target = self.nodes[link.target]
    i = choice[link.source]
    j = choice[link.target]
    pairs = [(source.result()[i], target.operand(link.operand)[j])]
    if link.value.has_gradient:
      gradient = target.operand(link.operand, gradient=True)[j]
      pairs.append((gradient, source.result(gradient=True)[i]))
    return pairs

  def choose(self, memory: float | None) -> np.ndarray:
    """Returns the option of each node with which a step takes the least time.

    A limit of memory has a price per byte, which rises until the plan fits.
    """
    start = self.data_parallel()

    def choose_at(price: float) -> np.ndarray:
      costs = [
        seconds + price * nbytes
        for seconds, nbytes in zip(self.seconds, self.nbytes, strict=True)
      ]
      return choices.choose(costs, self.edges, starts=[start])

    choice = choose_at(_LEAST_PRICE)
    if memory is None or self.memory(choice) <= memory:
      return choice
    # At the highest price, memory is all that counts.
    high = 1e3 * self.total_seconds(start) / memory
    low = high * 1e-9
    smallest = choose_at(high)
    fitting = [
      choice for choice in (smallest, start) if self.memory(choice) <= memory
    ]
    for _ in range(12 if fitting else 0):
      middle = math.sqrt(low * high)
      choice = choose_at(middle)
      if self.memory(choice) <= memory:
        fitting.append(choice)
        high = middle
      else:
        low = middle
    return min(fitting, key=self.total_seconds, default=smallest)

  def data_parallel(self) -> np.ndarray:
    """Returns the options of plain data parallelism: each device has an equal part of the batch."""
    choice = np.zeros(len(self.nodes), int)
    for i, node in enumerate(self.nodes):
      if node.operation.name == 'argument':
        # Parameters are whole, and other arguments split along the batch.
        is_parameter = node.operation.results[0].has_gradient
        wanted = (None if is_parameter else 0,) * len(self.axes)
        if wanted in node.options:
          choice[i] = node.options.index(wanted)
        continue
      # Follow the operands without moving them, on as many devices as possible.
      cost = node.shares.copy()
      for link in self.links_to[i]:
        if link.source < i:
          layout = self.nodes[link.source].result()[choice[link.source]]
          latency, per_byte = prices(
            (layout,), node.operand(link.operand), self.axes
          )
          cost += (latency + per_byte)[0] > 0
      choice[i] = cost.argmin()
    return choice

  def total_seconds(self, choice: np.ndarray) -> float:
    """Returns the seconds of a step, for one option per node."""
    return float(
      sum(cost[i] for cost, i in zip(self.seconds, choice, strict=True))
      + sum(cost[choice[i], choice[j]] for (i, j), cost in self.edges.items())
    )

  def memory(self, choice: np.ndarray) -> float:
    """Returns the bytes that a device needs, for one option per node."""
    return float(
      sum(nbytes[i] for nbytes, i in zip(self.nbytes, choice, strict=True))
    )


def _links(operations: list[Operation]) -> list[Link]:
  """Returns the values that pass between operations."""
  sources = {
    value: i
    for i, operation in enumerate(operations)
    for value in operation.results
  }
  links = []
  for target, operation in enumerate(operations):
    for number, value in enumerate(operation.operands):
      source = sources.get(value, target)
      if source != target:
        times = max(operations[source].times, operation.times)
        links.append(Link(value, source, target, number, times))
  return links


def _with_copies(
  operations: list[Operation], results: list[Value]
) -> list[Operation]:
  """Adds a copy of each value that several operations use, and one of each result.

  So a layout that several operations need is made once.
  """
  uses: dict[Value, int] = {}
  for operation in operations:
    for value in operation.operands:
      uses[value] = uses.get(value, 0) + 1
  copies: dict[Value, Value] = {}
  complete = []
  for operation in operations:
    operands = [copies.get(value, value) for value in operation.operands]
    complete.append(dataclasses.replace(operation, operands=operands))
    for value in operation.results:
      if uses.get(value, 0) > 1:
        copy = copy_of(value)
        complete.append(copy)
        copies[value] = copy.results[0]
  return complete + [
    copy_of(copies.get(value, value), 'result', place=~i)
    for i, value in enumerate(results)
    if value.varies
  ]
