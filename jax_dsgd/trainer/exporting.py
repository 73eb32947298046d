"""Takes the model out of a workdir, without the optimizer's state or the run's devices."""

from __future__ import annotations

import json
import os
import pathlib
import shutil
import tempfile
from typing import Any

import jax
import numpy as np
from absl import logging
from flax import traverse_util

from jax_dsgd._internal import leaves, paths
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.assembly import initial_weights, pins, tasks
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data import versions
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.results import inputs, weights, workdirs

_ADAPTER = 'adapter'


def load_params(
  workdir: str | os.PathLike[str], *, step: int | None = None
) -> dict[str, Any]:
  """Returns the parameters of a run, averaged over its workers.

  Args:
    workdir: the folder of the run.
    step: the checkpoint; None for the newest.

  Returns:
    Nested dicts of NumPy arrays, with the frozen leaves. Batch statistics, if the
    model has some, are under 'batch_stats'.

  Raises:
    ConfigError: the folder has no such checkpoint.
  """
  with errors.config_errors():
    saved = weights.of_run(os.fspath(workdir), step)
    arrays = {name: read() for name, read in saved.items()}
  return traverse_util.unflatten_dict(arrays, sep='/')


def export(
  workdir: str | os.PathLike[str],
  out: str | os.PathLike[str],
  *,
  step: int | None = None,
) -> None:
  """Writes the averaged model of a run into a folder.

  GPT-2, Llama and Qwen get the format of transformers, with LoRA merged; the subfolder
  `adapter` has LoRA alone, for peft. Other models, and those from scratch with QK-norm, become
  `model.safetensors` with the names of their leaves. A run on `text` adds its tokenizer,
  and one on a table adds `encoding.json`, with its columns, scaling and classes.

  Args:
    workdir: the folder of the run.
    out: a folder that is absent or empty, also `gs://...`.
    step: the checkpoint; None for the newest.

  Raises:
    ConfigError: there is no such checkpoint, `out` has files, or the table has changed.
  """
  workdir = os.fspath(workdir)
  with errors.config_errors('--out'):
    extras.require_module('safetensors', 'experiments')
    target = paths.absolute(out)
    # Even a file of another name, such as an index of shards, changes what loads.
    if names := paths.entries(target):
      raise ValueError(
        f'{out} must be a new or empty folder, but has {min(names)}'
      )
    if target.is_file():
      raise ValueError(f'{out} must be a new or empty folder')
  with errors.config_errors('--workdir'):
    saved = weights.of_run(workdir, step)

  # An interrupted export leaves no folder that looks complete.
  with errors.config_errors('--out'):
    is_local = not paths.is_object_store(target)
    paths.make_folder(target.parent)
    staging = tempfile.TemporaryDirectory(
      dir=target.parent if is_local else None
    )
  with staging:
    folder = pathlib.Path(staging.name, 'model')
    folder.mkdir()
    _write(workdir, saved, folder)
    files = [x for x in folder.rglob('*') if x.is_file()]
    for file in sorted(files, key=lambda x: x.name == 'config.json'):
      copy = target.joinpath(*file.relative_to(folder).parts)
      paths.make_folder(copy.parent)
      if is_local:
        # safetensors writes for the owner alone; this follows the umask.
        file.chmod(folder.stat().st_mode & 0o666)
        shutil.move(file, copy)
      else:
        with file.open('rb') as source, copy.open('wb') as sink:
          shutil.copyfileobj(source, sink)


def _write(workdir: str, saved: weights.Readers, folder: pathlib.Path) -> None:
  """Writes the files of a run's model into a local folder."""
  from safetensors import numpy as safetensors

  settings = inputs.settings_of(workdir)
  dataset = workdirs.corpus(workdir) or tasks.construct(settings, 'dataset')
  model = tasks.construct(settings, 'model', dataset=dataset)
  with errors.config_errors('--workdir'):
    params = weights.into(jax.eval_shape(model.init, jax.random.key(0)), saved)
    # A model's own format has no batch statistics.
    init_stats = None if model.export else model.init_stats
    stats = weights.into(
      {'batch_stats': jax.eval_shape(init_stats or dict)}, saved
    )

  if isinstance(dataset, corpora.Corpus) and dataset.tokenizer:
    dataset.tokenizer.save(folder)
  if dataset.columns or dataset.scaling or dataset.classes:
    # Another file would give another encoding.
    only = {'dataset': settings['dataset']}
    pins.require_same_files(only, inputs.read(workdir), workdir)
    # A constant feature has an infinite scale, which JSON lacks.
    mean, scale = dataset.scaling or (0.0, 1.0)
    encoding = {'columns': dataset.columns[:-1], 'classes': dataset.classes}
    encoding |= {'mean': mean, 'factor': 1 / scale}
    text = json.dumps(encoding, default=lambda x: x.tolist())
    (folder / 'encoding.json').write_text(text, encoding='utf-8')
  if model.export is None:
    arrays = leaves.by_name(params) | leaves.by_name(stats)
    contiguous = {name: np.asarray(x, order='C') for name, x in arrays.items()}
    definition = initial_weights.definition(settings['model'], model)
    if key := versions.key_of(settings['dataset']):
      definition['table_version'] = settings['dataset'][key]
    metadata = {'definition': json.dumps(definition)}
    safetensors.save_file(contiguous, folder / weights.FILE, metadata)
  else:
    model.export(params, folder)
  if model.export_adapter and inputs.adapts_source(workdir):
    model.export_adapter(params, folder / _ADAPTER)
  elif model.export_adapter:
    logging.warning(
      'this export has no separate adapter: its initial weights are not those of the source'
    )
