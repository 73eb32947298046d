"""Data of several processes that end at the same step."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import TypeVar

import jax
import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd._internal.unstable import multihost_utils

Batch = TypeVar('Batch')


def until_shortest(
  batches: Iterable[Batch], *, ahead: int = 16
) -> Iterator[Batch]:
  """Yields the batches of this process, as long as all processes have some.

  Where one process has fewer batches than the others, these would wait for it
  in a collective forever.

  Args:
    batches: those of this process.
    ahead: how many batches to read before the processes tell each other how
      many they have. They are kept in memory.

  >>> list(until_shortest(range(3), ahead=2))
  [0, 1, 2]
  """
  ahead = checks.integer('until_shortest: ahead', ahead)
  iterator = iter(batches)
  count = ahead
  while count == ahead:
    block = list(itertools.islice(iterator, ahead))
    count = len(block)
    if jax.process_count() > 1:
      counts = multihost_utils.process_allgather(np.int32(count))
      count = int(np.min(counts))
    yield from block[:count]
