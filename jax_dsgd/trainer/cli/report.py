"""Compares runs in a table and a figure.

  jax-dsgd report --output=compare.png WORKDIR...

A folder of a sweep that holds several seeds is one row with mean and standard
deviation, and one line with the range from the lowest to the highest seed.
"""

from __future__ import annotations

from collections.abc import Sequence

from absl import flags

from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.results import report

flags.DEFINE_string('output', 'compare.png', 'The file of the figure.')
flags.DEFINE_float(
  'target',
  None,
  'Also show after how many steps and bytes each run reached this loss or accuracy.',
)


def main(argv: Sequence[str]) -> None:
  """Compares the workdirs on the command line."""
  if len(argv) < 2:
    raise errors.ConfigError('the command must name the workdirs to compare')
  with errors.config_errors():
    report.compare(argv[1:], flags.FLAGS.output)
  print(report.table(argv[1:], flags.FLAGS.target))


def execute() -> None:
  """Parses the command line, and runs `main`."""
  command.run_plain(main)
