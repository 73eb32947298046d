"""Writes the model of a run, averaged over its workers, into a new folder.

  jax-dsgd export --workdir=run --out=my_model

GPT-2, Llama and Qwen get the format of transformers, with their tokenizer and with LoRA
merged; the subfolder `adapter` has LoRA alone, for peft. Other models, and those from
scratch with QK-norm, become `model.safetensors`, with the names of their leaves.
"""

from __future__ import annotations

from collections.abc import Sequence

from absl import flags, logging

from jax_dsgd.trainer import exporting
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import errors

flags.DEFINE_string('out', None, 'A new or empty folder, or a gs:// URL.')
flags.DEFINE_integer('step', None, 'The checkpoint; the newest if not given.')


def main(argv: Sequence[str]) -> None:
  """Exports the workdir of the command line."""
  if argv[1:] or not (flags.FLAGS.workdir and flags.FLAGS.out):
    raise errors.ConfigError(
      'the command must be: export --workdir=RUN --out=FOLDER'
    )
  command.log_from(logging.WARNING)
  exporting.export(flags.FLAGS.workdir, flags.FLAGS.out, step=flags.FLAGS.step)
  print(f'exported to {flags.FLAGS.out}')


def execute() -> None:
  """Parses the command line, and runs `main`."""
  command.run_plain(main)
