"""Builds the task of a config: its data, its model, and the weights that it starts from."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
import optax
from absl import logging

from jax_dsgd._internal import leaves
from jax_dsgd.trainer import models
from jax_dsgd.trainer.assembly import initial_weights, names
from jax_dsgd.trainer.config import errors, kinds, schema
from jax_dsgd.trainer.data import datasets, validation
from jax_dsgd.trainer.data.text import tokenization
from jax_dsgd.trainer.tasks import initial, objectives
from jax_dsgd.trainer.tasks.task import Task, supervised_task


def construct(settings: Mapping[str, Any], field: str, **context: Any) -> Any:
  """Builds the data set, the split or the model of a config."""
  context.setdefault(
    'workers', settings.get('clients', settings.get('workers'))
  )
  context['seed'] = settings['seed']
  is_text = field == 'dataset' and settings['dataset'].get('name') == 'text'
  source = is_text and settings['model'].get('source')
  if source and settings['dataset'].get('tokenizer', source) == source:
    context['tokenizer'] = source
    context['revision'] = settings['model'].get('revision', '')
  built = names.construct(
    field, settings[field], field=f'config.{field}', context=context
  )
  if field == 'dataset' and settings.get('validation'):
    with errors.config_errors('config.validation'):
      return validation.in_place_of_test(built)
  return built


def task(settings: Mapping[str, Any], *, clients: int) -> Task:
  """Builds the task of a config. Weights are read when they are first needed."""
  settings = schema.completed(settings)
  dataset: datasets.Dataset = construct(settings, 'dataset', workers=clients)
  model: models.Model = construct(
    settings, 'model', dataset=dataset, workers=clients
  )
  _warn_of_other_tokens(settings, dataset)
  if settings['log_attention_logit'] and model.max_attention_logits is None:
    raise errors.ConfigError(
      'config.log_attention_logit must be False with a model that reports no attention '
      f'logits, got True with {settings["model"]["name"]}'
    )
  with errors.config_errors('config.dataset'):
    whole = supervised_task(
      model,
      dataset,
      label_smoothing=settings.get('label_smoothing', 0.0),
      log_attention_logit=settings['log_attention_logit'],
      objective=_objective(settings, dataset),
    )
  is_own = ':' in settings['model']['name'] + settings['dataset']['name']
  if is_own or any(whole.objective):
    _check_outputs(model, dataset, whole.objective)
  with errors.config_errors('config.frozen'):
    built = initial.freeze(
      whole, kinds.patterns(settings['frozen']), trainable=model.trainable
    )
  field = schema.weights_field(settings)
  if path := settings[field]:
    read = functools.partial(
      initial_weights.read, path, settings['model'], model, dataset, field
    )
    built = built._replace(weights=functools.cache(read))
  return built._replace(accumulation=settings['accumulation'])


def _objective(
  settings: Mapping[str, Any], dataset: datasets.Dataset
) -> objectives.Objective:
  loss, metrics = (
    settings[x] and names.own_function(settings[x], f'config.{x}')
    for x in ('loss', 'metrics')
  )
  if (
    not loss
    and dataset.classes
    and dataset.targets.ndim == 2
    and dataset.targets.dtype.kind == 'f'
  ):
    loss = optax.losses.sigmoid_binary_cross_entropy
  if loss and (smoothing := settings.get('label_smoothing')):
    raise errors.ConfigError(
      f'config.label_smoothing must be 0 with config.loss or several labels, got {smoothing}'
    )
  return objectives.Objective(loss or None, metrics or None)


def _check_outputs(
  model: models.Model, data: datasets.Dataset, objective: objectives.Objective
) -> None:
  """Tries the user's functions, and refuses a label whose cross entropy would be NaN."""

  def apply(key, inputs):
    statistics = [model.init_stats()] if model.init_stats else []
    return model.apply(model.init(key), inputs, *statistics)

  try:
    outputs = jax.eval_shape(apply, jax.random.key(0), data.inputs[:2])
  except Exception:  # It may need its mesh, or a whole batch.
    return
  targets = data.targets[:2]
  if any(objective):
    jax.eval_shape(objective.sums, outputs, targets, np.ones(len(targets)))
  if objective.loss or not isinstance(data.targets, np.ndarray):
    return
  label = max(x.max(initial=0) for x in (data.targets, data.test_targets))
  if (
    targets.dtype.kind != 'f'
    and outputs.ndim > targets.ndim
    and label >= outputs.shape[-1]
  ):
    raise errors.ConfigError(
      f'config.model must have {label + 1} outputs for the label {label} of config.dataset, got '
      f'{outputs.shape[-1]}'
    )


def _warn_of_other_tokens(
  settings: Mapping[str, Any], dataset: datasets.Dataset
) -> None:
  """Warns if the ids of the data mean other tokens to a pretrained model."""
  model = settings['model']
  source = model.get('source')
  used = getattr(dataset, 'tokenizer', None)
  if (
    not (source and used)
    or settings['dataset'].get('tokenizer', source) == source
  ):
    return
  try:
    own = tokenization.load(source, model.get('revision', ''))
  except (OSError, ValueError):  # A source needs no tokenizer.
    return
  if changed := tokenization.first_difference(own, used):
    logging.warning(
      'config.dataset.tokenizer does not fit %s, for which %s', source, changed
    )


def decay_mask(settings: Mapping[str, Any], task: Task) -> dict[str, Any]:
  """Returns `config.no_decay` as the arguments by which optax's optimizers take it."""
  patterns = kinds.patterns(settings['no_decay'])
  if not patterns or task.model is None:
    return {}
  arguments = {'mask', 'weight_decay_mask'} & names.unset_arguments(
    'algorithm', settings['algorithm'], field='config.algorithm'
  )
  if not arguments:
    raise errors.ConfigError(
      'config.no_decay must be None unless config.algorithm has an optimizer with a weight '
      f'decay mask, such as adamw, got {settings["no_decay"]!r}'
    )
  with errors.config_errors('config.no_decay'):
    shapes = jax.eval_shape(task.model.init, jax.random.key(0))
    skipped = initial.matching(leaves.by_name(shapes), patterns)

  def mask(params):
    decays = (name not in skipped for name in leaves.by_name(params))
    return jax.tree.structure(params).unflatten(decays)

  return dict.fromkeys(arguments, mask)
