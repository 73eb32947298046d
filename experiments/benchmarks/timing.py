"""Seconds of programs that take turns, so that other work on the machine slows all of them."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

import jax


def fastest(*programs: Callable[[], Any], repeats: int) -> list[float]:
  """Returns the least seconds of each program, after a first call that compiles."""
  return [min(x) for x in _in_turns(programs, repeats)]


def paired(
  baseline: Callable[[], Any], program: Callable[[], Any], *, repeats: int
) -> tuple[float, float, float]:
  """Returns the least seconds of both, and the median over turns of program / baseline.

  The ratio of the least seconds would depend on which of them met the machine's
  fastest moment.
  """
  first, second = _in_turns([baseline, program], repeats)
  ratio = statistics.median(y / x for x, y in zip(first, second, strict=True))
  return min(first), min(second), ratio


def _in_turns(
  programs: Sequence[Callable[[], Any]], repeats: int
) -> list[list[float]]:
  seconds: list[list[float]] = [[] for _ in programs]
  for _ in range(repeats + 1):
    for program, measured in zip(programs, seconds, strict=True):
      start = time.perf_counter()
      jax.block_until_ready(program())
      measured.append(time.perf_counter() - start)
  return [measured[1:] for measured in seconds]
