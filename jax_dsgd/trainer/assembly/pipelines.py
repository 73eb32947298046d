"""Builds what a run on pipelines needs: its model in parts, its optimizer and its plan."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import ml_collections
import numpy as np
import optax

from jax_dsgd import parallel, planning
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import models
from jax_dsgd.trainer.assembly import build, fields, names, tasks
from jax_dsgd.trainer.config import errors, layouts
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import losses, staged_transformer
from jax_dsgd.trainer.models.language import staged as staged_lib
from jax_dsgd.trainer.tasks import evaluation
from jax_dsgd.trainer.tasks.task import Task

CUT_MODELS = (*staged_lib.FAMILIES, 'large_transformer')


class Staged(NamedTuple):
  """A config's model in parts. Each part keeps the names of the model's leaves.

  Attributes:
    model: its result is `(sum of the losses, their number)` of `(inputs, targets)`.
    evaluation: the same parts, with the batch and the result of `Task.evaluate`.
    to_parts: regroups the model's parameters, which `from_parts` undoes.
    layers: their number. A model that cannot be cut has one, without parameters.
  """

  model: parallel.StagedModel
  evaluation: parallel.StagedModel
  to_parts: Callable[[PyTree], PyTree]
  layers: int


def from_parts(parts: PyTree) -> PyTree:
  """Returns the model's parameters from those of `Staged.to_parts`."""
  return {name: x for part in parts.values() for name, x in part.items()}


def experiment(config: ml_collections.ConfigDict) -> build.Experiment:
  """Builds a config's objects. Its `workers` only split the data, and need no devices.

  Raises:
    errors.ConfigError: a wrong config, or one that pipelines cannot train.
  """
  settings = config.to_dict()
  if settings['runtime'] not in ('emulate', 'mesh'):
    raise errors.ConfigError(
      f"config.runtime must be 'emulate' or 'mesh' with pipelines, got {settings['runtime']!r}"
    )
  built, _ = build.without_cluster({**settings, 'runtime': 'emulate'})
  return built._replace(config={**built.config, 'runtime': settings['runtime']})


def runner(
  experiment: build.Experiment,
  staged: Staged,
  plan: planning.PipelinePlan,
  devices: Mapping[int, Any],
) -> parallel.PlannedPipelines:
  """Returns the pipelines that train an experiment.

  Raises:
    errors.ConfigError: they would not compute what the config says.
  """
  trainable = jax.tree.map(
    lambda x: x is not None, experiment.shapes, is_leaf=lambda x: x is None
  )
  run = parallel.PlannedPipelines(
    staged.model,
    _optimizer(experiment, staged),
    plan,
    devices=devices,
    clip_norm=experiment.config['clip_norm'],
    trainable=staged.to_parts(trainable),
  )
  with errors.config_errors('config.algorithm'):
    run.check(staged.to_parts(whole_shapes(experiment.task)))
  return run


def obstacle(experiment: build.Experiment, staged: Staged) -> str | None:
  """Returns why pipelines cannot train an experiment; None if they can."""
  alone = {'machines': [[0]], 'layers': [[staged.layers]], 'micro_batches': [1]}
  plan = plan_of(alone, layers=staged.layers, size=1)
  # The micro-batches of a plan take the place of accumulation.
  config = {**experiment.config, 'accumulation': 1}
  experiment = experiment._replace(config=config)
  try:
    runner(experiment, staged, plan, {0: jax.devices()[0]})
  except errors.ConfigError as error:
    return str(error)
  return None


