"""Turns a config into a run: picks the engine, and writes the workdir."""

from __future__ import annotations

import os
from typing import Any

import jax
import ml_collections
from absl import logging

from jax_dsgd import checkpoint, paths, processes
from jax_dsgd.trainer.assembly import build, fields, names
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.engines import on_ray, pacing, replay, spmd
from jax_dsgd.trainer.results import (
  inputs,
  metrics,
  report,
  timeline,
  trackers,
  weights,
)
from jax_dsgd.trainer.tasks import sampling, traces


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
  if schema.is_on_ray(settings):
    return on_ray.run(config, workdir)
  fields.check(settings)
  summary = metrics.finished(workdir, settings)
  if summary is not None:
    if jax.process_index() == 0:
      print(f'finished earlier: {workdir}', flush=True)
    return summary

  # Build everything first: a wrong config writes nothing.
  experiment = build.experiment(config)
  program = _program(experiment)
  tracker = settings.get('tracker') and names.construct(
    'tracker', settings['tracker'], field='config.tracker', context={}
  )
  if metrics.read_config(workdir) is None:
    with errors.config_errors('config.model'):
      experiment.task.weights()
  with metrics.locked(workdir):
    return _run(experiment, program, workdir, patience, tracker)


def _program(experiment: build.Experiment) -> spmd.Program | None:
  if experiment.server is not None:
    return None
  return spmd.program(experiment, capacity=pacing.capacity(experiment))


def _run(
  experiment: build.Experiment,
  program: spmd.Program | None,
  workdir: str,
  patience: float,
  tracker: trackers.Tracker | None,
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
    if not start:
      _store_inputs(experiment, program, workdir)
    elif (resumed := _resumed(experiment, workdir)) is not experiment:
      program = _program(resumed)
    metrics.save_config(workdir, settings)
    if experiment.trace is not None and jax.process_index() == 0:
      experiment.trace.save(os.path.join(workdir, traces.FILE))
    with metrics.Writer(
      workdir,
      start=start,
      steps=steps,
      title=_title(experiment),
      tracker=tracker,
    ) as writer:
      if program is None:
        replay.events(experiment, writer)
      else:
        with processes.Watch(seconds=patience) as watch:
          rows = spmd.train(
            experiment,
            program,
            checkpoints=checkpoints,
            writer=writer,
            watch=watch,
          )
        checkpoints.latest_step()  # Waits for the commit.
        del rows['state']  # Frees memory for the sample.
        _show_sample(experiment, program, rows, workdir)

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


def _store_inputs(
  experiment: build.Experiment, program: spmd.Program | None, workdir: str
) -> None:
  """Stores once what resuming and exporting need besides a checkpoint."""
  with errors.config_errors('config.model'):
    experiment.task.weights()
  frozen = program and program.frozen and program.frozen()
  inputs.store(experiment.task, frozen, workdir)


def _resumed(experiment: build.Experiment, workdir: str) -> build.Experiment:
  """Checks that the data is unchanged, and takes all weights from the workdir."""
  task = experiment.task
  settings = experiment.config
  inputs.require_same_text(task, workdir)
  is_global = settings['feed']['name'] == 'global_order' or (
    build.is_streamed(settings, task) and settings['split']['name'] == 'iid'
  )
  earlier = metrics.read_config(workdir) or settings
  if earlier['workers'] != settings['workers'] and not is_global:
    logging.warning(
      'the data is split anew for %d workers, so this epoch repeats and skips examples; '
      'the feed global_order does not',
      settings['workers'],
    )

  if task.weights is dict and not task.init_frozen:
    return experiment
  with errors.config_errors(workdir):
    frozen = weights.stored(workdir, weights.FROZEN)
    if task.init_frozen and not frozen:
      raise ValueError(
        f'the folder {weights.FROZEN!r} with the frozen leaves is missing'
      )
  return experiment._replace(task=task._replace(weights=lambda: frozen))


def _show_sample(
  experiment: build.Experiment, program: spmd.Program, rows: Any, workdir: str
) -> None:
  text = sampling.sample(
    experiment.task,
    experiment.workers,
    rows,
    program.frozen and program.frozen(),
    count=experiment.config['sample_tokens'],
  )
  if text is not None and jax.process_index() == 0:
    paths.write_text(os.path.join(workdir, 'sample.txt'), text)
    print(f'sample: {text!r}', flush=True)


def _title(experiment: build.Experiment) -> str:
  workers = report.describe_workers(experiment.config)
  if experiment.config['shards'] > 1:
    workers += f' with {experiment.config["shards"]} devices each'
  if jax.process_count() > 1:
    workers += f', {jax.process_count()} processes'
  frozen = sum(x.size for x in jax.tree.leaves(experiment.frozen_shapes))
  kinds = f' trained and {frozen:,} frozen' if frozen else ''
  return f'{workers}, a model with {experiment.entries:,}{kinds} parameters'
