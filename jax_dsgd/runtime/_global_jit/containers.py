"""Finds the rows among a step's results, in containers that do not show their type.

A leaf of the state may also be returned as a metric. So the state is the innermost container that
holds all of its returned leaves.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator, Sequence
from typing import Any

from jax_dsgd._internal import dataflow
from jax_dsgd.runtime._global_jit import optimizer
from jax_dsgd.runtime._global_jit.call import Traced


def find_rows(traced: Traced, arguments: list[list[int]]) -> list[bool]:
  """Returns whether each result is a row. `arguments` has the positions of each untyped state."""
  jaxpr, is_row = traced.closed.jaxpr, list(traced.results.is_row)
  paths = [name.split('/') for name in traced.results.names]
  # The results of a marker are the updates, and then the new state.
  states = [
    x.outvars[x.params['structure'].children()[0].num_leaves :]
    for x in jaxpr.eqns
    if x.primitive is optimizer.marker
  ]
  states += [[jaxpr.invars[i] for i in x] for x in arguments]
  for state in states:
    copies = _Copies(state)
    held = copies.run(jaxpr, copies.read(jaxpr.invars))
    pairs = [(leaf, i) for i, found in enumerate(held) for leaf in found]
    if 0 not in dict(pairs) or 2 * len(dict(pairs)) <= len(state):
      continue  # The step drops this state.
    for inside in _innermost(pairs, paths, 0):
      if not any(is_row[i] for _, i in inside):
        # Of two copies of a leaf, the row is the one that is in line with most other leaves.
        shifts = collections.Counter(i - leaf for leaf, i in inside)
        ranked = sorted((shifts[i - leaf], leaf, i) for leaf, i in inside)
        for i in {leaf: i for _, leaf, i in ranked}.values():
          is_row[i] = True
  return is_row


def _innermost(
  pairs: list[tuple[int, int]], paths: list[list[str]], depth: int
) -> Iterator[list[tuple[int, int]]]:
  """Yields the pairs of leaf and result in each innermost container that has every leaf."""
  children = collections.defaultdict(list)
  for leaf, i in pairs:
    if depth < len(paths[i]):
      children[paths[i][depth]].append((leaf, i))
  count = len(dict(pairs))
  complete = [x for x in children.values() if len(dict(x)) == count]
  for child in complete:
    yield from _innermost(child, paths, depth + 1)
  if not complete:
    yield pairs


class _Copies(dataflow.Sets):
  """Finds the leaves of a state from which each value follows, in their shape and dtype."""

  def __init__(self, state: Sequence[Any]):
    super().__init__()
    self._leaves = {id(v): frozenset([i]) for i, v in enumerate(state)}

  def constant(self, atom: Any) -> frozenset[int]:
    return self._leaves.get(id(atom), frozenset())

  def primitive(self, eqn: Any, operands: list[Any]) -> list[frozenset[int]]:
    if eqn.primitive is optimizer.marker:
      return list(map(self.constant, eqn.outvars))
    held = [x for x in zip(eqn.invars, operands, strict=True) if x[1]]
    return [
      self.join([x for u, x in held if _type(u) == _type(v)])
      for v in eqn.outvars
    ]


def _type(v: Any) -> tuple[Any, Any]:
  return getattr(v.aval, 'shape', None), getattr(v.aval, 'dtype', None)
