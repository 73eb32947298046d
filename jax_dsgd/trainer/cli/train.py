"""Trains a config, or resumes its run.

  jax-dsgd train --config=digits:topk --config.seed=1 --workdir=runs/topk

Ctrl-C and SIGTERM save a checkpoint first. The same command then resumes the
run, or finds it finished.
"""

from __future__ import annotations

import jax
from absl import flags, logging

from jax_dsgd.trainer import start_up, training
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.results import report


def main(choice: command.Choice) -> None:
  """Trains and prints the summary."""
  command.log_from(logging.INFO)
  if flags.FLAGS.dry_run:
    print(training.dry_run(choice.config(), flags.FLAGS.workdir))
    return
  summary = training.run(
    choice.config(),
    flags.FLAGS.workdir,
    patience=flags.FLAGS.patience,
    cache=True,
  )
  if jax.process_index() == 0:
    print(report.sentence(summary))


def execute() -> None:
  """Parses the command line, and runs `main`."""
  start_up.keep_freed_memory()
  command.run(main)
