"""Trains a config on Ray, as `train` does, or verifies the trace of such a run.

jax-dsgd serve --config=stragglers:psp --config.runtime=ray --workdir=runs/psp --replay
"""

from __future__ import annotations

from absl import flags, logging

from jax_dsgd.trainer import training
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import engine_choice
from jax_dsgd.trainer.engines import lifecycle, on_ray
from jax_dsgd.trainer.results import report

flags.DEFINE_string(
  'address', 'local', "The address of a Ray cluster; 'local' starts one here."
)
flags.DEFINE_boolean(
  'replay',
  False,
  'Check that the trace of a finished run replays to its parameters.',
)


def main(choice: command.Choice) -> None:
  """Runs and prints the summary, or checks the trace of a run."""
  command.log_from(logging.INFO)
  config = choice.config()
  workdir = flags.FLAGS.workdir
  if flags.FLAGS.replay:
    print(training.check_replay(config, workdir))
    return
  address = None if flags.FLAGS.address == 'local' else flags.FLAGS.address
  chosen = engine_choice.choose_engine(config.to_dict())
  if chosen.engine == 'sites':
    if address:
      config.address = address
    summary = training.run(config, workdir)
  else:
    if chosen.engine == 'ray':  # Other configs raise below.
      lifecycle.log_choice(chosen)
    summary = on_ray.run(config, workdir, address=address)
  print(report.sentence(summary))


def execute() -> None:
  """Parses the command line, and runs `main`."""
  command.run(main)
