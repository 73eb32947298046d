"""Only complete encodings of the same content are reused."""

import os
import pathlib
import subprocess
import sys

import pytest

from jax_dsgd.trainer.data.text import cache, corpora, encoding
from tests import object_store
from tests.trainer.data.text import samples
from tests.trainer.data.text.samples import write

OLD = 'the text before'
NEW = 'the text after!'


def read(path='a.txt'):
  return samples.tokens(corpora.text(path=path))


def test_the_same_content_is_encoded_once(monkeypatch):
  read(write('a.txt', OLD))
  monkeypatch.delattr(encoding, '_encoded')
  assert read(write('elsewhere/b.txt', OLD)) == samples.ids_of(OLD)


@pytest.mark.parametrize('large', [0, 100])
def test_a_change_that_keeps_size_and_mtime_is_seen(large, monkeypatch):
  monkeypatch.setattr(cache, '_LARGE', large)
  monkeypatch.setattr(cache, '_SETTLED', 0)
  read(write('a.txt', OLD))
  before = os.stat('a.txt')
  while os.stat('a.txt').st_ctime_ns == before.st_ctime_ns:
    os.utime(write('a.txt', NEW), ns=(0, before.st_mtime_ns))
  assert read() == samples.ids_of(NEW)


def test_an_object_is_read_again_only_in_a_new_generation(bucket, monkeypatch):
  for generation in (1, 2):
    path = write(f'{bucket}/a.bin', samples.raw([generation] * 20))
    assert read(path) == [generation] * 20
  monkeypatch.setattr(object_store.ObjectStore, '_open', None)
  assert read(path) == [2] * 20


def test_another_column_is_encoded_again():
  write('a.jsonl', samples.json_lines([{OLD: OLD, NEW: NEW}]))
  for text in (OLD, NEW):
    corpus = corpora.text(path='a.jsonl', column=text)
    assert samples.tokens(corpus) == samples.ids_of(text)


def test_a_text_that_changes_during_encoding_is_not_kept(monkeypatch):
  write('a.txt', OLD)
  pieces = encoding._pieces
  with monkeypatch.context() as patch:
    patch.setattr(
      encoding, '_pieces', lambda *x: write('a.txt', NEW) and pieces(*x)
    )
    with pytest.raises(ValueError, match='changed while it was read'):
      read()
  assert read(write('a.txt', OLD)) == samples.ids_of(OLD)


@pytest.mark.parametrize('name', ['data', 'entry.json'])
def test_a_truncated_entry_is_written_again(name):
  corpora.text(path=write('a.txt', OLD))
  os.truncate(next(pathlib.Path('.cache').glob(f'*/{name}')), 4)
  assert read() == samples.ids_of(OLD)


def test_an_unusable_cache_names_its_setting(monkeypatch):
  monkeypatch.setenv('JAX_DSGD_CACHE', write('a.txt', OLD))
  with pytest.raises(ValueError, match='JAX_DSGD_CACHE'):
    read()


WRITER = """
import sys, time
from jax_dsgd.trainer.data.text import cache
def write(stream):
  stream.write(b'half')
  stream.flush()
  print('writing', flush=True)
  time.sleep(float(sys.argv[1]))
  stream.write(b'+half')
print('started', flush=True)
print(cache.entry('key', write)[0].read_text())
"""


@pytest.mark.slow
def test_one_waiting_process_takes_over_from_a_killed_one(pytestconfig):
  def start(seconds):
    process = subprocess.Popen(
      [sys.executable, '-c', WRITER, seconds],
      cwd=pytestconfig.rootpath,
      stdout=subprocess.PIPE,
      bufsize=0,
    )
    assert process.stdout.readline() == b'started\n'
    return process

  with start('100') as killed:
    assert killed.stdout.readline() == b'writing\n'
    waiting = [start('0.5'), start('0.5')]
    killed.kill()
  outputs = sorted(process.communicate()[0] for process in waiting)
  assert outputs == [b'half+half\n', b'writing\nhalf+half\n']
  assert not list(pathlib.Path('.cache').glob('*/*.partial'))
