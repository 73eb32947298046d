"""Builds the job of a config on Ray. Each actor does so itself, and reads its own data."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jax_dsgd import actors, clusters, codes, servers, simulation
from jax_dsgd.trainer.assembly import build, optimizers
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data import streams
from jax_dsgd.trainer.models import losses
from jax_dsgd.trainer.tasks import evaluation
from jax_dsgd.trainer.tasks.task import Task


class Setup(NamedTuple):
  """The objects of a run on Ray, in which a round has `period` steps of the config."""

  experiment: build.Experiment
  job: actors.Job
  policy: simulation.Policy | None
  cluster: clusters.Cluster | None
  period: int


def job(settings: Mapping[str, Any]) -> actors.Job:
  """Builds only the job."""
  return setup(settings).job


def setup(settings: Mapping[str, Any]) -> Setup:
  """Builds the objects of a config, or raises its first `errors.ConfigError`."""
  built, context = build.without_cluster(settings, clips=False)
  settings = built.config
  if jax.eval_shape(built.task.init_stats):
    raise errors.ConfigError(
      'config.model must have no batch normalization on Ray: use layer normalization'
    )
  policy = build.construct(settings, 'policy', context)
  code = None
  if isinstance(policy, codes.TreeCode):
    code, policy = policy, None
  made = _job(built, context, code)
  with errors.config_errors('config.algorithm'):
    period = actors.period_of(made)

  local_steps = settings['local_steps']
  if built.server:
    policy = (policy or simulation.asp()).with_steps(local_steps)
  elif local_steps not in (1, period):
    raise errors.ConfigError(
      f'config.local_steps must be {period}, the period of config.algorithm, got {local_steps}'
    )
  if settings['steps'] % period:
    raise errors.ConfigError(
      f'config.steps must be a multiple of the period {period} on Ray, got {settings["steps"]}'
    )

  def control(round_):
    return jax.tree.map(lambda x: x[0], built.feed.control(round_ * period))

  if built.feed.control(0) is not None:
    made = dataclasses.replace(made, control=control)
  cluster = build.construct(settings, 'cluster', context)
  return Setup(built, made, policy, cluster, period)


def _job(
  built: build.Experiment, context: dict[str, Any], code: codes.TreeCode | None
) -> actors.Job:
  settings = built.config
  task = built.task
  seed = settings['seed']
  tiers = _tiers(built)

  @functools.lru_cache(maxsize=8)
  def stream(examples):
    feed = build.feed_of(settings, context | {'batch_size': examples})
    return streams.from_feed(task.data, feed)

  def read(shard, step, examples):
    steps = stream(examples).read(step, 1, np.array([shard]))
    batch = jax.tree.map(lambda x: x[0, 0], steps.batch)
    if tiers or built.server or not task.masked:
      return batch
    # A worker counts by its unmasked targets, relative to those of all workers.
    everyone = np.arange(settings['workers'])
    fed = stream(context['batch_size']).read(step, 1, everyone)
    real = (fed.batch[1] >= 0).reshape(len(everyone), -1)
    counts = real.sum(1) / context['batch_size']
    shares = None if fed.control is None else fed.control.weight
    mean = np.average(counts, weights=None if shares is None else shares[:, 0])
    return *batch, np.full(examples, mean or 1, np.float32)

  whole = task.with_frozen(built.frozen())
  return actors.Job(
    method=built.server or built.tx,
    params=built.shapes,
    init=lambda: built.initial(task.init),
    loss=tiers,
    value_and_grad=None if tiers else _value_and_grad(built, whole),
    read=read,
    evaluate=functools.partial(
      evaluation.on_test_set,
      whole,
      batch_size=built.micro_batch,
      most=built.test_examples,
    ),
    workers=settings['workers'],
    batch_size=context['batch_size'],
    seed=seed,
    code=code,
    by_round=True,
  )


def _tiers(built: build.Experiment) -> actors.Tiers | None:
  """Returns the loss of a model that has tiers."""
  settings = built.config
  task = built.task
  model = task.model
  if not (model and model.layers and model.heads):
    return None
  if settings['clip_norm'] or task.init_frozen or task.accumulation > 1:
    raise errors.ConfigError(
      'config.model has tiers, which on Ray allow no clip_norm, accumulation or frozen leaves'
    )
  loss = functools.partial(
    task.objective.mean, smoothing=settings['label_smoothing']
  )
  return actors.Tiers(layers=model.layers, heads=model.heads, loss=loss)


def _value_and_grad(built: build.Experiment, task: Task) -> Callable[..., Any]:
  """Returns a worker's gradient, with the keys and the clipping of the other engines."""
  settings = built.config
  seed = settings['seed']
  clips_mean = settings['algorithm']['name'] in optimizers.CLIP_MEAN
  clip = optimizers.clip(None if clips_mean else settings['clip_norm'])

  def key_of(work: servers.Work) -> jax.Array:
    if built.server:
      return streams.key_at(seed, work.count, work.shard)
    words = jax.numpy.array([seed, work.count], np.uint32)
    key = jax.random.wrap_key_data(words, impl='threefry2x32')
    return jax.random.split(key, settings['workers'])[work.shard]

  def value_and_grad(params, batch, mask, work):
    inputs, targets, *mean_count = batch
    weight = 1.0
    if mean_count:
      count = losses.target_weights(targets, mask).sum() / work.examples
      weight = count / mean_count[0][0]
    batch = (inputs, targets) if mask is None else (inputs, targets, mask)
    (loss, _), gradients = task.value_and_grad(
      params, batch, {}, key_of(work), weight=weight
    )
    return loss, clip.update(gradients, ())[0]

  return value_and_grad
