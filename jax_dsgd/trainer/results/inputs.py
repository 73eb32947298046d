"""What a workdir records of the inputs that its config only names.

`model` and `dataset` hold arguments that are added to those of the config, such as
the commit of a source. `files` has the SHA-256 of other files by their field.
`adapts_source` says that initial weights differ from the source only by adapters.
`local_statistics` says that the run began before the config had that field.
`code` has a digest of each of the user's modules, and `mixed_code` names one that changed midway.
`history` has the first step, the batch size and the workers of each part of the run.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from jax_dsgd._internal import checks, paths
from jax_dsgd.trainer.config import errors, schema, trust
from jax_dsgd.trainer.data import versions
from jax_dsgd.trainer.results import metrics

FILE = 'jax_dsgd_inputs.json'
Record = dict[str, Any]


def read(workdir: str) -> Record:
  """Returns the record of a workdir. It is empty up to release 0.2.0, or without inputs."""
  if FILE not in paths.entries(workdir):
    return {}
  file = paths.of(workdir) / FILE
  with errors.config_errors():
    return trust.marked(checks.json_object(str(file), file.read_bytes()))


def applied(settings: Mapping[str, Any], record: Record) -> dict[str, Any]:
  """Returns a config with the arguments of a record."""
  result = dict(settings)
  if record.get('local_statistics'):
    result['local_statistics'] = True
  for field in {'model', 'dataset'} & record.keys():
    result[field] = {**settings[field], **record[field]}
    # The keys of a config must have no dots, and those of a config.json may.
    if 'stored' in record[field]:
      result[field]['stored'] = json.dumps(record[field]['stored'])
  if key := versions.key_of(result.get('dataset', {})):
    # Releases up to 0.5.0 recorded no version of the table reader.
    result['dataset'] = {key: 1, **result['dataset']}
  return result


def settings_of(workdir: str) -> dict[str, Any]:
  """Returns the config that builds the model of a run; an empty one for another folder."""
  return applied(metrics.read_config(workdir) or {}, read(workdir))


def adapts_source(workdir: str) -> bool:
  """Whether a run has trained nothing but adapters on the weights of its source."""
  settings = settings_of(workdir)
  model = settings.get('model', {})
  is_loaded = settings.get(schema.weights_field(settings)) is not None
  has_source = read(workdir).get('adapts_source', not is_loaded)
  return bool(model.get('source') and model.get('lora_rank') and has_source)
