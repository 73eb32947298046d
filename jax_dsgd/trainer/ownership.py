"""Which files in a folder a run or a sweep wrote. It overwrites and deletes no others.

The manifest `jax_dsgd_files.json` lists them, and gets each name before the file
is written. A name is a path relative to the folder. `NAME/STEP` stands for all
checkpoints in a folder, and `NAME/` for a folder in which another program
chooses new names.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import pathlib
import re
from collections.abc import Iterable, Mapping
from typing import Any

import jax

from jax_dsgd._internal import checks, paths
from jax_dsgd.trainer.config import errors, schema

MANIFEST = 'jax_dsgd_files.json'
# The SHA-256 of each file by its name; None for one that grows or may be edited.
Files = dict[str, str | None]

_STEP = r'\d+(\.orbax-checkpoint-tmp.*)?'
# These never replace a file, so the manifest does not list them.
_UNLISTED = re.compile(
  rf'{MANIFEST}|lock|events\.out\.tfevents\..*|compiled/(.*-(atime|cache)|xla_gpu_.*)'
)
# What a run without a manifest may have written, and what only at its end.
_FROM_THE_START = (
  'checkpoints/STEP',
  'checkpoints/damaged/',
  'config.json',
  'corpus/corpus.json',
  'format.json',
  'frozen/STEP',
  'journal.npz',
  'measured_cluster.yaml',
  'metrics.jsonl',
  'profile/',
  'trace.npz',
  'wandb/',
  'wandb_id',
)
_AT_THE_END = ('clients.png', 'model/STEP', 'report.png', 'sample.txt')


def manifest(folder: paths.PathLike) -> dict[str, Any] | None:
  """Returns the `files` of a folder and the id of their `writer`; None without a manifest."""
  if MANIFEST not in paths.entries(folder):
    return None
  found = _json(paths.of(folder) / MANIFEST)
  if not isinstance(found.get('files'), dict):
    raise errors.ConfigError(
      f'{os.path.join(folder, MANIFEST)} must list the files of a run: move it away'
    )
  return found


def owned(folder: paths.PathLike) -> Files:
  """Returns the files that runs have written into a folder, also those of earlier releases."""
  found = manifest(folder)
  return found['files'] if found else _inferred(paths.of(folder))


def require_free(
  folder: paths.PathLike, names: Iterable[str], *, own: Iterable[str] = ()
) -> None:
  """Raises `errors.ConfigError` if a foreign file has one of these names.

  Args:
    folder: a workdir, which need not exist.
    names: what will be written.
    own: names that are not foreign, besides those in the manifest.
  """
  # List first: another run adds a name to the manifest before it writes.
  root = paths.of(folder)
  with errors.config_errors(f'--workdir={folder}'):
    present = [x for name in names for x in _occupants(root, name)]
    files = dict.fromkeys(own) | owned(folder)
    foreign = [x for x in present if not _is_own(root, x, files)]
  if foreign:
    raise errors.ConfigError(
      f'{root / foreign[0]} was not written by this run, which needs that name: '
      'move it, or take another --workdir'
    )


def begin(
  folder: paths.PathLike, writer: str | None = None, *, own: Iterable[str] = ()
) -> None:
  """Creates the manifest of a folder, or gives it another writer."""
  if jax.process_index() == 0:
    writer = writer or (manifest(folder) or {}).get('writer')
    _save(folder, dict.fromkeys(own) | owned(folder), writer)


def claim(folder: paths.PathLike, *names: str) -> None:
  """Adds names to the manifest, if there is one. Call it before the files are written.

  Raises:
    errors.ConfigError: a foreign file has one of the names.
  """
  if jax.process_index() == 0 and (found := manifest(folder)):
    require_free(folder, names)
    # A folder of another program stays the user's if it exists already.
    new = [x for x in names if not (x.endswith('/') and _is_used(folder, x))]
    _save(folder, found['files'] | dict.fromkeys(new), found.get('writer'))


def write_text(folder: paths.PathLike, name: str, text: str) -> None:
  """Writes a file that becomes foreign if somebody changes it."""
  if jax.process_index() == 0:
    claim(folder, name)
    paths.write_text(os.path.join(folder, name), text)
    if found := manifest(folder):
      files = found['files'] | {name: _digest(text.encode())}
      _save(folder, files, found.get('writer'))


def is_foreign(folder: paths.PathLike, name: str) -> bool:
  """Whether a folder's manifest shows that nothing with this name is the run's."""
  found = manifest(folder)
  parts = name.split('/')
  return found is not None and not any(
    x.split('/')[: len(parts)] == parts for x in found['files']
  )


def without_outputs(
  files: Iterable[pathlib.Path], root: pathlib.Path
) -> list[pathlib.Path]:
  """Returns the files that no run has written into `root` or a folder below it."""
  owned_in = functools.cache(owned)

  def is_output(file: pathlib.Path) -> bool:
    parts = str(file)[len(str(root)) :].strip('/').split('/')
    for depth in range(len(parts)):
      folder = root.joinpath(*parts[:depth])
      name = '/'.join(parts[depth:])
      own = owned_in(folder)
      if own and (_UNLISTED.fullmatch(name) or _is_own(folder, name, own)):
        return True
    return False

  return [x for x in files if not is_output(x)]


def _occupants(folder: pathlib.Path, name: str) -> list[str]:
  """Returns the existing paths that are in the way of a name."""
  first, slash, rest = name.partition('/')
  entries = paths.entries(folder)
  if first == 'STEP':
    return sorted(x for x in entries if re.fullmatch(_STEP, x))
  for entry, is_folder in entries.items():
    # Some file systems ignore the case.
    if entry == first or (
      entry.lower() == first.lower()
      and first not in entries
      and (folder / first).exists()
    ):
      if not (slash and is_folder):
        return [entry]
      return [f'{entry}/{x}' for x in _occupants(folder / entry, rest)]
  return []


def _is_own(folder: pathlib.Path, path: str, files: Mapping[str, Any]) -> bool:
  """Whether a path is one of these files, or below one of these folders."""
  if files.get(path):
    file = folder / path
    return file.is_file() and _digest(file.read_bytes()) == files[path]
  parts = re.sub(r'\.orbax-checkpoint-tmp[^/]*', '', path).split('/')
  names = {'/'.join(parts[:k]) + '/' for k in range(1, len(parts))}
  names.add('/'.join(parts[:2]))
  if parts[1:] and parts[1].isdecimal():
    names.add(f'{parts[0]}/STEP')
  return not names.isdisjoint(files)


def _is_used(folder: paths.PathLike, name: str) -> bool:
  return bool(paths.entries(os.path.join(folder, name)))


def _inferred(folder: pathlib.Path) -> Files:
  """Returns the files of a workdir without a manifest, as releases up to 0.2.0 wrote them."""
  entries = paths.entries(folder)
  if entries.get('config.json', True):
    return {}
  config = _json(folder / 'config.json')
  # A copy of a config alone is the user's.
  has_begun = entries.keys() & {'checkpoints', 'format.json', 'lock'}
  if not (has_begun and config.keys() >= {'seed', 'steps'}):
    return {}
  names: list[str] = list(_FROM_THE_START)
  if 'steps' in _json(folder / 'summary.json'):
    names += ['summary.json', *_AT_THE_END]
  elif _last_step(folder) == config['steps']:
    names += _AT_THE_END
  # Ray and simulated parameter servers, which had no checkpoints, wrote no sample.
  is_on_ray = schema.is_on_ray(config) or 'method' in config
  if is_on_ray or not _occupants(folder, 'checkpoints/STEP'):
    names = [x for x in names if x != 'sample.txt']
  return dict.fromkeys(
    x
    for x in names
    if (_is_used(folder, x) if x.endswith('/') else _occupants(folder, x))
  )


def _last_step(folder: pathlib.Path) -> int | None:
  if paths.entries(folder).get('metrics.jsonl', True):
    return None
  text = (folder / 'metrics.jsonl').read_bytes()
  steps = re.findall(rb'^\{"step": (\d+)', text, re.MULTILINE)
  return int(steps[-1]) if steps else None


def _json(file: pathlib.Path) -> dict[str, Any]:
  """Returns the object in a file; an empty one if it is missing or holds something else."""
  try:
    return checks.json_object(str(file), file.read_bytes())
  except (FileNotFoundError, IsADirectoryError, ValueError):
    return {}


def _save(folder: paths.PathLike, files: Files, writer: str | None) -> None:
  text = json.dumps({'files': files, 'writer': writer}, indent=2)
  paths.write_text(os.path.join(folder, MANIFEST), text + '\n')


def _digest(content: bytes) -> str:
  return hashlib.sha256(content).hexdigest()
