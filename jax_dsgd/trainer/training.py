"""Turns a config into a run: picks the engine, and writes the workdir."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator
from typing import Any

import jax
import ml_collections
from absl import logging

from jax_dsgd import checkpoint, processes
from jax_dsgd.trainer.assembly import build, fields, names, pipelines
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.engines import on_ray, pacing, pipelined, replay, spmd
from jax_dsgd.trainer.results import (
  inputs,
  metrics,
  report,
  trackers,
  weights,
  workdirs,
)
from jax_dsgd.trainer.tasks import sampling

# None replays a parameter server.
_Program = spmd.Program | pipelined.Program | None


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
    errors.ConfigError: a wrong field, a workdir of another config, or a foreign file
      with a name that the run needs; nothing is written.
    FloatingPointError: a loss that is not finite.
    errors.StoppedError: the run was told to end, and has saved its step.
  """
  settings = config.to_dict()
  workdir = os.fspath(workdir)
  is_pipelined = settings.get('pipelines') is not None
  if schema.is_on_ray(settings) and not is_pipelined:
    return on_ray.run(config, workdir)
  fields.check(settings)
  folder = workdirs.Workdir(workdir, settings)
  summary = folder.finished()
  if summary is not None:
    if jax.process_index() == 0:
      print(f'finished earlier: {workdir}', flush=True)
    return summary

  # Build everything first: a wrong config writes nothing.
  experiment = (pipelines if is_pipelined else build).experiment(config)
  require_free(experiment, folder)
  program = _program(experiment)
  tracker = settings.get('tracker') and names.construct(
    'tracker', settings['tracker'], field='config.tracker', context={}
  )
  if metrics.read_config(workdir) is None:
    with errors.config_errors('config.model'):
      experiment.task.weights()
  # The workdir stores every field, also those that the config left out.
  folder.config = experiment.config
  with folder.locked():
    return _run(experiment, program, folder, patience, tracker)


def require_free(
  experiment: build.Experiment, workdir: workdirs.Workdir
) -> None:
  """Raises `errors.ConfigError` if a run would replace a foreign file."""
  workdir.require_free(
    experiment.task,
    traced=experiment.trace is not None,
    replayed=experiment.server is not None,
  )


def _program(experiment: build.Experiment) -> _Program:
  if experiment.config['pipelines'] is not None:
    return pipelined.program(experiment)
  if experiment.server is not None:
    return None
  return spmd.program(experiment, capacity=pacing.capacity(experiment))


def _run(
  experiment: build.Experiment,
  program: _Program,
  workdir: workdirs.Workdir,
  patience: float,
  tracker: trackers.Tracker | None,
) -> dict[str, Any]:
  """Trains from the newest checkpoint on, and writes everything."""
  settings = experiment.config
  steps = settings['steps']
  with checkpoint.Checkpoints(
    os.path.join(workdir.path, 'checkpoints')
  ) as checkpoints:
    with errors.config_errors():
      start = checkpoints.latest_step() or 0
    if start > steps:
      raise errors.ConfigError(
        f'config.steps must be >= {start}, the step that {workdir.path} is at, got {steps}'
      )
    if not start:
      _store_inputs(experiment, program, workdir.path)
    else:
      program = _resumed_program(experiment, program, workdir.path)
    with workdir.start(
      start, title=_title(experiment), tracker=tracker, trace=experiment.trace
    ) as writer:
      text = _train(experiment, program, checkpoints, writer, patience)

  if text is not None:
    workdir.save_sample(text)
  summary = {'steps': steps, 'entries': experiment.entries, **writer.last}
  workdir.finish(summary, timed=experiment.trace is not None)
  return summary


def _train(
  experiment: build.Experiment,
  program: _Program,
  checkpoints: checkpoint.Checkpoints,
  writer: metrics.Writer,
  patience: float,
) -> str | None:
  """Runs the engine of a program, and returns a sample of the trained model."""
  if program is None:
    replay.events(experiment, writer)
    return None
  with _watching(patience) as watch:
    outputs = {'checkpoints': checkpoints, 'writer': writer, 'watch': watch}
    if isinstance(program, pipelined.Program):
      state = pipelined.train(experiment, program, **outputs)
      sample = functools.partial(pipelined.sample, experiment, program, state)
    else:
      rows = spmd.train(experiment, program, **outputs)
      sample = functools.partial(_sample, experiment, program, rows)
  checkpoints.latest_step()  # Waits for the commit.
  return sample()


@contextlib.contextmanager
def _watching(patience: float) -> Iterator[processes.Watch]:
  """Watches the processes. All see a divergence, so a sweep can go on after it."""
  with processes.Watch(seconds=patience) as watch:
    try:
      yield watch
      return
    except FloatingPointError as error:
      diverged = error
  raise diverged


def _store_inputs(
  experiment: build.Experiment, program: _Program, workdir: str
) -> None:
  """Stores once what resuming and exporting need besides a checkpoint."""
  with errors.config_errors('config.model'):
    experiment.task.weights()
  frozen = None  # The checkpoints of pipelines include them.
  if isinstance(program, spmd.Program) and program.frozen:
    frozen = program.frozen()
  inputs.store(experiment.task, frozen, workdir)


def _resumed_program(
  experiment: build.Experiment, program: _Program, workdir: str
) -> _Program:
  """Returns the program that resumes from a workdir's checkpoint."""
  before = (metrics.read_config(workdir) or experiment.config).get('pipelines')
  if (before is None) != (experiment.config['pipelines'] is None):
    raise errors.ConfigError(
      f'config.pipelines must be {"None" if before is None else "set"} as in the run that '
      f'{workdir} holds; or take another --workdir with --config.initial_weights={workdir}'
    )
  resumed = _resumed(experiment, workdir)
  if isinstance(program, pipelined.Program):
    return program._replace(before=before)
  return program if resumed is experiment else _program(resumed)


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

  if settings['pipelines'] or (task.weights is dict and not task.init_frozen):
    return experiment
  with errors.config_errors(workdir):
    frozen = weights.stored(workdir, weights.FROZEN)
    if task.init_frozen and not frozen:
      raise ValueError(
        f'the folder {weights.FROZEN!r} with the frozen leaves is missing'
      )
  return experiment._replace(task=task._replace(weights=lambda: frozen))


def _sample(
  experiment: build.Experiment, program: spmd.Program, rows: Any
) -> str | None:
  del rows['state']  # Frees memory for the sample.
  return sampling.sample(
    experiment.task,
    experiment.workers,
    rows,
    program.frozen and program.frozen(),
    count=experiment.config['sample_tokens'],
  )


def _title(experiment: build.Experiment) -> str:
  workers = report.describe_workers(experiment.config)
  if experiment.config['shards'] > 1:
    workers += f' with {experiment.config["shards"]} devices each'
  if jax.process_count() > 1:
    workers += f', {jax.process_count()} processes'
  frozen = sum(x.size for x in jax.tree.leaves(experiment.frozen_shapes))
  kinds = f' trained and {frozen:,} frozen' if frozen else ''
  return f'{workers}, a model with {experiment.entries:,}{kinds} parameters'
