"""Windows cover every token, and epochs every window, for any number of workers."""

import itertools
import os

import jax
import numpy as np
import pytest

from jax_dsgd.trainer.data import streams
from jax_dsgd.trainer.data.text import corpora, order
from tests.trainer.data.text import samples
from tests.trainer.data.text.samples import write


def counting(*sizes, **options):
  """A corpus whose source i has the tokens 1000 i, 1000 i + 1, ..."""
  path = [
    write(f'{i}.bin', samples.raw(1000 * i + np.arange(size)))
    for i, size in enumerate(sizes)
  ]
  return corpora.text(path=path, **{'sequence_length': 4} | options)


def test_every_token_is_kept_and_the_last_ones_are_for_testing():
  for size, length in itertools.product(range(20, 26), (1, 3, 4, 50)):
    corpus = counting(size, sequence_length=length)
    cut = size * 9 // 10
    assert samples.parts(corpus) == [list(range(cut)), list(range(cut, size))]
    real = corpus.targets != -100
    assert real[:, 0].all()
    np.testing.assert_equal(corpus.inputs[:][real] + 1, corpus.targets[:][real])


def test_a_stride_applies_to_training_windows():
  corpus = counting(100, stride=1)
  every_offset = np.lib.stride_tricks.sliding_window_view(np.arange(1, 90), 4)
  np.testing.assert_array_equal(corpus.targets, every_offset)
  assert samples.parts(corpus)[1] == list(range(90, 100))
  assert counting(100, stride=3).targets[-1].tolist() == [88, 89, -100, -100]


def test_windows_are_indexed_like_arrays():
  corpus = counting(90, 90)
  inputs = np.int32(np.r_[:80, 1000:1080]).reshape(40, 4)
  for index in (
    3,
    -1,
    slice(38, 99),
    slice(None, None, -3),
    slice(0),
    [[1], [25]],
  ):
    np.testing.assert_equal(corpus.inputs[index], inputs[index], strict=True)
    np.testing.assert_equal(corpus.clients[index], inputs[index, 0] // 1000)
  for index in (40, -41, (0, 1), [True, False]):
    with pytest.raises(IndexError):
      corpus.inputs[index]


@pytest.mark.parametrize('size', [30, 2**16, 2**16 + 1])
def test_each_epoch_is_another_permutation(size):
  drawn = order.shuffled(size, 0, 2 * size, seed=(0,))
  first, second = drawn.reshape(2, size)
  np.testing.assert_array_equal(np.sort([first, second]), [np.arange(size)] * 2)
  assert np.mean(first == second) < 0.2
  np.testing.assert_equal(
    order.shuffled(size, size - 2, 5, seed=(0,)), drawn[size - 2 : size + 3]
  )
  other_seed = order.shuffled(size, 0, 30, seed=(1,))
  assert np.mean(other_seed == [first[:30], second[:30]]) < 0.2


def test_an_epoch_may_be_larger_than_memory():
  drawn = order.shuffled(10**12, 10**11, 1000, seed=(0,))
  assert set(drawn // 10**11) == set(range(10))


def test_resuming_with_fewer_workers_completes_the_epoch():
  corpus = counting(90, 90)
  before = corpus.feed(2, workers=4, seed=1).indices(0, 2)
  after = corpus.feed(4, workers=2, seed=1).indices(2, 3)
  assert sorted([*before.flat, *after.flat]) == list(range(40))


@pytest.mark.parametrize(
  'expected', [[{0}, {1}, {2}], [{0}, {1, 2}], [{0}, {1}, {2}, {2}]]
)
def test_workers_read_their_own_sources(expected):
  corpus = counting(30, 90, 50)
  indices = corpus.feed(2, workers=len(expected), by_source=True).indices(0, 20)
  seen = corpus.inputs[indices.swapaxes(0, 1)][..., 0] // 1000
  assert [set(x.flat) for x in seen] == expected
  assert set(indices.flat) == set(range(len(corpus.inputs)))


def test_too_little_data_for_a_batch():
  counting(90).feed(10, workers=2)
  with pytest.raises(
    ValueError, match='a batch of 21 windows of 4 tokens, got 20'
  ):
    counting(90).feed(7, workers=3)
  with pytest.raises(ValueError, match=r'1\.bin must fill a batch of 8'):
    counting(90, 30).feed(8, workers=2, by_source=True)
  with pytest.raises(ValueError, match='needs a list'):
    counting(90).feed(1, workers=2, by_source=True)


def test_a_stream_reads_only_for_its_workers():
  corpus = counting(90, 90)
  stream = streams.from_feed(corpus, corpus.feed(2, workers=2, by_source=True))
  os.rename('0.bin', 'away')
  inputs, targets = stream.read(2, 1, np.array([1])).batch
  os.rename('away', '0.bin')
  traced = jax.device_get(jax.jit(stream.on_device(3))(2, 1))
  np.testing.assert_equal(traced, (inputs[0, 0], targets[0, 0]))


def test_the_fingerprint_follows_tokens_and_masks():
  def fingerprint(name, prompt, completion, **options):
    lines = samples.json_lines(
      [{'prompt': prompt, 'completion': completion}] * 200
    )
    return corpora.text(path=write(name, lines), **options).fingerprint

  first = fingerprint('a.jsonl', 'ab', 'c')
  assert first == fingerprint('b.jsonl', 'ab', 'c')
  assert first != fingerprint('a.jsonl', 'a', 'bc')
  assert first != fingerprint('a.jsonl', 'ab', 'd')
  assert first != fingerprint('a.jsonl', 'ab', 'c', test_fraction=0.5)


def test_a_description_needs_no_text(bucket):
  assert corpora.described(bucket) is None
  corpus = corpora.text(path=write('a.txt', 'cab' * 9), tokenizer='characters')
  corpus.save(bucket)
  os.remove('a.txt')
  restored = corpora.described(bucket)
  assert (restored.outputs, restored.inputs[:1].shape) == (3, (0, 128))
  assert restored.fingerprint == corpus.fingerprint
  assert restored.tokenizer.encode('cb') == [2, 1]

  counting(50).save('run')
  assert corpora.described('run').tokenizer is None
  for text in ('{', '[' * 10**5):
    write('run/corpus.json', text)
    with pytest.raises(ValueError, match='damaged'):
      corpora.described('run')


def test_the_default_has_a_document_per_role():
  corpus = corpora.text(sequence_length=4096)
  assert samples.tokens(corpus).count(samples.EOS) == 598