def _optimizer(
  experiment: build.Experiment, staged: Staged
) -> optax.GradientTransformation:
  """Returns the optimizer of a synchronous config, for parameters in parts."""
  settings = experiment.config
  fields.require_engine(settings, 'pipelined')
  fed = experiment.stream.read(0, 1, np.arange(1))
  if fed.examples is not None or fed.control is not None:
    raise errors.ConfigError(
      'config.feed must give all workers equal batches and weights with pipelines, got '
      f'{settings["feed"]["name"]}'
    )
  if jax.eval_shape(experiment.task.init_stats):
    raise errors.ConfigError(
      'config.model must have no batch statistics with pipelines, got '
      f'{settings["model"]["name"]} with some'
    )

  algorithm = settings['algorithm']
  if algorithm['name'] == 'allreduce_sgd':
    spec = {**algorithm, 'name': 'sgd'}
  elif algorithm['name'] == 'data_parallel' and not algorithm.get('mean'):
    spec = algorithm['inner']
  else:
    with_mean = ' with a mean' * (algorithm['name'] == 'data_parallel')
    raise errors.ConfigError(
      'config.algorithm must be allreduce_sgd, or data_parallel without a mean, with '
      f'pipelines, got {algorithm["name"]}{with_mean}'
    )
  context = {
    'seed': settings['seed'],
    **tasks.decay_mask(settings, experiment.task),
  }
  tx = names.construct('inner', spec, field='config.algorithm', context=context)

  # Masks select leaves by their names in the model.
  def update(updates, state, params=None):
    updates, state = tx.update(from_parts(updates), state, from_parts(params))
    return staged.to_parts(updates), state

  return optax.GradientTransformation(
    lambda params: tx.init(from_parts(params)), update
  )


def in_parts(experiment: build.Experiment) -> Staged:
  """Returns the model of an experiment in parts."""
  decoder = _decoder(experiment)
  if decoder is None:
    return _whole(experiment.task)
  parts = decoder.parts
  smoothing = experiment.config['label_smoothing']

  def to_parts(params):
    grouped = decoder.to_parts(params)
    return {**grouped, 'layers': {'blocks': grouped['layers']}}

  def last(params, x, batch, *, smoothing=smoothing, **keywords):
    count = losses.target_weights(batch[1]).sum()
    if not smoothing:
      return parts.last(params, x, batch, **keywords) * batch[1].size, count
    logits = decoder.logits(params, x, shared=keywords.get('shared'))
    return losses.mean(logits, batch[1], smoothing=smoothing) * count, count

  def evaluate(params, x, batch, **keywords):
    tokens, targets, mask = batch
    targets = jnp.where(mask[:, None] > 0, targets, datasets.MASKED)
    loss, count = last(params, x, (tokens, targets), smoothing=0, **keywords)
    return {'loss': loss, 'count': count}

  model = parts._replace(
    first=lambda params, batch, **kw: parts.first(params, batch[:2], **kw),
    layer=lambda params, x, **kw: parts.layer(params['blocks'], x, **kw),
    last=last,
  )
  layers = jax.tree.leaves(whole_shapes(experiment.task)['blocks'])[0].shape[0]
  evaluated = model._replace(last=evaluate)
  of_block = decoder.max_attention_logits
  if experiment.config['log_attention_logit'] and of_block:
    evaluated = evaluation.with_max_logit(
      evaluated, lambda params, x: of_block(params['blocks'], x)
    )
  return Staged(model, evaluated, to_parts, layers)


def _decoder(experiment: build.Experiment) -> staged_lib.StagedDecoder | None:
  """Returns the parts of a language model; None for a model that cannot be cut."""
  task = experiment.task
  spec = experiment.config['model']
  if spec['name'] not in CUT_MODELS or task.model is None:
    return None
  if any(task.objective):
    raise errors.ConfigError(
      f'config.loss and config.metrics must be None with pipelines of {spec["name"]}'
    )
  options = names.arguments('model', spec, field='config.model')
  if spec['name'] in staged_lib.FAMILIES:
    return models.staged_decoder(task.data, family=spec['name'], **options)
  return staged_transformer.in_parts(task.model, options['heads'])


