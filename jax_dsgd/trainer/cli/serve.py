"""Runs a parameter server on a Ray cluster, or verifies the trace of such a run.

  jax-dsgd serve --config=asynchronous:dgs --workdir=runs/dgs

The same command resumes the run, or finds it finished. The machines of a cluster
need the library and the workdir at the same paths. Set `RAY_AUTH_MODE=token` if
the cluster was started with it.
"""

from __future__ import annotations

from absl import flags, logging

from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.engines.ray import driver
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
    print(driver.check(config, workdir))
    return
  summary = driver.run(config, workdir, address=flags.FLAGS.address)
  print(report.sentence(summary))


def execute() -> None:
  """Parses the command line, and runs `main`."""
  command.run(main)
