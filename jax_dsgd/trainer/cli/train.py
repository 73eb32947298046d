"""Trains a config, or resumes its run.

  jax-dsgd train --config=methods --config.seed=1 --workdir=runs/first

Ctrl-C and SIGTERM save a checkpoint first. The same command then resumes the
run, or finds it finished.
"""

from __future__ import annotations

import contextlib
from typing import Any

import jax
from absl import flags, logging

from jax_dsgd.trainer import start_up, training
from jax_dsgd.trainer.assembly import fields
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.results import report


def main(choice: command.Choice) -> None:
  """Trains and prints the summary."""
  command.log_from(logging.INFO)
  if flags.FLAGS.dry_run:
    _use_virtual_devices(choice.config().to_dict())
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


def _use_virtual_devices(settings: dict[str, Any]) -> None:
  """Lets CPU devices stand in for those of a mesh, unless this process is part of one."""
  if settings.get('runtime') == 'mesh' and not jax.distributed.is_initialized():
    fields.check(settings)
    count = settings['workers'] * settings['shards']
    with contextlib.suppress(RuntimeError):  # The config's code has used JAX.
      jax.config.update('jax_num_cpu_devices', count)
      jax.config.update('jax_platforms', 'cpu')
      logging.info('this dry run uses %d virtual CPU devices', count)


def execute() -> None:
  """Parses the command line, and runs `main`."""
  start_up.keep_freed_memory()
  command.run(main)
