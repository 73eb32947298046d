"""Sums by a reduction program: collectives over the levels of a mesh."""

from __future__ import annotations

import builtins
import collections
import itertools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import shards
from jax_dsgd._internal.leaves import PyTree, communicated, merge, to_rows
from jax_dsgd.collectives._axes import (
  Axes,
  axis_names,
  is_emulated,
  vary,
  worker_count,
  worker_index,
)
from jax_dsgd.collectives._reductions import by_dtype, sum


@shards.part_of_exchange
def sum_by_program(tree: PyTree, program: Any, axis_name: Axes) -> PyTree:
  """Sums every communicated leaf over workers, by the collectives of a program.

  Leaves of one dtype share a flat buffer. Emulated workers send nothing, so one
  sum takes the place of all collectives.

  Args:
    tree: this worker's values.
    program: a `planning.Program`.
    axis_name: the workers' axes, from the outermost. Each level of the program
      is one of them, or several that follow each other.

  Raises:
    ValueError: axes that are not the levels of the program.
  """
  levels = _axes_of_levels(program.sizes, axis_name)
  addends = communicated(tree)
  if is_emulated(axis_name) or not jax.tree.leaves(addends):
    return sum(tree, axis_name)

  def run(buffer):
    pieces = to_rows(buffer, program.workers)  # [pieces, entries]
    for instruction, order in zip(
      program.instructions, program.orders, strict=True
    ):
      group = tuple(
        itertools.chain(*(levels[level] for level in instruction.levels))
      )
      pieces = _run(instruction.collective, pieces, group)
      pieces = vary(pieces, axis_name)
      if order is not None:
        pieces = pieces[jnp.array(order)]
    return pieces.reshape(-1)[: buffer.size]

  return merge(by_dtype(run, addends), tree)


def program_messages(tree: PyTree, program: Any) -> list[tuple[str, int, int]]:
  """Returns the collectives of `sum_by_program`: kind, bytes of a worker, size of the group."""
  sizes = collections.Counter()
  for x in jax.tree.leaves(communicated(tree)):
    sizes[x.dtype] += x.size
  piece_bytes = builtins.sum(
    -(-size // program.workers) * dtype.itemsize
    for dtype, size in sizes.items()
  )
  messages = []
  for instruction, pieces in zip(
    program.instructions, program.pieces, strict=True
  ):
    # JAX has no reduction to one worker and no broadcast.
    kind = instruction.collective
    if kind in ('reduce', 'broadcast'):
      kind = 'all-reduce'
    group = math.prod(program.sizes[level] for level in instruction.levels)
    messages.append((kind, pieces * piece_bytes, group))
  return messages


def _run(
  collective: str, pieces: jax.Array, group: tuple[str, ...]
) -> jax.Array:
  """Runs one collective of a program in the groups along these axes.

  Workers that hold nothing in the program hold zeros here. So a broadcast is a
  sum, and those that are idle may add their zeros.
  """
  if collective == 'reduce-scatter':
    return jax.lax.psum_scatter(pieces, group, tiled=True)
  if collective == 'all-gather':
    return jax.lax.all_gather(pieces, group, tiled=True)
  total = jax.lax.psum(pieces, group)
  if collective == 'reduce':
    total = jnp.where(worker_index(group) == 0, total, 0)
  return total


def _axes_of_levels(
  sizes: Sequence[int], axis_name: Axes
) -> list[tuple[str, ...]]:
  """Returns the axes that make up each level."""
  names = axis_names(axis_name)
  counts = [worker_count(name) for name in names]
  if is_emulated(axis_name) and math.prod(counts) == math.prod(sizes):
    return []  # There is one sum over all of them.

  levels = []
  start = 0
  for size in sizes:
    end = start
    while end < len(names) and math.prod(counts[start:end]) < size:
      end += 1
    if math.prod(counts[start:end]) != size:
      break
    levels.append(names[start:end])
    start = end
  if len(levels) < len(sizes) or start < len(names):
    raise ValueError(
      f'program: the workers must be on axes of the sizes {tuple(sizes)}, from the outermost, got '
      f'{dict(zip(names, counts, strict=True))}'
    )
  return levels
