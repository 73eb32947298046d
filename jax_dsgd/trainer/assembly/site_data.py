"""Builds what a site reads with `config.site_data`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from jax_dsgd.trainer.assembly import build, names, positions, tasks
from jax_dsgd.trainer.config import errors, kinds
from jax_dsgd.trainer.data import alignment


def check(config: Mapping[str, Any], has_weights: bool) -> None:
  """Raises `errors.ConfigError` if the other fields do not fit."""
  paths = kinds.patterns(config['site_data'])
  if len(paths) != config['workers'] or not all(paths):
    raise errors.ConfigError(
      f'config.site_data must have a path for each of {config["workers"]} sites, got {paths}'
    )
  if config['takeover'] or has_weights:
    raise errors.ConfigError(
      'config.site_data must be None with config.takeover, or if the split weights the workers'
    )


def experiment(shared: build.Experiment, site: int) -> build.Experiment:
  """Returns the experiment with the data of a site as its only part."""
  config, sample = shared.config, shared.task.data
  spec = config['dataset'] | {'path': kinds.patterns(config['site_data'])[site]}
  if spec['name'] == 'arrays':  # The sample decides both.
    spec |= {'standardize': False, 'regression': not sample.classes}
  data = alignment.aligned(
    tasks.construct(config | {'dataset': spec}, 'dataset'), sample
  )
  model = config['model']
  if model['name'] == 'dlrm':  # Its tables end at the sample's largest ids.
    first = names.arguments('model', model, field='config.model')['numbers']
    own, known = (np.vstack([x.inputs, x.test_inputs]) for x in (data, sample))
    if (own > known.max(0))[:, first:].any():
      raise ValueError('the largest ids must also occur in config.dataset')
  alone = {'workers': 1, 'seed': config['seed'] + site}
  is_streamed = build.is_streamed(config, shared.task)
  context = alone | {
    'dataset': data,
    'parts': [] if is_streamed else [np.arange(len(data.inputs))],
    'batch_size': config['batch_size'] // config['workers'],
  }
  if shared.history:
    single = build.feed_of(config | alone, context | {'batch_size': 1})
    feed = positions.on_one_site(single, shared.history)
  else:
    feed = build.feed_of(config | alone, context)
  return shared._replace(
    task=shared.task._replace(data=data),
    feed=feed,
    evaluation=build.construct(config, 'evaluation', context),
  )
