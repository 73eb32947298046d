"""The task that both libraries train: an MLP that predicts the next byte of a text.

It needs only NumPy. Its 1.1 million parameters are many for its small batches.
"""

from __future__ import annotations

import gzip
import json
import pathlib
import time
from collections.abc import Callable, Iterable

import numpy as np

SITES = 2
BATCH = 32  # per site
CONTEXT = 8
LEARNING_RATE = 1e-3
MOST_STEPS = 1024
TARGET = 2.3  # the test loss

_SHAPES = (128, 32), (32 * CONTEXT, 896), (896, 896), (896, 128)
_EVALUATION = 32  # the fewest steps between two
_TEXT = (
  pathlib.Path(__file__)
  .parents[3]
  .joinpath('jax_dsgd/trainer/data/files/shakespeare_roles.txt.gz')
)
_TEST = 100_000  # bytes


def first_weights() -> list[np.ndarray]:
  """Returns the embedding and three matrices."""
  random = np.random.default_rng(0)
  scales = 1, *(rows**-0.5 for rows, _ in _SHAPES[1:])
  pairs = zip(_SHAPES, scales, strict=True)
  return [random.normal(0, x, shape).astype(np.float32) for shape, x in pairs]


class Data:
  """Windows of a text, whose last byte is the target."""

  def __init__(self):
    text = np.frombuffer(gzip.decompress(_TEXT.read_bytes()), np.uint8) % 128
    self._windows = np.lib.stride_tricks.sliding_window_view(text, CONTEXT + 1)
    self.test = self._windows[-_TEST :: _TEST // 1000].astype(np.int32)

  def read(self, site: int, step: int, examples: int = BATCH) -> np.ndarray:
    """Returns the batch of a site."""
    random = np.random.default_rng((site, step))
    starts = random.integers(
      len(self._windows) - _TEST - CONTEXT, size=examples
    )
    return self._windows[starts].astype(np.int32)


def race(
  steps: Iterable[int],
  period: int,
  train: Callable[[int], object],
  evaluate: Callable[[], float],
) -> None:
  """Trains to the target, and prints each round's end and each loss. Evaluations take no time."""
  start, ends, losses = time.perf_counter(), [], {}
  for i in steps:
    train(i)
    now = time.perf_counter()
    if (i + 1) % period == 0:
      ends.append(now - start)
    if (i + 1) % max(period, _EVALUATION) == 0:
      losses[i + 1] = evaluate()
      start += time.perf_counter() - now
      if losses[i + 1] <= TARGET:
        break
  report(ends=ends, losses=losses)


def report(**fields: object) -> None:
  """Prints a result for the benchmark."""
  print('RESULT', json.dumps(fields), flush=True)
