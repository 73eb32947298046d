"""Turns a config into a run: picks the engine, and writes the workdir."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import jax
import ml_collections
import optax
from absl import logging

from jax_dsgd import processes
from jax_dsgd._internal import checks
from jax_dsgd._internal.formats import configs
from jax_dsgd.trainer import start_up
from jax_dsgd.trainer.assembly import build, fields, pins, pipelines, schedules
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.engines import (
  loop,
  on_ray,
  pipelined,
  replay,
  sites,
  spmd,
)
from jax_dsgd.trainer.results import (
  report,
  trackers,
  workdirs,
)

_ENGINES = {
  'spmd': spmd.Engine,
  'pipelined': pipelined.Engine,
  'replay': replay.Engine,
  'sites': sites.Engine,
}


def run(
  config: ml_collections.ConfigDict,
  workdir: str | os.PathLike[str],
  *,
  patience: float = 1800,
  cache: bool = False,
) -> dict[str, Any]:
  """Trains, resumes a run, or finds it finished.

  Args:
    config: from `load_config`, or from `config.base.get_base`.
    workdir: the folder of the run. It is created after the whole config was
      checked.
    patience: the seconds after which a run on several processes ends if one of
      them hangs.
    cache: whether this process turns on JAX's persistent compilation cache, in the
      workdir's `compiled`, or on Ray in each machine's `~/.cache/jax_dsgd/xla`.

  Returns:
    The summary, as in `summary.json`: the measures after the last step.

  Raises:
    errors.ConfigError: a wrong field, a workdir of another config, or a foreign file
      with a name that the run needs; nothing is written.
    FloatingPointError: a loss that is not finite.
    errors.StoppedError: the run was told to end, and has saved its step.
  """
  with contextlib.ExitStack() as stack:
    if schema.is_on_ray(config.to_dict()):
      stack.enter_context(on_ray.driver_on_cpu())
      if cache:
        start_up.cache_compilations(start_up.ON_EACH_MACHINE)
    return _build_and_run(config, os.fspath(workdir), patience, cache)


def check_replay(config: ml_collections.ConfigDict, workdir: str) -> str:
  """Repeats a finished run on Ray in this process; see `on_ray.check`."""
  folder = workdirs.Workdir(workdir, config.to_dict())
  if schema.engine_of(folder.config) == 'sites' and not folder.has_journal():
    experiment = pinned_experiment(config, folder)
    if experiment.engine == 'sites' and folder.finished():
      return sites.check(experiment, folder)
  return on_ray.check(config, workdir)


def _build_and_run(
  config: ml_collections.ConfigDict, workdir: str, patience: float, cache: bool
) -> dict[str, Any]:
  settings = config.to_dict()
  kind = schema.engine_of(settings)
  folder = workdirs.Workdir(workdir, settings)
  if kind == 'ray' or kind == 'sites' and folder.has_journal():
    return on_ray.run(config, workdir)
  fields.check(settings)
  summary = pins.finished(folder)
  if summary is not None:
    if jax.process_index() == 0:
      print(f'finished earlier: {workdir}', flush=True)
    return summary

  # Build everything first: a wrong config writes nothing.
  experiment = pinned_experiment(config, folder)
  engine = _engine_of(experiment)
  if engine is None:
    return on_ray.run(config, workdir)
  require_free(experiment, folder)
  fields.warn_of_unused(experiment.config, experiment.engine)
  fields.warn_of_bfloat16(experiment.config)
  tracker = build.construct(experiment.config, 'tracker', {})
  # The workdir stores every field, also those that the config left out.
  folder.config = schema.completed(configs.upgrade(settings))
  with contextlib.ExitStack() as stack:
    # A new workdir is made once the run can begin.
    is_new = folder.stored_config() is None
    if is_new:
      _require_weights(experiment)
      stack.enter_context(engine.connected())
    stack.enter_context(folder.locked())
    if cache:
      start_up.cache_compilations(os.path.join(workdir, start_up.COMPILED))
    return _run(engine, folder, patience, tracker, is_connected=is_new)


def pinned_experiment(
  config: ml_collections.ConfigDict, folder: workdirs.Workdir
) -> build.Experiment:
  """Builds a config with the inputs of its workdir; see `pins.pinned`."""
  settings = config.to_dict()
  fields.check(settings)
  pinned = pins.pinned(settings, folder)
  if pinned != settings:
    config = ml_collections.ConfigDict(pinned)
  is_pipelined = schema.engine_of(settings) == 'pipelined'
  return (pipelines if is_pipelined else build).experiment(config)


def _engine_of(experiment: build.Experiment) -> loop.Engine | None:
  """Returns the engine; None on Ray for a method that needs a policy, and gets the default one."""
  if experiment.engine == 'ray':
    return None
  try:
    engine = _ENGINES[experiment.engine](experiment)
  except errors.ConfigError as error:
    needs_policy = isinstance(error.__cause__, checks.NoControlError)
    if needs_policy and experiment.engine == 'sites':
      return None
    raise
  if experiment.engine == 'sites' and _has_subnets(experiment):
    return None
  return engine


def _has_subnets(experiment: build.Experiment) -> bool:
  """Whether clients train subnets, which only a policy's server sends as smaller arrays."""

  def is_subnet(node):
    return {'logits', 'start'} <= set(getattr(node, '_fields', ()))

  workers = experiment.workers
  rows = jax.eval_shape(workers.replicate, experiment.shapes)
  state = workers.init(experiment.tx, rows)
  return any(map(is_subnet, jax.tree.leaves(state, is_leaf=is_subnet)))


