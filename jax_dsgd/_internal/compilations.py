"""Keeps JAX's persistent compilation cache from slowing or hanging a run that resumes."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from jax_dsgd._internal import paths, shared_folder
from jax_dsgd._internal.unstable import compilation_cache, multihost_utils

_LOG = logging.getLogger('absl')
_CONFIG: Any = jax.config  # Type checkers do not know its attributes.


@functools.cache
def replace_unreadable_entries() -> None:
  """Lets JAX replace an entry that a kill or a full disk has cut short.

  It neither writes entries atomically nor overwrites them, and no public hook sees a failed read.
  """
  try:
    from jax._src import compilation_cache as private
    from jax._src import distributed

    read = private.get_executable_and_time
  except (ImportError, AttributeError):
    return

  def read_or_remove(key: str, *args: Any, **kwargs: Any) -> Any:
    with contextlib.suppress(Exception):  # Of zlib, Zstandard or XLA
      return read(key, *args, **kwargs)
    if distributed.global_state.process_id == 0:  # Only this one writes.
      with contextlib.suppress(OSError, ValueError):
        (paths.of(_CONFIG.jax_compilation_cache_dir) / f'{key}-cache').unlink()
    return None, None

  private.get_executable_and_time = read_or_remove


def turn_off() -> None:
  """Makes this process compile every program."""
  jax.config.update('jax_enable_compilation_cache', False)
  compilation_cache.reset_cache()


@contextlib.contextmanager
def not_stored() -> Iterator[None]:
  """Keeps the programs that compile in this block out of the cache.

  On CPUs, a loaded program may start independent collectives in another order on each device,
  and then hang. With JAX 0.10.2, that of `restore(resize=True)` did so in about one call of 200.
  """
  name = 'jax_persistent_cache_min_compile_time_secs'
  before = getattr(_CONFIG, name)
  jax.config.update(name, float('inf'))
  try:
    yield
  finally:
    jax.config.update(name, before)


def turn_off_among_cpus() -> None:
  """Turns the cache off if several processes compute on CPUs.

  There each process has its own keys, so only process 0 ever loads a program. It then waits in
  a collective while the others compile. Gloo gives up after 30 s, and JAX 0.12.1 hangs.
  """
  if jax.process_count() > 1 and jax.default_backend() == 'cpu':
    turn_off()


def turn_off_unless_shared() -> None:
  """Turns the cache off if some processes cannot read it. All must call this.

  Only process 0 writes entries. If it alone finds one, it skips the compilation, in which GPUs
  share the work of autotuning, and the others wait for its share.
  """
  if jax.process_count() == 1:
    return
  turn_off_among_cpus()
  folder = (
    _CONFIG.jax_enable_compilation_cache and _CONFIG.jax_compilation_cache_dir
  )
  kind = np.array([bool(folder), bool(folder) and paths.is_bucket(folder)])
  kinds = np.asarray(multihost_utils.process_allgather(kind))
  blind = np.flatnonzero((kinds != kinds[0]).any(1)).tolist()
  if not blind and folder and not paths.is_bucket(folder):
    blind = shared_folder.blind_processes(paths.of(folder))
  if blind:
    turn_off()
    if jax.process_index() == 0:
      _LOG.warning(
        'the compilation cache is off, since process %d does not share that of process 0: '
        'set JAX_COMPILATION_CACHE_DIR to one folder that all hosts see',
        blind[0],
      )
