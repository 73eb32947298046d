"""A clone without Git LFS has pointers in place of large files. Every reader says so."""

import pytest

from jax_dsgd import clusters, learned, simulation
from jax_dsgd.trainer.config import errors, loading
from jax_dsgd.trainer.data import idx, readers
from jax_dsgd.trainer.data.text import corpora, token_files, tokenization
from jax_dsgd.trainer.models.language import config_json, tensors
from jax_dsgd.trainer.results import weights

POINTER = f"""version https://git-lfs.github.com/spec/v1
oid sha256:{'3f' * 32}
size 41733
"""
READERS = {
  'table.csv': lambda file: readers.arrays(str(file)),
  'table.csv.gz': lambda file: readers.arrays(str(file)),
  'table.parquet': lambda file: readers.arrays(str(file)),
  'part.0.parquet': lambda file: readers.arrays(str(file.parent)),
  'arrays.npz': lambda file: readers.arrays(str(file)),
  'a9a': lambda file: readers.libsvm(str(file)),
  'images-idx3-ubyte.gz': lambda file: idx.read(file, ndim=3),
  'text.txt': lambda file: corpora.text(path=str(file.parent)),
  'text.jsonl.gz': lambda file: corpora.text(path=str(file)),
  'text.parquet': lambda file: corpora.text(path=str(file)),
  'train.bin': lambda file: corpora.text(path=str(file)),
  'meta.pkl': token_files._read_meta,
  'tokenizer.json': tokenization.load,
  'model.safetensors': lambda file: weights.read(str(file)),
  'model-1-of-2.safetensors': tensors._open,
  'config.json': config_json.load,
  'stored.json': lambda file: loading.load(str(file)),
  'cluster.yaml': clusters.from_yaml,
  'trace.npz': simulation.RoundTrace.load,
  'theta.npz': lambda file: learned.trained_theta(str(file.parent)),
}


@pytest.mark.parametrize('name', READERS)
def test_a_pointer_is_named(name, tmp_path):
  (tmp_path / name).write_text(POINTER)
  message = f'{name} is a pointer of Git LFS.*git lfs pull'
  with pytest.raises((ValueError, errors.ConfigError), match=message):
    READERS[name](tmp_path / name)