def require_free(
  experiment: build.Experiment, workdir: workdirs.Workdir
) -> None:
  """Raises `errors.ConfigError` if a run would replace a foreign file."""
  workdir.require_free(
    experiment.task,
    traced=experiment.trace is not None,
    replayed=experiment.engine == 'replay',
  )


def _run(
  engine: loop.Engine,
  workdir: workdirs.Workdir,
  patience: float,
  tracker: trackers.Tracker | None,
  *,
  is_connected: bool,
) -> dict[str, Any]:
  """Trains from the newest checkpoint on, and writes everything."""
  experiment = engine.experiment
  with (
    workdir.checkpoints() as (checkpoints, start),
    contextlib.ExitStack() as stack,
  ):
    if start:
      engine = _resumed(engine, workdir)
    else:
      _require_weights(experiment)
      workdir.store_inputs(experiment.task, engine.frozen())
    schedules.warn(experiment.config, start, workdir.stored_config())
    if not is_connected:
      stack.enter_context(engine.connected())
    with workdir.start(
      start, title=_title(experiment), tracker=tracker, trace=experiment.trace
    ) as writer:
      with _watching(patience) as watch:
        loop.train(engine, checkpoints=checkpoints, writer=writer, watch=watch)
      checkpoints.latest_step()  # Waits for the commit.
      text = engine.sample()
    added = engine.finish(workdir.path)

  workdir.save_sample(text)
  steps = experiment.config['steps']
  summary = {'steps': steps, 'entries': experiment.entries, **writer.last}
  summary |= added
  workdir.finish(summary, timed=engine.is_timed or experiment.trace is not None)
  return summary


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


def _require_weights(experiment: build.Experiment) -> None:
  with errors.config_errors('config.model'):
    experiment.task.weights()


def _resumed(engine: loop.Engine, workdir: workdirs.Workdir) -> loop.Engine:
  """Checks that the data is unchanged; returns an engine with all weights from the workdir."""
  experiment = engine.experiment
  task = experiment.task
  settings = experiment.config
  earlier = workdir.stored_config() or settings
  before = earlier.get('pipelines')
  if (before is None) != (settings['pipelines'] is None):
    raise errors.ConfigError(
      f'config.pipelines must be {"None" if before is None else "set"} as in the run that '
      f'{workdir.path} holds; or take another --workdir with '
      f'--config.initial_weights={workdir.path}'
    )
  workdir.require_same_text(task.data)
  if before is None and (task.weights is not dict or task.init_frozen):
    frozen = workdir.frozen(task)
    if task.weights is not dict:
      # The checkpoint replaces them, and random ones take seconds to compile.
      shapes = experiment.shapes
      task = task._replace(init=lambda key: optax.tree.zeros_like(shapes))
    task = task._replace(weights=lambda: frozen)
    engine = _ENGINES[experiment.engine](experiment._replace(task=task))
  engine.resume_from(earlier)

  is_global = settings['feed']['name'] == 'global_order' or (
    build.is_streamed(settings, task) and settings['split']['name'] == 'iid'
  )
  if earlier['workers'] != settings['workers'] and not is_global:
    logging.warning(
      'the data is split anew for %d workers, so this epoch repeats and skips examples; '
      'the feed global_order does not',
      settings['workers'],
    )
  return engine


def _title(experiment: build.Experiment) -> str:
  workers = report.describe_workers(experiment.config)
  if experiment.config['shards'] > 1:
    workers += f' with {experiment.config["shards"]} devices each'
  if jax.process_count() > 1:
    workers += f', {jax.process_count()} processes'
  frozen = sum(x.size for x in jax.tree.leaves(experiment.frozen_shapes))
  kinds = f' trained and {frozen:,} frozen' if frozen else ''
  return f'{workers}, a model with {experiment.entries:,}{kinds} parameters'
