"""What every run does before and after its steps, in `training` and under a policy."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import jax
from absl import logging

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.assembly import build, demands, fields, pins, schedules
from jax_dsgd.trainer.config import engine_choice, errors
from jax_dsgd.trainer.results import report, workdirs


def finished(workdir: workdirs.Workdir) -> dict[str, Any] | None:
  """Checks the fields of a run; returns its summary if it is finished, else None."""
  fields.check(workdir.config)
  summary = pins.finished(workdir)
  if summary is not None and jax.process_index() == 0:
    print(f'finished earlier: {workdir.path}', flush=True)
  return summary


def log_choice(choice: engine_choice.Choice) -> None:
  """Logs the engine of a run, and why it was chosen."""
  if jax.process_index() == 0:
    logging.info('the engine is %s, since %s', choice.engine, choice.reason)


def require_free(
  experiment: build.Experiment, workdir: workdirs.Workdir
) -> None:
  """Raises `errors.ConfigError` if a run would replace a foreign file, or be another run."""
  config, task = experiment.config, experiment.task
  is_new = workdir.stored_config() is None
  for fault in demands.faults(config, task, experiment.engine):
    if is_new:
      raise errors.ConfigError(f'{fault}; take another optimizer')
    logging.warning(fault)  # A stored run must resume.
  if is_new:
    fields.require_met(
      config, experiment.engine, build.is_streamed(config, task)
    )
  workdir.require_free(
    experiment.task,
    traced=experiment.trace is not None,
    replayed=experiment.engine == 'replay',
  )


def prepare(
  experiment: build.Experiment,
  workdir: workdirs.Workdir,
  start: int,
  frozen: Callable[[], PyTree],
) -> None:
  """Stores the inputs of a new run, or checks the data of one that resumes at a step."""
  if start:
    workdir.require_same_text(experiment.task.data)
  else:
    workdir.store_inputs(experiment.task, frozen())
  schedules.warn(experiment.config, start, workdir.stored_config())


def title(experiment: build.Experiment) -> str:
  """Returns the workers and the size of the model, for the first line of a run."""
  workers = report.describe_workers(experiment.config)
  if experiment.config['shards'] > 1:
    workers += f' with {experiment.config["shards"]} devices each'
  if jax.process_count() > 1:
    workers += f', {jax.process_count()} processes'
  frozen = sum(x.size for x in jax.tree.leaves(experiment.frozen_shapes))
  kinds = f' trained and {frozen:,} frozen' if frozen else ''
  return f'{workers}, a model with {experiment.entries:,}{kinds} parameters'


def finish(
  experiment: build.Experiment,
  workdir: workdirs.Workdir,
  metrics: Mapping[str, Any],
  *,
  sample: str | None,
  timed: bool,
) -> dict[str, Any]:
  """Writes the sample, the figure and the summary of the last metrics, and returns that."""
  workdir.save_sample(sample)
  steps = experiment.config['steps']
  summary = {'steps': steps, 'entries': experiment.entries, **metrics}
  workdir.finish(summary, timed=timed)
  return summary
