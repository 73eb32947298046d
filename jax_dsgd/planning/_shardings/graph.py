"""The graph of decisions: how each operation is split along each axis of the mesh."""

from __future__ import annotations

import collections
import dataclasses
import functools
import itertools
import math
from typing import Any

import numpy as np

from jax_dsgd.planning._shardings import choices
from jax_dsgd.planning._shardings import program as program_lib
from jax_dsgd.planning._shardings import step as step_lib
from jax_dsgd.planning._shardings.layouts import (
  SUM,
  WHOLE,
  Axis,
  Layout,
  is_in_place,
  prices,
)
from jax_dsgd.planning._shardings.program import Operation, Value, copy_of
from jax_dsgd.planning._shardings.splits import parts
from jax_dsgd.planning._shardings.step import Key, Mark

Option = tuple[int | None, ...]
# XLA moves an all-reduce across these.
_VIEWS = ('shared', 'reshape', 'transpose', 'convert_element_type')


class Node:
  """An operation and its options: the number of a split, or None, for each axis of the mesh."""

  def __init__(self, operation: Operation, axes: tuple[Axis, ...]):
    self.operation = operation
    shapes = [value.shape for value in operation.operands]
    result = operation.results[0].shape
    most = tuple(parts(split, shapes, result) for split in operation.splits)
    self.options, self.shares = _options(most, axes)
    if names := operation.axis_names:
      given = [names.index(x.name) if x.name in names else None for x in axes]
      i = self.options.index(tuple(given))
      self.options, self.shares = (
        self.options[i : i + 1],
        self.shares[i : i + 1],
      )

  def operand(self, i: int, *, gradient: bool = False) -> tuple[Layout, ...]:
    """Returns the layout of an operand under each option, or that of its gradient.

    An operand without the split dimension is whole, and its gradient a sum.
    """
    places = tuple(split.operands[i] for split in self.operation.splits)
    return _layouts(self.options, places, SUM if gradient else WHOLE)

  def result(self, *, gradient: bool = False) -> tuple[Layout, ...]:
    """Returns the layout of the results under each option, or that of their gradients."""
    places = tuple(split.result for split in self.operation.splits)
    return _layouts(self.options, places, WHOLE if gradient else SUM)


@functools.lru_cache(maxsize=10_000)
def _options(
  most: tuple[int, ...], axes: tuple[Axis, ...]
) -> tuple[tuple[Option, ...], np.ndarray]:
  """Returns the options that cut evenly, and a device's share of the work under each."""
  options = []
  shares = []
  for option in itertools.product([None, *range(len(most))], repeat=len(axes)):
    pieces = [1] * len(most)
    for split, axis in zip(option, axes, strict=True):
      if split is not None:
        pieces[split] *= axis.size
    if all(n % m == 0 for n, m in zip(most, pieces, strict=True)):
      options.append(option)
      shares.append(1 / math.prod(pieces))
  return tuple(options), np.array(shares)


@functools.lru_cache(maxsize=10_000)
def _layouts(
  options: tuple[Option, ...], places: tuple[int | None, ...], absent: int
) -> tuple[Layout, ...]:
  dimensions = [absent if place is None else place for place in places]
  return tuple(
    tuple(WHOLE if split is None else dimensions[split] for split in option)
    for option in options
  )


@dataclasses.dataclass
class Link:
  """A value that passes from one node to another."""

  value: Value
  source: int
  target: int
  operand: int  # its number among the operands of the target
  key: Key | None  # where its layout can be constrained
  # How often a step passes the value on, and its gradient back
  times: tuple[int, int]
  # How often an all-reduce of the gradient runs, if XLA moves it out of a loop
  sums: int | None = None

  def runs(self, is_backward: bool, before: Layout, after: Layout) -> int:
    """Returns how often a step converts the value or its gradient."""
    if is_backward and self.sums and is_in_place(before, after):
      return self.sums
    return self.times[is_backward]


