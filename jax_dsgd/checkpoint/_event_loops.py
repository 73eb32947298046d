"""Keeps the reads and writes of Orbax from outliving their event loop.

Orbax gathers them in a new loop, and closes it at the first error. TensorStore then
reports each unfinished one to the closed loop, as an unraisable "Event loop is
closed", and may still write to a folder that the next save replaces.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Coroutine
from typing import Any

# Seconds that the other operations get after an error, before they are canceled
_TIMEOUT = 10


@functools.cache
def drain_on_error() -> None:
  """Makes Orbax end the other tasks of a loop before it raises an error.

  Orbax has no option for this, so its `run_sync` is wrapped, once per process.
  Calls that succeed are unchanged.
  """
  try:
    from orbax.checkpoint._src import asyncio_utils

    run_sync = asyncio_utils.run_sync
  except (ImportError, AttributeError):  # It is private, and may move.
    return

  @functools.wraps(run_sync)
  def run_and_drain(
    coro: Coroutine[Any, Any, Any], *args: Any, **kwargs: Any
  ) -> Any:
    return run_sync(_drained(coro), *args, **kwargs)

  asyncio_utils.run_sync = run_and_drain


async def _drained(coroutine: Coroutine[Any, Any, Any]) -> Any:
  """Awaits a coroutine. If it fails, ends the tasks that it leaves behind."""
  earlier = asyncio.all_tasks()
  try:
    return await coroutine
  except Exception:
    # Wait before canceling, which does not stop a write that has begun.
    await _wait_for_tasks(earlier)
    for task in asyncio.all_tasks() - earlier:
      task.cancel()
    await _wait_for_tasks(earlier)
    raise


async def _wait_for_tasks(excluded: set[asyncio.Task[Any]]) -> None:
  """Waits up to the timeout for the loop's tasks, and for those that they start."""
  loop = asyncio.get_running_loop()
  deadline = loop.time() + _TIMEOUT
  while (tasks := asyncio.all_tasks() - excluded) and loop.time() < deadline:
    await asyncio.wait(tasks, timeout=deadline - loop.time())
