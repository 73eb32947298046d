"""Reads `config.initial_weights`, and warns if they were trained in another function."""

from __future__ import annotations

import json
import types
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
from absl import logging

from jax_dsgd._internal import leaves
from jax_dsgd.trainer import models
from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.data.text import corpora, tokenization
from jax_dsgd.trainer.models.language import config_json, staged
from jax_dsgd.trainer.results import inputs, weights, workdirs
from jax_dsgd.trainer.tasks import initial

DECODERS = (*staged.FAMILIES, 'pipelined_decoder')
# A config may leave these to the weights, whose shapes do not show them.
_INHERITED = ('heads', 'kv_heads', 'head_width', 'norm_epsilon', 'rope_theta')
_OF_ADAPTERS = ('lora_alpha', 'lora_tokens')
_TOKENS = np.zeros((1, 1), np.int32)
_ANY_DATA = types.SimpleNamespace(inputs=_TOKENS, targets=_TOKENS, outputs=1)


def definition(
  spec: Mapping[str, Any], model: models.Model | None = None
) -> dict[str, Any]:
  """Returns `Model.definition`, or else the arguments of a config's model that belong to it."""
  if model and model.definition is not None:
    return json.loads(json.dumps(model.definition))
  if ':' in spec['name']:
    return {}
  given = names.arguments('model', spec, field='config.model')
  return {x: given[x] for x in _INHERITED if x in given}


def inherited(path: str, spec: Mapping[str, Any]) -> dict[str, Any]:
  """Returns the arguments of a model that its config leaves unset, and the weights define."""
  known = [*definition(spec)]
  if spec['name'] in DECODERS:
    family = '' if spec.get('source') else spec.get('family', spec['name'])
    known = [x for x in config_json.FIELDS.get(family, ()) if x in _INHERITED]
    known += _OF_ADAPTERS if spec.get('lora_rank') else ()
  stored = _stored_definition(path)
  if 'heads' in spec and spec['heads'] != stored.get('heads'):
    # Their defaults follow the number of heads.
    known = [x for x in known if x not in ('kv_heads', 'head_width')]
  return {x: stored[x] for x in known if x in stored and x not in spec}


def tokenizer_of(path: str) -> str | None:
  """Returns the `tokenizer` of a data set that the weights were trained with, if it is known."""
  if file := weights.file_of(path):
    beside = file.parent / 'tokenizer.json'
    return str(beside) if beside.exists() else None
  return workdirs.tokenizer(path)


def read(
  path: str,
  spec: Mapping[str, Any],
  model: models.Model,
  dataset: datasets.Dataset,
  field: str = 'initial_weights',
) -> models.Weights:
  """Returns stored weights that have the model's leaves; only adapters may be missing."""
  shapes = leaves.by_name(jax.eval_shape(model.init, jax.random.key(0)))
  adapters = (
    set()
    if '*' in model.trainable
    else initial.matching(shapes, model.trainable)
  )
  stats = jax.eval_shape(model.init_stats or dict)
  shapes |= leaves.by_name({'batch_stats': stats})
  with errors.config_errors(f'config.{field}'):
    found = weights.read(path)
    for name in sorted((shapes.keys() ^ found.keys()) - adapters):
      raise ValueError(
        f'{path} must have the leaves of config.model, but '
        f'{"lacks" if name in shapes else "also has"} {name!r}; '
        'weights of Hugging Face go into config.model.source'
      )
    _warn_of_other_function(path, definition(spec, model))
    for name in found:  # Checks each shape, with one leaf in memory.
      weights.into({name: shapes[name]}, found)
    _warn_of_other_tokens(path, dataset)
    _warn_of_own_arguments(path, spec)
  return found


def _stored_definition(path: str) -> dict[str, Any]:
  if file := weights.file_of(path):
    return weights.definition_in(file)
  spec = inputs.settings_of(path).get('model')
  if spec is None or spec['name'] not in DECODERS:
    return definition(spec) if spec else {}
  context = {'dataset': workdirs.corpus(path) or _ANY_DATA}
  try:
    model = names.construct('model', spec, field=path, context=context)
  except errors.ConfigError as error:  # Its source may be gone.
    logging.warning('cannot compare config.model with the model of %s', error)
    return {}
  return definition(spec, model)


def _warn_of_other_function(path: str, now: Mapping[str, Any]) -> None:
  before = _stored_definition(path)
  for key in sorted(before.keys() & now.keys()):
    if before[key] != now[key]:
      logging.warning(
        '%s was trained with %s=%r, but config.model has %r',
        path,
        key,
        before[key],
        now[key],
      )


def _warn_of_other_tokens(path: str, dataset: datasets.Dataset) -> None:
  now = dataset.tokenizer if isinstance(dataset, corpora.Corpus) else None
  if now and (name := tokenizer_of(path)):
    if changed := tokenization.first_difference(
      corpora.load_tokenizer(name), now
    ):
      logging.warning(
        '%s was trained with another tokenizer, in which %s; leave '
        'config.dataset.tokenizer unset to use that one',
        path,
        changed,
      )


def _warn_of_own_arguments(path: str, spec: Mapping[str, Any]) -> None:
  """Warns of a user's model, for which it is unknown which arguments define the function."""
  if ':' in spec['name'] and not weights.file_of(path):
    before = inputs.settings_of(path)['model']
    if before != json.loads(json.dumps(spec, default=repr)):
      logging.warning('%s was trained as %s, not as %s', path, before, spec)