class Graph:
  """All decisions about a program, with their costs in seconds.

  Args:
    program: a closed jaxpr.
    parameters: how many arguments, from the first, need gradients.
    axes: those to split over.
    flops: operations per second of one device.
    hoists: whether the compiler moves all-reduces out of loops.
  """

  def __init__(
    self,
    program: Any,
    parameters: int,
    axes: tuple[Axis, ...],
    flops: float,
    *,
    hoists: bool,
  ):
    self.axes = axes
    operations = _with_copies(*program_lib.trace(program, parameters))
    self.nodes = [Node(operation, axes) for operation in operations]
    self.links = _links(operations)
    self.by_key = {link.key: link for link in self.links if link.key}
    self.step = step_lib.trace(program, parameters, self.by_key)
    for key, link in self.by_key.items():
      counts = self.step.counts
      link.times = counts[Mark(key, False)], counts[Mark(key, True)]

    self.links_to: list[list[Link]] = [[] for _ in self.nodes]
    for link in self.links:
      self.links_to[link.target].append(link)
    for link in self.links if hoists else ():
      link.sums = self._hoisted(link)
    self.seconds = [
      _passes(links) * node.operation.flops / flops * node.shares
      for node, links in zip(self.nodes, self.links_to, strict=True)
    ]
    # XLA combines the all-reduces of the parameters' gradients, per loop.
    self._combined = collections.Counter(
      link.sums or link.times[1]
      for link in self.links
      if self._ends_weight(link)
    )
    self.edges: choices.Edges = {}
    for link in self.links:
      pair = link.source, link.target
      self.edges[pair] = self.edges.get(pair, 0) + self._prices(link)

  def _hoisted(self, link: Link) -> int | None:
    """Returns how often a loop runs, if a link's gradient only accumulates in it."""
    while len(links := self.links_to[link.source]) == 1:
      source = self.nodes[link.source].operation
      (link,) = links
      if source.name == 'entry' and link.value.shape == source.results[0].shape:
        return link.times[1]
      if source.name not in _VIEWS:
        break
    return None

  def _ends_weight(self, link: Link) -> bool:
    """Whether a link brings a parameter, or a function of parameters, to the data."""
    result = self.nodes[link.target].operation.results[0]
    return result.has_data and not link.value.has_data

  def _prices(self, link: Link) -> np.ndarray:
    """Returns the seconds of the conversions of a value and of its gradient."""
    nbytes = link.value.nbytes
    latency, per_byte = prices(*self.ends(link, False), self.axes)
    total = link.times[0] * (latency + per_byte * nbytes)

    befores, afters = self.ends(link, True)
    latency, per_byte = prices(befores, afters, self.axes)
    runs = link.times[1]
    if link.sums:
      runs = np.array(
        [[link.runs(True, x, y) for y in afters] for x in befores]
      )
    if not link.value.has_data:
      latency = latency / max(self._combined[link.sums or link.times[1]], 1)
    total = total + (runs * (latency + per_byte * nbytes)).T
    # Of equal plans, take one whose conversions can be enforced.
    return total if link.key else total * (1 + 1e-6)

  def ends(
    self, link: Link, is_backward: bool
  ) -> tuple[tuple[Layout, ...], tuple[Layout, ...]]:
    """Returns the layouts of a value or its gradient before and after a link, by option."""
    source = self.nodes[link.source].result(gradient=is_backward)
    target = self.nodes[link.target].operand(link.operand, gradient=is_backward)
    return (target, source) if is_backward else (source, target)

  def conversion(
    self, link: Link, is_backward: bool, choice: np.ndarray
  ) -> tuple[Layout, Layout]:
    """Returns from which layout to which a value or its gradient is converted."""
    before, after = self.ends(link, is_backward)
    i = choice[link.source]
    j = choice[link.target]
    return (before[j], after[i]) if is_backward else (before[i], after[j])

  def total_seconds(self, choice: np.ndarray) -> float:
    """Returns the seconds of a step, for one option per node."""
    return choices.total(self.seconds, self.edges, choice)


def _passes(links: list[Link]) -> int:
  """Returns how often an operation runs, or computes the gradient of an operand."""
  forward = max((link.times[0] for link in links), default=0)
  return forward + sum(link.times[1] for link in links)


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
      if source == target:
        continue
      producer = operations[source]
      key = None
      if operation.place is not None:
        key = operation.place, number
      elif operation.name == 'shared' and producer.place is not None:
        key = producer.place, ~producer.results.index(value)
      times = max(producer.times, operation.times)
      both = times, times * value.has_gradient
      links.append(Link(value, source, target, number, key, both))
  return links


def _with_copies(
  operations: list[Operation], results: list[Value]
) -> list[Operation]:
  """Adds a copy of each value that several operations use, and one of each result.

  So a layout that several operations need is made once.
  """
  uses = collections.Counter(
    value for operation in operations for value in operation.operands
  )

  copies: dict[Value, Value] = {}
  complete = []
  for operation in operations:
    operands = [copies.get(value, value) for value in operation.operands]
    complete.append(dataclasses.replace(operation, operands=operands))
    for value in operation.results:
      if uses[value] > 1:
        copy = copy_of(value, 'shared')
        complete.append(copy)
        copies[value] = copy.results[0]
  return complete + [
    copy_of(copies.get(value, value), 'result', place=~i)
    for i, value in enumerate(results)
    if value.varies
  ]
