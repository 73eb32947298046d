"""The files of nanoGPT and llm.c are read as they are."""

import os
import pickle

import pytest

from jax_dsgd.trainer.data.text import corpora
from tests.trainer.data.text import samples
from tests.trainer.data.text.samples import write


def llm_c(ids, magic=20240520, version=1, dtype='<u2'):
  header = [magic, version, len(ids)] + [0] * 253
  return samples.raw(header, '<i4') + samples.raw(ids, dtype)


def test_nanogpt():
  write('d/input.txt', 'not read')
  write('d/train.bin', samples.raw([0, 1, 2] * 50))
  write('d/val.bin', samples.raw([2, 1]))
  corpus = corpora.text(path='d')
  assert samples.parts(corpus) == [[0, 1, 2] * 50, [2, 1]]
  assert (corpus.outputs, corpus.tokenizer) == (50257, None)
  assert corpora.text(path='d', vocabulary=50304).outputs == 50304

  write(
    'd/meta.pkl',
    pickle.dumps({'vocab_size': 3, 'itos': dict(enumerate('\n é'))}),
  )
  corpus = corpora.text(path='d')
  assert (corpus.outputs, corpus.tokenizer.decode([2, 1, 0])) == (3, 'é \n')
  with pytest.raises(ValueError, match='not tokens of bytes'):
    corpora.text(path='d', tokenizer='bytes')


def test_a_pickle_runs_no_code():
  write('meta.pkl', b'cos\nmkdir\n(Vran\ntR.')
  with pytest.raises(ValueError, match=r'plain dict.*os\.mkdir'):
    corpora.text(path=write('train.bin', samples.raw(range(50))))
  assert not os.path.exists('ran')


@pytest.mark.parametrize(
  'header, size', [((), 50257), ((20240801, 7, '<u4'), 128256)]
)
def test_windows_span_the_shards_of_llm_c(header, size, bucket):
  ids = list(range(size - 30, size))
  for root in ('d', bucket):
    write(f'{root}/web_val_000000.bin', llm_c([7, 8, 9], *header))
    for i, shard in enumerate([ids[:9], [], ids[9:11], ids[11:]]):
      write(f'{root}/web_train_00000{i}.bin', llm_c(shard, *header))
    corpus = corpora.text(path=root, sequence_length=7)
    assert (samples.parts(corpus), corpus.outputs) == ([ids, [7, 8, 9]], size)
    corpus = corpora.text(path=f'{root}/*train*', test_fraction=0.8)
    assert samples.parts(corpus) == [ids[:6], ids[6:]]


@pytest.mark.parametrize(
  'content, message',
  [
    (samples.raw([5] * 99 + [50257]), 'vocabulary size 50257, got 50257'),
    (llm_c(range(99))[:-2], 'must have 1,222 bytes'),
    (llm_c(range(99), version=2), 'magic number and version'),
    (llm_c(range(99), magic=20240522), 'magic number and version'),
    (samples.raw(range(99), '<u4'), 'must hold uint16'),
    (samples.raw(range(99), '<i8'), 'must hold uint16'),
    (b'odd', 'must hold uint16'),
    (b'', 'at least 2 tokens'),
  ],
  ids=lambda x: x if isinstance(x, str) else '',
)
def test_bad_files(content, message):
  with pytest.raises(ValueError, match=f'a.bin.*{message}'):
    corpora.text(path=write('a.bin', content))
