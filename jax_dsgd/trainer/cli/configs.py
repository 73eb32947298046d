"""Lists the shipped configs, or describes one: its claim, command, variants and file.

For example:

  jax-dsgd configs
  jax-dsgd configs methods
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from types import ModuleType

from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import errors, loading


def variants(module: ModuleType) -> tuple[str, ...]:
  """Returns the variants among which a config selects; none if it has no such list."""
  try:
    loading.read(module, '?')
  except errors.ConfigError as error:
    return getattr(error, 'variants', ())
  return ()


def main(argv: Sequence[str]) -> None:
  """Describes the configs on the command line, or lists all."""
  for name in argv[1:]:
    module = loading.load(name)
    print(module.__doc__ or '')
    print(textwrap.fill(f'Variants: {", ".join(variants(module))}', 80))
    print(f'File: {module.__file__}')
  if not argv[1:]:
    for name in sorted(loading.shipped(), key=lambda x: x != 'methods'):
      summary = (loading.load(name).__doc__ or '').partition('\n')[0]
      print(
        textwrap.fill(f'{name:19}{summary}', 100, subsequent_indent=' ' * 19)
      )
    print('\n`jax-dsgd configs NAME` shows its claim, command and variants.')


def execute() -> None:
  """Parses the command line, and runs `main`."""
  command.run_plain(main)
