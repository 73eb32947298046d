"""Encoding in pieces gives the ids of the whole document."""

import json
import random

import pytest
import tokenizers

from jax_dsgd.trainer.data import hub
from jax_dsgd.trainer.data.text import corpora, cuts, documents, tokenization
from tests.trainer.data.text import samples
from tests.trainer.data.text.samples import write


def like_llama():
  """Prepends <s> and a space, merges across words, truncates and pads."""
  merges = [['a', '▁'], ['▁', '▁'], ['a▁', 'b'], ['b', 'b'], ['▁', 'a']]
  symbols = ['<s>', '</s>', *'ab▁\n', *map(''.join, merges)]
  bos = {'SpecialToken': {'id': '<s>', 'type_id': 0}}
  first, second = ({'Sequence': {'id': x, 'type_id': 0}} for x in 'AB')
  return {
    'version': '1.0',
    'added_tokens': [],
    'truncation': {'max_length': 8, 'strategy': 'LongestFirst', 'stride': 0, 'direction': 'Right'},
    'padding': {'strategy': {'Fixed': 8}, 'direction': 'Right',
                'pad_id': 1, 'pad_type_id': 0, 'pad_token': '</s>'},
    'normalizer': {'type': 'Sequence', 'normalizers': [
      {'type': 'Prepend', 'prepend': '▁'},
      {'type': 'Replace', 'pattern': {'String': ' '}, 'content': '▁'},
    ]},
    'post_processor': {
      'type': 'TemplateProcessing', 'single': [bos, first], 'pair': [bos, first, second],
      'special_tokens': {'<s>': {'id': '<s>', 'ids': [0], 'tokens': ['<s>']}},
    },
    'model': {'type': 'BPE', 'vocab': {x: i for i, x in enumerate(symbols)}, 'merges': merges},
  }  # fmt: skip


def splitting(pattern, merges):
  """Like Llama 3, merges only within the matches of a pattern."""
  symbols = dict.fromkeys(['</s>', *'ab01 \n', *map(''.join, merges)])
  return {
    'version': '1.0',
    'added_tokens': [],
    'pre_tokenizer': {
      'type': 'Split', 'pattern': {'Regex': pattern}, 'behavior': 'Isolated', 'invert': False,
    },
    'model': {'type': 'BPE', 'vocab': {x: i for i, x in enumerate(symbols)}, 'merges': merges},
  }  # fmt: skip


def drawn(words, count):
  return ''.join(random.Random(0).choices(words, k=count))


def backend(definition):
  plain = definition | {'truncation': None, 'padding': None}
  whole = tokenizers.Tokenizer.from_str(json.dumps(plain))
  return whole.compile() if hasattr(whole, 'compile') else whole


def pieces(tokenizer, blocks):
  encode = tokenizer.encode_batch
  return list(cuts.pieces(encode, blocks, tokenizer.boundary, in_words=False))


def check_pieces(source, definition, words, eos, monkeypatch):
  monkeypatch.setattr(documents, 'BLOCK', 701)
  text = drawn(words, 30000)
  whole = backend(definition)

  corpus = corpora.text(path=write('a.txt', text), tokenizer=source)
  assert samples.tokens(corpus) == [*whole.encode(text).ids, eos]
  assert corpus.tokenizer.encode('a') == whole.encode('a').ids
  blocks = (text[i : i + 701] for i in range(0, len(text), 701))
  assert max(len(x.text) for x in pieces(corpus.tokenizer, blocks)) < 3000


