"""Writes small corpora, and reads their tokens back from the windows."""

import io
import json

import numpy as np
import pyarrow
from pyarrow import parquet

from jax_dsgd import paths

EOS = 256  # Of the tokenizer 'bytes'


def write(path, content):
  file = paths.of(path)
  paths.make_folder(file.parent)
  file.write_bytes(content.encode() if isinstance(content, str) else content)
  return path


def json_lines(records):
  return ''.join(json.dumps(x, ensure_ascii=False) + '\n' for x in records)


def table(records):
  buffer = io.BytesIO()
  parquet.write_table(
    pyarrow.Table.from_pylist(records), buffer, row_group_size=2
  )
  return buffer.getvalue()


def raw(ids, dtype='<u2'):
  return np.array(ids, dtype).tobytes()


def ids_of(*texts):
  return [x for text in texts for x in (*text.encode(), EOS)]


def parts(corpus):
  """The training and test tokens of one source: the first input, then all targets."""
  pairs = (
    (corpus.inputs, corpus.targets),
    (corpus.test_inputs, corpus.test_targets),
  )
  return [[int(x[0][0]), *y[:][y != -100].tolist()] for x, y in pairs]


def tokens(corpus):
  train, test = parts(corpus)
  return train + test
