"""Sets flags of XLA, and finds a flag of JAX under which a method would be wrong."""

from __future__ import annotations

import concurrent.futures
import functools
import os

import jax


def add_xla_flags(**flags: str) -> None:
  """Adds to `XLA_FLAGS` those flags that the user has not set."""
  own = os.environ.get('XLA_FLAGS', '').strip()
  if own and not own.startswith('--'):  # The name of a file of flags
    with open(own) as file:
      own = ' '.join(file.read().split())
  added = [f'--{x}={value}' for x, value in flags.items() if x not in own]
  os.environ['XLA_FLAGS'] = ' '.join([*added, own]).strip()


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