def test_pieces_give_the_ids_of_the_whole(monkeypatch):
  source = write('my.JSON', json.dumps(like_llama()))
  check_pieces(source, like_llama(), 'aab  \n', 1, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize(
  'name, eos',
  [('distilbert/distilgpt2', 50256), ('HuggingFaceTB/SmolLM2-135M', 0)],
)
def test_pieces_of_published_tokenizers(name, eos, monkeypatch):
  definition = json.loads(hub.file(name, 'tokenizer.json').read_bytes())
  words = [*' \n\t.1世。🙂', ' the', "'ll", 'ing', '<|endoftext|>']
  check_pieces(name, definition, words, eos, monkeypatch)


@pytest.fixture
def lengths(monkeypatch):
  """The lengths of all encoded texts, with small blocks."""
  monkeypatch.setattr(documents, 'BLOCK', 3001)
  monkeypatch.setattr(cuts, 'LONG', 9000)
  found = []
  encode = tokenization.Tokenizer.encode_batch

  def recorded(self, texts):
    found.extend(map(len, texts))
    return encode(self, texts)

  monkeypatch.setattr(tokenization.Tokenizer, 'encode_batch', recorded)
  return found


def check_ids(definition, text):
  source = write('my.json', json.dumps(definition))
  corpus = corpora.text(path=write('a.txt', text), tokenizer=source)
  assert samples.tokens(corpus)[:-1] == backend(definition).encode(text).ids


DIGITS = [['0', '0'], ['0', '1'], ['1', '1'], ['00', '1']]
RUNS = [['b', 'b'], ['bb', 'bb'], ['bbbb', 'b'], ['a', 'b'], ['ab', 'a']]
STRETCHES = {
  'random': (like_llama(), drawn('ab', 40000)),
  'repeated': (like_llama(), 'b' * 40001),
  'repeated, long tokens': (splitting(r'\w+', RUNS), 'a' + 'b' * 40000),
  'between words': (like_llama(), ('a b ' * 2000 + drawn('ab', 25000)) * 2),
  'groups of digits': (splitting(r'\d{1,3}', DIGITS), drawn('01', 40000)),
  'blank': (like_llama(), ' ' * 40000),
}


@pytest.mark.parametrize('name', STRETCHES)
def test_text_without_a_word_boundary_is_encoded_in_pieces(name, lengths):
  check_ids(*STRETCHES[name])
  assert max(lengths) < 15000


UNIGRAM = {
  'version': '1.0',
  'added_tokens': [],
  'model': {
    'type': 'Unigram',
    'unk_id': 0,
    'vocab': [['</s>', 0.0], ['a', -1.1], ['b', -1.3], ['aa', -1.7], ['bb', -1.9]],
  },
}  # fmt: skip
FAR_REACHING = {
  'replaced by its last character': (
    splitting(r'\w+', RUNS)
    | {'normalizer': {'type': 'Replace', 'pattern': {'Regex': r'\Ab+0'}, 'content': 'ab' * 20}},
    'b' * 20000 + '0',
  ),
  'up to the last line end': (
    splitting(r'\s*\n|\s+', [['\n', ' ']]),
    '\n' + ' ' * 20000 + '\n',
  ),
  'unigram': (UNIGRAM, drawn('ab', 20000)),
}  # fmt: skip


@pytest.mark.parametrize('name', FAR_REACHING)
def test_a_word_stays_whole_if_a_cut_would_change_its_ids(name, lengths):
  check_ids(*FAR_REACHING[name])


def test_a_word_that_cannot_be_cut_must_fit_in_memory(lengths, monkeypatch):
  monkeypatch.setattr(cuts, '_LEAST_BYTES', 10**12)
  with pytest.raises(ValueError, match='without a word boundary must fit in'):
    check_ids(*FAR_REACHING['unigram'])


def test_a_long_record_with_a_prompt_is_encoded_in_pieces(lengths, monkeypatch):
  short = {'prompt': 'a', 'completion': 'b'}
  long = {'prompt': drawn('ab ', 20000) + 'a ', 'completion': 'b' * 20000}
  write('a.jsonl', samples.json_lines([short, long, short]))
  source = write('my.json', json.dumps(like_llama()))
  cut = corpora.text(path='a.jsonl', tokenizer=source)
  assert max(lengths) < 15000
  monkeypatch.setattr(cuts, 'LONG', 10**6)
  monkeypatch.setenv('JAX_DSGD_CACHE', 'another')
  whole = corpora.text(path='a.jsonl', tokenizer=source)
  assert max(lengths) > 40000 and cut.fingerprint == whole.fingerprint


def test_a_token_that_spans_prompt_and_completion_is_a_target():
  write('a.jsonl', '{"prompt": "b a ", "completion": "b"}\n' * 2)
  source = write('my.json', json.dumps(like_llama()))
  corpus = corpora.text(path='a.jsonl', tokenizer=source, sequence_length=6)
  # <s>, ▁, b, ▁, a▁b, </s>
  assert corpus.inputs[0].tolist() == [0, 4, 3, 4, 8, 1]
  assert corpus.targets[0].tolist() == [-100, -100, -100, 8, 1, -100]


def test_a_changed_tokenizer_is_used():
  def last_tokens():
    return samples.tokens(corpora.text(path='a.txt', tokenizer='model'))[-2:]

  write('a.txt', 'b' * 40)
  definition = like_llama()
  write('model/tokenizer.json', json.dumps(definition))
  assert last_tokens() == [9, 1]
  definition['model']['merges'].remove(['b', 'b'])
  write('model/tokenizer.json', json.dumps(definition))
  assert last_tokens() == [3, 1]
  write('model/tokenizer_config.json', '{"eos_token": {"content": "<s>"}}')
  assert last_tokens() == [3, 0]


def test_bytes():
  text = ''.join(map(chr, [*range(2048), *range(2048, 0xD000, 999), 0x1F642]))
  tokenizer = tokenization.load('bytes')
  assert tokenizer.encode(text) == list(text.encode())
  assert tokenizer.decode(text.encode()) == text
  assert len(pieces(tokenizer, ['ACGT' * 500] * 5)) == 5


def test_characters():
  corpus = corpora.text(
    path=write('a.txt', 'éb a\n' * 4), tokenizer='characters'
  )
  assert samples.tokens(corpus) == [4, 3, 1, 2, 0] * 4
  assert (corpus.outputs, corpus.tokenizer.eos) == (5, None)

  corpus.tokenizer.save('saved')
  assert tokenization.load('saved').encode('a é') == [2, 1, 4]
  with pytest.raises(ValueError, match="no character 'c'"):
    corpora.text(path=write('b.txt', 'abc'), tokenizer='saved')
  both = corpora.text(path='*.txt', tokenizer='characters')
  assert samples.tokens(both)[-5:] == [6, 2, 3, 4, 6]
