"""Settings of the whole process that make runs start and step sooner. Only commands change them."""

from __future__ import annotations

import ctypes
import importlib.util
import os
import platform
from typing import Any

import jax

from jax_dsgd._internal import compilations

# A workdir may be someone else's, and compiled programs are machine code.
_CACHE = '~/.cache/jax_dsgd/xla'
# From malloc.h
_M_TRIM_THRESHOLD, _M_MMAP_MAX, _M_ARENA_MAX = -1, -4, -8


def cache_compilations(folder: str = _CACHE) -> None:
  """Lets JAX keep compiled programs in a local folder, unless the user has named another.

  All processes must call it, since they must share the cache.
  """
  settings: Any = jax.config  # type checkers do not know its attributes
  if settings.jax_compilation_cache_dir is None:
    folder = os.path.abspath(os.path.expanduser(folder))
    if not os.path.isfile(folder):
      settings.update('jax_compilation_cache_dir', folder)
      settings.update('jax_persistent_cache_min_compile_time_secs', 0.1)
  compilations.replace_unreadable_entries()
  if (
    jax.distributed.is_initialized()
  ):  # Asking for the processes would take the devices.
    compilations.turn_off_unless_shared()


def keep_freed_memory() -> bool:
  """Makes glibc keep what is freed, if JAX computes on CPUs; returns whether it did.

  XLA for CPUs frees its temporary buffer after each step. glibc would return it to
  the kernel, and the next step would fault in every page again. Only the main
  arena can keep large blocks, so call this before JAX starts its threads.
  """
  is_tuned = 'glibc.malloc.' in os.environ.get('GLIBC_TUNABLES', '') or any(
    name.startswith('MALLOC_') for name in os.environ
  )
  has_accelerator = os.environ.get('JAX_PLATFORMS') != 'cpu' and any(
    map(importlib.util.find_spec, ('jax_plugins', 'libtpu'))
  )
  if is_tuned or has_accelerator or platform.libc_ver()[0] != 'glibc':
    return False
  options = {_M_ARENA_MAX: 1, _M_MMAP_MAX: 0, _M_TRIM_THRESHOLD: -1}
  return all(ctypes.CDLL(None).mallopt(*x) for x in options.items())
