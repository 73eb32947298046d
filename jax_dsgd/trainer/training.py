"""Turns a config into a run: picks the engine, and writes the workdir."""

from __future__ import annotations

import os
from typing import Any

import jax
import ml_collections

from jax_dsgd import checkpoint, processes
from jax_dsgd.trainer.assembly import build, fields
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.engines import pacing, replay, spmd
from jax_dsgd.trainer.engines.ray import driver
from jax_dsgd.trainer.results import metrics, report, timeline
from jax_dsgd.trainer.tasks import traces


def run(
  config: ml_collections.ConfigDict,
  workdir: str | os.PathLike[str],
  *,
  patience: float = 1800,
) -> dict[str, Any]:
  """Trains, resumes a run, or finds it finished.

  Args:
    config: from `load_config`, or from `config.base.get_base`.
    workdir: the folder of the run. It is created after the whole config was
      checked.
    patience: the seconds after which a run on several processes ends if one of
      them hangs.

  Returns:
    The summary, as in `summary.json`: the measures after the last step.

  Raises:
    errors.ConfigError: a wrong field, or a workdir of another config; nothing is
      written.
    FloatingPointError: a loss that is not finite.
    errors.StoppedError: the run was told to end, and has saved its step.
  """
  settings = config.to_dict()
  workdir = os.fspath(workdir)
  if schema.table_of(settings) is schema.RAY_FIELDS:
    return driver.run(config, workdir, address='local')
  fields.check(settings)
  summary = metrics.finished(workdir, settings)
  if summary is not None:
    if jax.process_index() == 0:
      print(f'finished earlier: {workdir}', flush=True)
    return summary

  # Build everything first: a wrong config writes nothing.
  experiment = build.experiment(config)
  program = None
  if experiment.server is None:
    program = spmd.program(experiment, capacity=pacing.capacity(experiment))
  with metrics.locked(workdir):
    return _run(experiment, program, workdir, patience)


def _run(
  experiment: build.Experiment,
  program: spmd.Program | None,
  workdir: str,
  patience: float,
) -> dict[str, Any]:
  """Trains from the newest checkpoint on, and writes everything."""
  settings = experiment.config
  steps = settings['steps']
  with checkpoint.Checkpoints(
    os.path.join(workdir, 'checkpoints')
  ) as checkpoints:
    with errors.config_errors():
      start = checkpoints.latest_step() or 0
    if start > steps:
      raise errors.ConfigError(
        f'config.steps must be >= {start}, the step that {workdir} is at, got {steps}'
      )
    metrics.save_config(workdir, settings)
    if experiment.trace is not None and jax.process_index() == 0:
      experiment.trace.save(os.path.join(workdir, traces.FILE))
    with metrics.Writer(
      workdir, start=start, steps=steps, title=_title(experiment)
    ) as writer:
      if program is None:
        replay.events(experiment, writer)
      else:
        with processes.Watch(seconds=patience) as watch:
          spmd.train(
            experiment,
            program,
            checkpoints=checkpoints,
            writer=writer,
            watch=watch,
          )

  # The summary is written last, since it marks the run as finished.
  summary = {
    'steps': steps,
    'entries': experiment.entries,
    **writer.last,
  }
  module = report if experiment.trace is None else timeline
  module.save_figure(workdir)
  metrics.save(workdir, metrics.SUMMARY, summary)
  return summary


def _title(experiment: build.Experiment) -> str:
  workers = report.describe_workers(experiment.config)
  if experiment.config['shards'] > 1:
    workers += f' with {experiment.config["shards"]} devices each'
  if jax.process_count() > 1:
    workers += f', {jax.process_count()} processes'
  return f'{workers}, a model with {experiment.entries:,} parameters'
