"""Encoding in pieces gives the ids of the whole document."""

import json
import random

import pytest
import tokenizers

from jax_dsgd.trainer.data import hub
from jax_dsgd.trainer.data.text import corpora, documents, tokenization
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


def check_pieces(source, definition, words, eos, monkeypatch):
  monkeypatch.setattr(documents, 'BLOCK', 701)
  text = ''.join(random.Random(0).choices(words, k=30000))
  plain = definition | {'truncation': None, 'padding': None}
  whole = tokenizers.Tokenizer.from_str(json.dumps(plain))
  whole = whole.compile() if hasattr(whole, 'compile') else whole

  corpus = corpora.text(path=write('a.txt', text), tokenizer=source)
  assert samples.tokens(corpus) == [*whole.encode(text).ids, eos]
  assert corpus.tokenizer.encode('a') == whole.encode('a').ids
  blocks = (text[i : i + 701] for i in range(0, len(text), 701))
  assert max(len(x) for x, _ in corpus.tokenizer.pieces(blocks)) < 3000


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
  assert len(list(tokenizer.pieces(['ACGT' * 500] * 5))) == 5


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
