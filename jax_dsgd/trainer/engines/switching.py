"""`config.start_from`: makes the first checkpoint of a run from that of another method."""

from __future__ import annotations

import functools
import json
import math
import os
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import checkpoint, runtime
from jax_dsgd._internal import leaves
from jax_dsgd._internal.formats import stored_nodes
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import moments
from jax_dsgd.trainer.assembly import build, schedules
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.data import versions
from jax_dsgd.trainer.engines import spmd
from jax_dsgd.trainer.results import metrics, weights, workdirs

# With the step, these determine the position in the data.
_SAME = ('seed', 'batch_size', 'dataset', 'split', 'feed')


class Source(NamedTuple):
  """The newest checkpoint of another run."""

  config: dict[str, Any]
  step: int
  readers: weights.Readers
  state: PyTree  # the shapes of one worker's


def source(experiment: build.Experiment) -> Source | None:
  """Returns what a run starts from, if anything; raises `errors.ConfigError` unless it fits."""
  path = experiment.config['start_from']
  if not path:
    return None
  with errors.config_errors('config.start_from'):
    earlier = metrics.read_config(path) or {}
    folder = workdirs.Workdir(path, earlier)
    if not folder.has_checkpoint() or schema.is_on_ray(earlier):
      raise ValueError(f'{path} must have a checkpoint of a run without Ray')
    with checkpoint.Checkpoints(os.path.join(path, 'checkpoints')) as stored:
      step = stored.latest_step() or 0
      readers = stored.readers(step)
    _require_same_position(experiment, path, step)
    folder.require_same_text(experiment.task.data)

    # Only the earlier algorithm knows the classes of its state.
    earlier = schema.completed(earlier)
    algorithm = schedules.following_steps(earlier)
    workers = runtime.emulate(earlier['workers'])
    before = experiment._replace(
      config=earlier | {'algorithm': algorithm}, workers=workers, examples=None
    )
    state = _state_shapes(
      before, build.algorithm_of(before, range(workers.count))
    )
    # No optimizer is in the nodes that an earlier format lacks.
    state = stored_nodes.nearest_tree({'state': state}, readers)[0]['state']
    for name, x in leaves.by_name({'state': state}).items():
      if x.size and name not in readers:
        raise ValueError(
          f'{path} must have the leaf {name!r} in its checkpoint'
        )
    jax.eval_shape(
      lambda state, like: checkpoint.from_dense(
        experiment.tx, None, state, like=like
      ),
      state,
      _state_shapes(experiment, experiment.tx),
    )
  return Source(earlier, step, readers, state)


def rows(experiment: build.Experiment, source: Source) -> PyTree:
  """Returns rows in which all workers have the source's mean model and optimizer."""
  momenta = dict(moments.worker_sized_moments({'state': source.state}))

  def read(path, like):
    if not like.size:
      return jnp.zeros_like(like)
    x = weights.average(source.readers[name := leaves.path_text(path)])
    if name in momenta:
      x = moments.to_dense_size(x, source.readers[momenta[name]]())
    is_key = leaves.is_key(like)
    return jax.random.wrap_key_data(jnp.asarray(x)) if is_key else x

  schedules.warn(experiment.config, source.step, source.config)
  # These are the weights that train. A schedule-free optimizer exports others.
  model = {
    name.removeprefix('params').lstrip('/'): functools.partial(
      weights.average, x
    )
    for name, x in source.readers.items()
  }
  task = experiment.task._replace(weights=lambda: model)
  new = spmd.program(experiment._replace(task=task)).init()
  old = jax.tree.map_with_path(read, {'state': source.state})['state']
  state = checkpoint.from_dense(experiment.tx, None, old, like=new['state'])
  return new | {'state': state}


def _state_shapes(
  experiment: build.Experiment, tx: optax.GradientTransformation
) -> PyTree:
  """Returns the shapes of one worker's state."""
  workers = experiment.workers
  rows = jax.eval_shape(
    lambda x: workers.init(tx, workers.replicate(x)), experiment.shapes
  )
  return jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), rows
  )


def _require_same_position(
  experiment: build.Experiment, path: str, step: int
) -> None:
  """Raises `ValueError` unless a config can continue at the step of a workdir."""
  config = json.loads(json.dumps(experiment.config))
  earlier = metrics.read_config(path) or {}
  for settings in (config, earlier):
    # The encoding comes with the weights, and the corpus is compared itself.
    for name in ('tokenizer', 'revision', 'version', versions.KEY):
      settings['dataset'].pop(name, None)
    for name in ('per_shard', 'pipelines'):
      if settings.get(name):
        raise ValueError(f'config.{name} must not be set in either run')
  for name in _SAME:
    is_batch = name == 'batch_size'
    if config[name] != earlier[name] and not (is_batch and config['new_batch']):
      remedy = '--config.new_batch allows another, and ' if is_batch else ''
      raise ValueError(
        f'config.{name} must be {earlier[name]} as in {path}, got {config[name]}; '
        f'{remedy}config.initial_weights takes the model alone'
      )
  if step >= config['steps']:
    raise ValueError(
      f'config.steps must be > {step}, the step that {path} is at, got {config["steps"]}'
    )
  period = experiment.round.period if experiment.round else 1
  period = math.lcm(period, config['local_steps'])
  if step % period:
    raise ValueError(
      f'{path} must be at a multiple of the period {period}, got step {step}'
    )
