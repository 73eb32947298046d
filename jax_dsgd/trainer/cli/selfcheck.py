"""Checks the library on this machine's accelerators.

  jax-dsgd selfcheck

Each of the six methods and each kernel runs on the local devices and on the CPU.
The report has the relative error between both, and the time over that of the plain
update; attention is timed against XLA's own. The exit status is 1 if a check
fails. Paste the report into a bug report.
"""

from __future__ import annotations

import importlib.metadata
import platform
import warnings
from collections.abc import Sequence

import jax
from absl import flags, logging

import jax_dsgd
from jax_dsgd._internal import checks
from jax_dsgd.trainer import selfcheck
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import errors

flags.DEFINE_list('checks', [], 'Run only these, by the names in the report.')


def main(argv: Sequence[str]) -> int:
  """Prints the report, and returns the exit status."""
  if len(argv) > 1:
    raise errors.ConfigError(f'selfcheck takes no arguments, got {argv[1]}')
  try:
    jax.devices('cpu')
  except RuntimeError as error:
    raise errors.ConfigError(
      f'selfcheck needs the CPU too, as in JAX_PLATFORMS=cuda,cpu: {error}'
    ) from error
  devices = jax.local_devices()
  workers = selfcheck.workers_on(devices)
  names = [*selfcheck.methods(), selfcheck.ATTENTION]
  with errors.config_errors('--checks'):
    for name in flags.FLAGS.checks:
      checks.choice('a check', name, names)

  versions = (
    f'{x} {importlib.metadata.version(x)}' for x in ('jax', 'jaxlib', 'optax')
  )
  print(f'jax_dsgd {jax_dsgd.__version__}', *versions, sep=', ')
  print(
    f'Python {platform.python_version()}, {platform.system()} {platform.machine()}, '
    f'{len(devices)} x {devices[0].device_kind}, {workers.count} workers'
  )
  if devices[0].platform == 'cpu':
    print(
      'JAX found no accelerator, so this compares two programs for the CPU.'
    )
  print(f'\n{"check":20} {"result":6} {"error":>8} {"time / plain":>13}')
  failed = 0
  with warnings.catch_warnings():
    warnings.filterwarnings('ignore', 'gathering')  # Bytes do not matter here.
    for x in selfcheck.run(workers, flags.FLAGS.checks):
      failed += not x.is_right
      verdict = 'ok' if x.is_right else 'FAILED'
      figures = x.problem or f'{x.error:8.1e} {x.slowdown:13.2f}'
      print(f'{x.name:20} {verdict:6} {figures}', flush=True)
  print(f'\n{failed} failed; an error may be {selfcheck.TOLERANCE} at most.')
  return int(failed > 0)


def _quietly(argv: Sequence[str]) -> int:
  command.log_from(logging.WARNING)
  return main(argv)


def execute() -> None:
  """Parses the command line, and runs `main`."""
  command.run_plain(_quietly)