def _whole(task: Task) -> Staged:
  """Returns any model as a last part, for pipelines of one stage with unequal shares."""

  def last(params, x, batch, key=None):
    count = losses.target_weights(batch[1]).sum()
    return task.loss(params, batch, {}, key)[0] * count, count

  model = parallel.StagedModel(
    first=lambda params, batch, key=None: (),
    layer=lambda params, x, key=None: x,
    last=last,
  )
  return Staged(
    model=model,
    evaluation=model._replace(
      last=lambda params, x, batch: task.evaluate(params, batch, {})
    ),
    to_parts=lambda params: {'first': {}, 'layers': {}, 'last': params},
    layers=1,
  )


def whole_shapes(task: Task) -> PyTree:
  """Returns the shapes of the trained and the frozen leaves."""
  shapes = jax.eval_shape(task.init, jax.random.key(0))
  if task.init_frozen is None:
    return shapes
  return leaves.merge(
    jax.eval_shape(task.init_frozen, jax.random.key(0)), shapes
  )


def evaluation_batches(experiment: build.Experiment) -> Iterator[PyTree]:
  """Yields the test examples of `eval_batches` as micro-batches with masks."""
  config = experiment.config
  data = experiment.task.data
  total = len(data.test_inputs)
  count = min(total, (config['eval_batches'] or total) * config['batch_size'])
  size = config['batch_size'] // sum(config['pipelines']['micro_batches'])
  for start in range(0, count, size):
    places = np.arange(start, start + size)
    chosen = np.minimum(places, count - 1) * total // count
    mask = (places < count).astype(np.float32)
    yield data.test_inputs[chosen], data.test_targets[chosen], mask


def layout_of(plan: planning.PipelinePlan) -> dict[str, Any]:
  """Returns a plan as the field `pipelines`."""
  rows = [pipeline.stages for pipeline in plan.pipelines]
  return {
    'machines': tuple(tuple(x.machines[0] for x in row) for row in rows),
    'layers': tuple(tuple(len(x.layers) for x in row) for row in rows),
    'micro_batches': tuple(x.micro_batches for x in plan.pipelines),
  }


def plan_of(
  layout: layouts.Layout,
  *,
  layers: int,
  size: int,
  remaining: Iterable[int] = (),
) -> planning.PipelinePlan:
  """Returns the plan of the field `pipelines`, without predicted seconds.

  Args:
    layout: the field.
    layers: those of the model.
    size: the number of machines, with idle and lost ones.
    remaining: the machines that a recovery may load from. None replaces another.

  Raises:
    errors.ConfigError: a pipeline has other layers than the model.
  """
  pipelines = []
  weights = np.zeros((size, layers))
  for machines, counts, share in zip(
    layout['machines'], layout['layers'], layout['micro_batches'], strict=True
  ):
    if sum(counts) != layers:
      hint = f' (only {", ".join(CUT_MODELS)} can be cut)' * (layers == 1)
      raise errors.ConfigError(
        f"config.pipelines.layers must add up to the model's {layers}{hint}, got {counts}"
      )
    stages = []
    bounds = itertools.pairwise(itertools.accumulate(counts, initial=0))
    for machine, (start, stop) in zip(machines, bounds, strict=True):
      stages.append(planning.Stage((machine,), range(start, stop), 1.0))
      weights[machine, start:stop] = share
    pipelines.append(planning.Pipeline(tuple(stages), share))
  return planning.PipelinePlan(
    pipelines=tuple(pipelines),
    seconds=np.nan,
    symmetric_seconds=np.nan,
    weights=weights,
    kinds=tuple((machine,) for machine in remaining),
  )


def describe_transfers(recovery: planning.RecoveryPlan) -> list[str]:
  """Returns one line per source and target of a recovery."""
  layers: dict[tuple[int | None, int], list[str]] = {}
  for source, target, layer, _ in recovery.transfers:
    layers.setdefault((source, target), []).append(str(layer))
  return [
    f'machine {target} loads block{"s" * (len(loaded) > 1)} {", ".join(loaded)} from '
    + ('the checkpoint' if source is None else f'machine {source}')
    for (source, target), loaded in layers.items()
  ]
