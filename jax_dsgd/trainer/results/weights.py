"""The weights in a workdir or a safetensors file, read one leaf at a time."""

from __future__ import annotations

import functools
import json
import os
import pathlib
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import checkpoint
from jax_dsgd._internal import leaves, paths
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import extras, ownership
from jax_dsgd.trainer.results import metrics, stages
from jax_dsgd.trainer.tasks import iterates

Readers = dict[str, Callable[[], np.ndarray]]

FILE = 'model.safetensors'
STATS = 'batch_stats/'  # The names of batch statistics begin with it.
# Folders of a workdir
CORPUS = 'corpus'
FROZEN = 'frozen'
REPLAYED = 'model'
DESCRIPTION = f'{CORPUS}/corpus.json'


def save(workdir: str, folder: str, params: PyTree) -> None:
  """Stores parameters that no checkpoint holds, in place of earlier ones."""
  _require_own(workdir, folder)
  with checkpoint.Checkpoints(os.path.join(workdir, folder), keep=1) as stored:
    step = (stored.latest_step() or 0) + 1
    ownership.claim(workdir, f'{folder}/{step}')
    stored.save(step, params)


def stored(workdir: str, folder: str, step: int | None = None) -> Readers:
  """Returns the leaves in a folder of a workdir; none if the run stored none there."""
  path = os.path.join(workdir, folder)
  if not paths.entries(path) or ownership.is_foreign(workdir, folder):
    return {}
  _require_own(workdir, folder)
  with checkpoint.Checkpoints(path, alone=True) as checkpoints:
    return checkpoints.readers(step)


def of_run(workdir: str, step: int | None = None) -> Readers:
  """Returns a run's model, averaged over workers, with frozen leaves and batch statistics.

  Raises:
    ValueError: the folder has no such checkpoint.
  """
  config = metrics.read_config(workdir)
  if config is None:
    raise ValueError(
      f'{workdir} must be a workdir, but has no {metrics.CONFIG}'
    )
  saved = stored(workdir, 'checkpoints', step)
  # On Ray, the model may be a server's.
  trained = _below(saved, '0/params') | _below(saved, 'server/params')
  trained |= stages.model_of(saved)
  if not trained:
    rows = iterates.of_checkpoint(
      _below(saved, 'params'), _below(saved, 'state')
    )
    rows |= {x: saved[x] for x in saved if x.startswith(STATS)}
    trained = {x: functools.partial(average, read) for x, read in rows.items()}
  if not trained and step in (None, config['steps']):
    trained = stored(workdir, REPLAYED)
  if not trained:
    raise ValueError(f'{workdir} must have a checkpoint, but has none')
  frozen = stored(workdir, FROZEN).items()
  return {x: functools.partial(_widened, read) for x, read in frozen} | trained


def file_of(path: str) -> pathlib.Path | None:
  """Returns the safetensors file that a path names, or that its folder has; None for a workdir."""
  file = paths.of(path)
  if file.suffix == '.safetensors':
    return file
  return file / FILE if FILE in paths.entries(file) else None


def definition_in(file: pathlib.Path) -> dict[str, Any]:
  """Returns the `Model.definition` that an export has in its header; else an empty one."""
  try:
    with file.open('rb') as stream:
      size = int.from_bytes(stream.read(8), 'little')
      header = json.loads(stream.read(min(size, 10**8)))
    return dict(json.loads(header['__metadata__']['definition']))
  except (ValueError, KeyError, TypeError):  # `read` names a damage.
    return {}


def read(path: str) -> Readers:
  """Returns the weights of a workdir, of a safetensors file, or of a folder with one."""
  file = file_of(path)
  if file is None:
    return of_run(path)
  extras.require_module('safetensors', 'experiments')
  import safetensors

  try:
    tensors = safetensors.deserialize(paths.with_data(file).read_bytes())
  except safetensors.SafetensorError as error:
    raise ValueError(f'{file} must be a safetensors file: {error}') from error
  return {
    name: functools.partial(_decode, **tensor) for name, tensor in tensors
  }


def into(like: PyTree, readers: Readers) -> PyTree:
  """Reads the leaves of a tree; a missing one, or another shape, raises `ValueError`."""

  def read_leaf(path, x):
    name = leaves.path_text(path)
    value = readers[name]() if name in readers else None
    if value is None or value.shape != x.shape:
      found = 'none' if value is None else value.shape
      raise ValueError(
        f'leaf {name!r} must be stored with shape {x.shape}, got {found}'
      )
    return value

  return jax.tree_util.tree_map_with_path(read_leaf, like)


def _require_own(workdir: str, folder: str) -> None:
  """Raises if a folder has foreign checkpoints, which Orbax would read or prune."""
  if ownership.manifest(workdir):
    ownership.require_free(workdir, [f'{folder}/STEP'])


def _decode(dtype: str, shape: list[int], data: bytes) -> np.ndarray:
  """Returns a tensor of safetensors, whose own NumPy reader lacks bfloat16."""
  kind = dtype.rstrip('0123456789')
  kinds = {'F': 'float', 'BF': 'bfloat', 'I': 'int', 'U': 'uint'}
  name = kinds.get(kind, kind.lower()) + dtype.removeprefix(kind)
  return np.frombuffer(data, jnp.dtype(name)).reshape(shape)


def _below(readers: Readers, prefix: str) -> Readers:
  return {
    name[len(prefix) + 1 :]: read
    for name, read in readers.items()
    if f'{name}/'.startswith(f'{prefix}/')
  }


def _widened(read: Callable[[], np.ndarray]) -> np.ndarray:
  x = read()
  return x.astype(np.float32) if x.dtype == jnp.bfloat16 else x


def average(read: Callable[[], np.ndarray]) -> np.ndarray:
  """Reads a leaf, and returns the mean of its rows; of integers, the first row."""
  rows = read()
  if not jnp.issubdtype(rows.dtype, jnp.floating):
    return np.asarray(rows[0])
  # In float64, the mean of equal rows is exact.
  return np.asarray(rows.mean(0, dtype=np.float64), rows.dtype)
