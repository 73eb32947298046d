"""Which leaves of a tree a mean sends together."""

from __future__ import annotations

import fnmatch
import numbers
from collections.abc import Sequence

import jax
import numpy as np

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

Buckets = Sequence[Sequence[int | str]]


def require_buckets(buckets: Buckets) -> None:
  """Raises unless the argument is lists of leaf numbers and patterns."""

  def is_list(x):
    return isinstance(x, (list, tuple, range, np.ndarray)) and len(x) > 0

  def is_entry(x):
    return isinstance(x, (numbers.Integral, str)) and not isinstance(x, bool)

  if not is_list(buckets) or not all(
    is_list(bucket) and all(map(is_entry, bucket)) for bucket in buckets
  ):
    raise ValueError(
      'mean_over: buckets must be nonempty lists of leaf numbers or patterns, such as the '
      f'field `buckets` of planning.plan_schedule, got {buckets!r}'
    )


def leaf_numbers(buckets: Buckets, tree: PyTree) -> list[list[int]]:
  """Returns the numbers of the leaves in each bucket.

  Raises:
    ValueError: an entry without a leaf, or a leaf that is not in exactly one
      bucket.
  """
  names = [
    leaves.leaf_name(path) for path, _ in jax.tree.leaves_with_path(tree)
  ]

  def leaves_of(entry):
    if isinstance(entry, str):
      found = [i for i, x in enumerate(names) if fnmatch.fnmatchcase(x, entry)]
    else:
      found = [int(entry)] if 0 <= entry < len(names) else []
    if not found:
      raise ValueError(
        f'mean_over: buckets must name some of the {len(names)} leaves that are sent, by their '
        f'number from 0 or a pattern of their path, got {entry!r}'
      )
    return found

  members = [
    sorted({i for entry in bucket for i in leaves_of(entry)})
    for bucket in buckets
  ]
  counts = np.bincount(np.concatenate(members), minlength=len(names))
  for i in np.flatnonzero(counts != 1):
    raise ValueError(
      f'mean_over: leaf {i}, {names[i]!r}, must be in exactly one of the buckets, got '
      f'{counts[i]}'
    )
  return members
