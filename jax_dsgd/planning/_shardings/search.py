"""Finds the fastest options of a graph, within a limit of memory."""

from __future__ import annotations

import math

import numpy as np

from jax_dsgd.planning._shardings import choices, memory
from jax_dsgd.planning._shardings.graph import Graph
from jax_dsgd.planning._shardings.layouts import local_fraction, prices
from jax_dsgd.planning._shardings.step import Array

# Seconds per byte: of equally fast plans, the one that needs less memory is
# taken.
_LEAST_PRICE = 1e-18
_BISECTIONS = 10


def choose(graph: Graph, limit: float | None) -> np.ndarray:
  """Returns the option of each node with which a step takes the least time.

  A limit of memory has a price per byte, which rises until the plan fits. If none
  does, the result is the smallest plan that was found.
  """
  start = data_parallel(graph)
  state = memory.state_bytes(graph)
  base = [
    seconds + _LEAST_PRICE * node.operation.results[0].nbytes * node.shares
    for seconds, node in zip(graph.seconds, graph.nodes, strict=True)
  ]
  # The arrays that were alive at the peak of any plan, in a fixed order
  alive: dict[Array, None] = {}
  tried: list[tuple[float, np.ndarray]] = []

  def record(choice):
    peak = memory.peak(graph, choice)
    alive.update(dict.fromkeys(peak.arrays))
    tried.append((peak.reserved, choice))
    return limit is None or peak.reserved <= limit

  def fits_at(price):
    costs = [x + price * held for x, held in zip(base, state, strict=True)]
    for array in alive:
      if found := memory.owner(graph, array):
        node, layouts = found
        shares = np.array([local_fraction(x, graph.axes) for x in layouts])
        costs[node] = costs[node] + price * array.nbytes * shares
    return record(choices.choose(costs, graph.edges, start=start))

  if fits_at(_LEAST_PRICE) or limit is None:
    return tried[0][1]
  record(start)
  # At the highest price, memory is all that counts.
  high = 1e3 * graph.total_seconds(start) / tried[0][0]
  low = high * 1e-6
  fits = any(fits_at(high) for _ in range(3))
  for _ in range(_BISECTIONS if fits else 0):
    middle = math.sqrt(low * high)
    if fits_at(middle):
      high = middle
    else:
      low = middle
  fitting = [choice for nbytes, choice in tried if nbytes <= limit]
  smallest = min(tried, key=lambda x: x[0])[1]
  return min(fitting, key=graph.total_seconds, default=smallest)


def data_parallel(graph: Graph) -> np.ndarray:
  """Returns the options of plain data parallelism: each device has an equal part of the batch."""
  choice = _following_the_batch(graph)
  # What depends only on parameters is free, such as a copy for each device.
  costs = []
  for node, seconds, i in zip(graph.nodes, graph.seconds, choice, strict=True):
    operation = node.operation
    is_free = operation.operands and not operation.results[0].has_data
    is_allowed = bool(is_free) | (np.arange(len(seconds)) == i)
    costs.append(np.where(is_allowed, seconds, np.inf))
  return choices.choose(costs, graph.edges, start=choice)


def _following_the_batch(graph: Graph) -> np.ndarray:
  """Returns options that split the batch and what depends on it, and nothing else."""
  choice = np.zeros(len(graph.nodes), int)
  examples = None
  for i, node in enumerate(graph.nodes):
    operation = node.operation
    if not operation.results[0].has_data:
      continue  # Parameters are whole.
    if operation.name == 'argument':
      wanted = (0,) * len(graph.axes)
      if wanted in node.options:
        # The first such argument is the batch; others may be frozen parameters.
        shape = operation.results[0].shape[:1]
        examples = examples or shape
        choice[i] = node.options.index(wanted) if shape == examples else 0
      continue
    # Follow the operands without moving them, on as many devices as possible.
    cost = node.shares.copy()
    for link in graph.links_to[i]:
      if link.source < i and link.value.has_data:
        layout = graph.nodes[link.source].result()[choice[link.source]]
        latency, per_byte = prices(
          (layout,), node.operand(link.operand), graph.axes
        )
        cost += (latency + per_byte)[0] > 0
    choice[i] = cost.argmin()
  return choice
