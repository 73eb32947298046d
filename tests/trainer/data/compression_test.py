"""Every reader keeps the limits of a file's expansion and of a line's length."""

import bz2
import gzip
import io
import lzma
import shlex
import zipfile

import numpy as np
import pytest

from jax_dsgd.trainer.data import compression, idx, readers
from jax_dsgd.trainer.data.text import contents, corpora, records

pyarrow = pytest.importorskip('pyarrow')
parquet = pytest.importorskip('pyarrow.parquet')
SIZE = 2**22
EXPANDS = 'expands more than 500 times'


@pytest.fixture(autouse=True)
def _small_files_count(monkeypatch):
  monkeypatch.setattr(compression, '_ALWAYS_UNPACKED', SIZE // 4)


def zipped(content):
  stream = io.BytesIO()
  with zipfile.ZipFile(stream, 'w', zipfile.ZIP_DEFLATED) as archive:
    archive.writestr('a', content)
  return stream.getvalue()


def text(path):
  return corpora.text(path=path)


@pytest.mark.parametrize(
  'pack', [gzip.compress, bz2.compress, lzma.compress, zipped]
)
def test_every_codec_has_the_limit(pack):
  assert compression.whole(io.BytesIO(pack(bytes(SIZE // 4))), 'it', 1)
  with pytest.raises(ValueError, match=EXPANDS):
    compression.whole(io.BytesIO(pack(bytes(SIZE))), 'it', 1)


def test_a_large_file_that_packs_as_data_do_is_read():
  content = np.packbits(np.random.default_rng(0).random(8 * SIZE) < 1e-3)
  packed = gzip.compress(content.tobytes(), 1)
  assert len(packed) < SIZE / 30
  assert len(compression.whole(io.BytesIO(packed), 'it', 1)) == SIZE


@pytest.mark.parametrize(
  ('read', 'name', 'unit'),
  [
    (readers.arrays, 'a.csv.gz', b'1,2\n'),
    (readers.libsvm, 'a.gz', b'1 1:2\n'),
    (text, 'a.txt.gz', b'a b\n'),
    (text, 'a.csv.gz', b'text\n'),
    (text, 'a.jsonl.gz', b'{"text":"a"}\n'),
  ],
)
def test_a_file_that_expands_too_much_is_named(read, name, unit, tmp_path):
  (tmp_path / name).write_bytes(bz2.compress(unit * (SIZE // 2 // len(unit))))
  with pytest.raises(ValueError, match=f'{name}.*{EXPANDS}'):
    read(path=str(tmp_path / name))


def test_idx_and_npz_have_the_limit(tmp_path):
  (tmp_path / 'a.gz').write_bytes(gzip.compress(bytes(SIZE)))
  with pytest.raises(ValueError, match=f'a.gz: it {EXPANDS}'):
    idx.read(tmp_path / 'a.gz', ndim=1)
  arrays = {'inputs': np.zeros((2, SIZE), 'u1'), 'targets': [0, 1]}
  np.savez_compressed(tmp_path / 'a.npz', **arrays)
  with pytest.raises(ValueError, match=f'a.npz: it {EXPANDS}'):
    readers.arrays(str(tmp_path / 'a.npz'))


@pytest.mark.parametrize('read', [readers.arrays, text])
@pytest.mark.parametrize('use_dictionary', [False, True])
def test_parquet_has_the_limit(read, use_dictionary, tmp_path):
  table = pyarrow.table({'text': ['a' * 2**14] * 512})
  options = {'use_dictionary': use_dictionary, 'write_statistics': False}
  parquet.write_table(
    table, tmp_path / 'a.parquet', compression='zstd', **options
  )
  with pytest.raises(ValueError, match=EXPANDS):
    read(path=str(tmp_path / 'a.parquet'))


@pytest.mark.parametrize(
  ('read', 'name', 'start'),
  [
    (readers.arrays, 'a.csv', 'x,y\n1,'),
    (readers.libsvm, 'a.svm', '1 1:'),
    (text, 'a.jsonl', '{"text": "'),
    (text, 'a.json', '[{"text": "'),
  ],
)
def test_a_line_has_a_limit(read, name, start, tmp_path, monkeypatch):
  monkeypatch.setattr(compression, '_MAX_LINE', 1000)
  monkeypatch.setattr(compression, '_BLOCK', 100)
  monkeypatch.setattr(records, '_BLOCK', 100)
  monkeypatch.setattr(contents, '_LONG_LINE', 100)
  (tmp_path / name).write_text(start + '1' * 2000)
  with pytest.raises(ValueError, match='at most 1,000 characters'):
    read(path=str(tmp_path / name))


def test_a_suggested_pattern_is_quoted(tmp_path):
  folder = tmp_path / "it's $HOME"
  folder.mkdir()
  for split in ('train', 'test'):
    (folder / f'{split}.parquet').touch()
  with pytest.raises(ValueError, match='select one split') as error:
    readers.parquet_parts(folder)
  assert shlex.split(str(error.value))[-1] == f'{folder}/*train*'
