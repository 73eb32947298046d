"""What outages and resumes cost each of the methods across sites.

  python -m experiments.benchmarks.churn

Four emulated sites train the config `methods`. Each run with faults is paired with an
undisturbed one of the same seed, and every site evaluates its own model.
"""

from __future__ import annotations

import contextlib
import logging as python_logging
import tempfile
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from absl import app, flags, logging

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import actors, checkpoint
from jax_dsgd.trainer import start_up
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base, loading
from jax_dsgd.trainer.engines import learner

# Site, and the fractions of the run at which it is lost and returns
OUTAGES = [(i % 4, 0.03 + 0.115 * i, 0.11 + 0.115 * i) for i in range(8)]
RESUMES = (0.3, 0.6)


def learner_and_steps(
  method: str, **fields: Any
) -> tuple[learner.Learner, int]:
  """Returns the first two arguments of `final_loss` for a variant of the config."""
  config = loading.read(loading.load('methods'), method)
  loading.override(config, {'runtime': 'ray', 'takeover': True, **fields})
  settings: Any = config.to_dict()
  return learner.of_config(settings), settings['steps']


def final_loss(
  of_config: learner.Learner,
  steps: int,
  outages: Sequence[tuple[int, float, float]] = (),
  resumes: Sequence[float] = (),
) -> tuple[float, float]:
  """Returns the test loss, and the mean number of members."""
  absences = [(x, round(a * steps), round(b * steps)) for x, a, b in outages]

  @contextlib.contextmanager
  def trained(folder, stop):
    with (
      actors.Sites(lambda: of_config, actors.Emulated(absences)) as sites,
      checkpoint.Checkpoints(folder) as checkpoints,
    ):
      sites.start(checkpoints, whole_state=False)
      sites.advance(stop)
      yield sites

  with tempfile.TemporaryDirectory() as folder:
    for fraction in resumes:
      with trained(folder, round(fraction * steps)) as sites:
        sites.checkpoint(wait=True)
    with trained(folder, steps) as sites:
      trace, _ = sites.measured()
      return sites.evaluate()['test_loss'], trace.steps.sum() / steps


def table(
  seeds: Sequence[int], methods: Iterable[str], **fields: Any
) -> reporting.Table:
  """Runs each method undisturbed, with outages and with resumes."""
  rows, members = [], []
  for method in methods:
    losses = []
    for seed in seeds:
      run = learner_and_steps(method, seed=seed, **fields)
      churned, mean = final_loss(*run, outages=OUTAGES)
      members.append(mean)
      resumed, _ = final_loss(*run, resumes=RESUMES)
      losses.append([final_loss(*run)[0], churned, resumed])
      print(method, seed, np.round(losses[-1], 3), flush=True)
    calm, churned, resumed = np.transpose(losses)
    rows.append(
      {
        'Method': f'`{method}`',
        Column('Undisturbed test loss', '', '.3f'): list(calm),
        Column('Cost of eight outages', '', '.3f'): list(churned - calm),
        Column('Cost of two resumes', '', '.3f'): list(resumed - calm),
      }
    )
  note = f'The outages leave {np.mean(members):.2f} of 4 members on average.'
  return reporting.Table('sites_churn', 'churn', rows, seeds=seeds, note=note)


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  command.log_from(logging.WARNING)
  python_logging.getLogger('jax_dsgd.actors').setLevel('ERROR')
  with tempfile.TemporaryDirectory() as folder:
    start_up.cache_compilations(folder)
    table(list(range(flags.FLAGS.seeds)), base.METHODS).show()


if __name__ == '__main__':
  flags.DEFINE_integer('seeds', 3, 'The number of seeds.')
  command.run_plain(reporting.recordable(main))
