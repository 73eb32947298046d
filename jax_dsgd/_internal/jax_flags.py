"""Finds an upgrade flag of JAX under which a method would be wrong without an error."""

from __future__ import annotations

import concurrent.futures
import functools

import jax


def check_scan3_flag(where: str) -> None:
  """Raises `ValueError` if `jax.lax.scan` loses its carry, as in JAX 0.12 under `jax_scan3`."""
  if jax.config.values.get('jax_scan3') and not _scan_counts():
    raise ValueError(
      f'{where}: jax_scan3 must be off in JAX {jax.__version__}, where it makes lax.scan return '
      'its initial carry'
    )


@functools.cache
def _scan_counts() -> bool:
  @jax.jit
  def count():
    return jax.lax.scan(lambda x, _: (x + 1, None), 0, length=2)[0]

  # Another thread is outside of the current trace.
  with concurrent.futures.ThreadPoolExecutor(1) as pool:
    return pool.submit(lambda: int(count())).result() == 2
