"""Keeps what runs of the algorithms gave, so that the manual's pages need not run them again.

Tests only write here. An entry holds for one state of the sources and one version of JAX.
"""

import functools
import hashlib
import pathlib
import pickle
import tempfile

import jax

ROOT = pathlib.Path(__file__).parents[2]


@functools.cache
def _folder():
  digest = hashlib.sha256(jax.__version__.encode())
  for name in ('jax_dsgd', 'tests/laws', 'docs'):
    for file in sorted((ROOT / name).rglob('*.py')):
      digest.update(file.read_bytes())
  cache = pathlib.Path(jax.config.jax_compilation_cache_dir).parent
  folder = cache / 'outcomes' / digest.hexdigest()[:16]
  folder.mkdir(parents=True, exist_ok=True)
  return folder


def store(name, value):
  with tempfile.NamedTemporaryFile(dir=_folder(), delete=False) as file:
    pickle.dump(value, file)
  pathlib.Path(file.name).replace(_folder() / name)


def load_or_run(name, run):
  if not (_folder() / name).exists():
    store(name, run())
  return pickle.loads((_folder() / name).read_bytes())
