"""Tokenizers in the format of Hugging Face, and the encoding of long texts in pieces."""

from __future__ import annotations

import json
import os
import pathlib
import re
from collections.abc import Iterable, Sequence
from typing import Any

from jax_dsgd._internal import paths
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.data import hub
from jax_dsgd.trainer.data.text import cuts

_END_OF_TEXT = '<|endoftext|>'
_USUAL_ENDS = (_END_OF_TEXT, '<|end_of_text|>', '</s>', '<eos>', '[SEP]')
_TOKENS = ('bos', 'eos', 'pad', 'unk', 'sep', 'cls', 'mask')
# What an export keeps of tokenizer_config.json. tokenizer.json overrules the rest.
_SETTINGS = (
  *(f'{x}_token' for x in _TOKENS),
  'additional_special_tokens',
  'chat_template',
  'extra_special_tokens',
  'model_max_length',
  'padding_side',
  'truncation_side',
)
_TEMPLATE = 'chat_template.jinja'


class Tokenizer:
  """Encodes and decodes text, without truncation, padding or dropout.

  Attributes:
    definition: the content of `tokenizer.json`.
    settings: the special tokens, chat template and limits of `tokenizer_config.json`.
    vocabulary: the id of each token.
    size: the largest id plus 1.
    special: the ids of the added tokens, such as `<|im_end|>`.
    prefix: the ids that begin every document, such as Llama's `<s>`.
    eos: the id that ends every document, or None.
    boundary: matches where a long text may be cut between words.
    cuts_words: whether a long word may be cut too, with the same ids.
  """

  def __init__(self, definition: dict[str, Any], settings: dict[str, Any]):
    extras.require('lm')
    import tokenizers

    self.definition = definition | {'truncation': None, 'padding': None}
    if definition['model'].get('dropout'):
      self.definition['model'] = definition['model'] | {'dropout': None}
    loaded: Any = tokenizers.Tokenizer.from_str(json.dumps(self.definition))
    # Since tokenizers 1.0, only a compiled tokenizer encodes.
    self._backend = loaded.compile() if hasattr(loaded, 'compile') else loaded
    self.vocabulary: dict[str, int] = self._backend.get_vocab()
    self.size = 1 + max(self.vocabulary.values())
    added = (x['content'] for x in definition.get('added_tokens', ()))
    self.special = {self.vocabulary[x] for x in added if x.strip()}

    model = definition['model']
    has_merges = model.get('merges') != []
    self.boundary = cuts.WORD_END if has_merges else re.compile('')
    # Unigram breaks ties by the rounding of a sum over the whole word.
    self.cuts_words = not isinstance(model['vocab'], list)
    self._is_characters = not (
      has_merges
      or model.get('unk_token')
      or model.get('byte_fallback')
      or definition.get('pre_tokenizer')
      or definition.get('normalizer')
    )

    ends = (settings.get('eos_token'), *_USUAL_ENDS)
    end = next((x for x in ends if x in self.vocabulary), None)
    self.eos = None if end is None else self.vocabulary[end]
    self.settings = settings | {'eos_token': end}

    # What the post-processor adds to no text, up to where a text would begin.
    self.prefix: list[int] = self._backend.encode('').ids
    if self.prefix:
      with_text = self._backend.encode('a').ids
      del self.prefix[common_length(self.prefix, with_text) :]
    self._start = self.decode(self.prefix)

  def start_for(self, text: str) -> list[int]:
    """Returns `prefix`, or no ids if a text begins with these tokens already."""
    return [] if self._start and text.startswith(self._start) else self.prefix

  def encode(self, text: str) -> list[int]:
    """Returns the ids of the beginning of a document: with `prefix`, without `eos`."""
    return self.start_for(text) + self.encode_batch([text])[0]

  def encode_batch(self, texts: list[str]) -> list[list[int]]:
    """Encodes texts in parallel, and adds no special tokens."""
    if self._is_characters:  # tokenizers would drop unknown characters.
      symbols = set(
        ''.join(texts).replace(self.settings['eos_token'] or '', '')
      )
      if unknown := symbols - self.vocabulary.keys():
        raise ValueError(f'the tokenizer has no character {min(unknown)!r}')
    # Before tokenizers 1.0, `encode_batch` also computes offsets.
    backend = self._backend
    encode = getattr(backend, 'encode_batch_fast', backend.encode_batch)
    try:
      encodings = encode(texts, add_special_tokens=False)
    except Exception as error:  # tokenizers raises the base class.
      raise ValueError(
        f'the text has a symbol that the tokenizer cannot encode ({error})'
      ) from None
    return [encoding.ids for encoding in encodings]

  def decode(self, ids: Iterable[int]) -> str:
    """Returns the text of ids, with special tokens."""
    return self._backend.decode(list(map(int, ids)), skip_special_tokens=False)

  def save(self, folder: paths.PathLike) -> None:
    """Writes the files that `transformers.AutoTokenizer` loads."""
    config = self.settings | {
      # The class of a model would replace parts of the definition.
      'tokenizer_class': 'PreTrainedTokenizerFast',
      'clean_up_tokenization_spaces': False,
      'model_input_names': ['input_ids', 'attention_mask'],
    }
    paths.make_folder(folder)
    folder = paths.of(folder)
    paths.write_text(folder / 'tokenizer.json', json.dumps(self.definition))
    paths.write_text(folder / 'tokenizer_config.json', json.dumps(config))
    if isinstance(template := config.get('chat_template'), str):
      paths.write_text(folder / _TEMPLATE, template)


def common_length(first: Sequence[int], second: Sequence[int]) -> int:
  """Returns the length of the common prefix."""
  length = min(len(first), len(second))
  return next((i for i in range(length) if first[i] != second[i]), length)


def first_difference(first: Tokenizer, second: Tokenizer) -> str | None:
  """Describes an id that stands for another text in the first. Added tokens may be renamed."""
  tokens = {i: token for token, i in second.vocabulary.items()}
  for token, i in sorted(first.vocabulary.items(), key=lambda x: x[1]):
    if tokens.get(i, token) != token and i not in first.special:
      return f'the id {i} is {token!r} and not {tokens[i]!r}'
  return None


def is_on_hub(source: str) -> bool:
  """Whether the name of a tokenizer can only be one of the Hugging Face Hub."""
  is_file = source.lower().endswith('.json') or paths.is_bucket(source)
  return not (
    source in ('', 'bytes', 'characters') or is_file or hub.is_folder(source)
  )


def load(source: paths.PathLike, revision: str = '') -> Tokenizer:
  """Loads `'bytes'`, a Hugging Face name at a revision, a folder or a `tokenizer.json`."""
  if not isinstance(source, str | os.PathLike):
    raise ValueError(f'tokenizer must be a name or a path, got {source!r}')
  source = os.path.expanduser(source)
  if source == 'bytes':
    return _of_bytes()
  if revision or is_on_hub(source):
    revision = hub.commit(source, revision, 'tokenizer.json')
  file = _file(source, 'tokenizer.json', revision)
  if file is None:
    raise ValueError(
      "tokenizer must be 'bytes', 'characters', a tokenizer.json, or a model "
      f'that has one, got {source!r}'
    )
  config_file = _file(source, 'tokenizer_config.json', revision)
  tokens_file, template_file = (
    _file(source, name, revision)
    for name in ('special_tokens_map.json', _TEMPLATE)
  )
  try:
    config = {}
    for found in filter(None, (tokens_file, config_file)):
      stored = json.loads(paths.with_data(found).read_bytes())
      config |= {key: x for key, x in stored.items() if x is not None}
    if template_file:
      config['chat_template'] = paths.with_data(template_file).read_text(
        'utf-8-sig'
      )
    settings = {
      key: _contents(config[key]) for key in _SETTINGS if key in config
    }
    return Tokenizer(json.loads(paths.with_data(file).read_bytes()), settings)
  except ImportError:
    raise
  except Exception as error:  # tokenizers raises the base class.
    raise ValueError(
      f'{source} is not a valid tokenizer ({type(error).__name__}: {error})'
    ) from None


def of_characters(symbols: Sequence[str], *, eos: bool) -> Tokenizer:
  """Returns the tokenizer that numbers these characters, and raises on others."""
  return _without_merges(symbols, eos, None, {'type': 'Fuse'})


def _of_bytes() -> Tokenizer:
  """Returns the tokenizer whose ids are the bytes of UTF-8, and 256 for end-of-text."""
  # ByteLevel writes the bytes that are invisible in Latin-1 as U+0100 and up.
  invisible = [*range(33), *range(127, 161), 173]
  moved = {byte: 256 + i for i, byte in enumerate(invisible)}
  symbols = [chr(moved.get(byte, byte)) for byte in range(256)]
  byte_level = {
    'type': 'ByteLevel',
    'add_prefix_space': False,
    'trim_offsets': False,
    'use_regex': True,
  }
  return _without_merges(symbols, True, byte_level, byte_level)


def _without_merges(
  symbols: Sequence[str], eos: bool, pre_tokenizer: Any, decoder: Any
) -> Tokenizer:
  flags = ('single_word', 'lstrip', 'rstrip', 'normalized')
  end = {'id': len(symbols), 'content': _END_OF_TEXT, 'special': True}
  definition = {
    'version': '1.0',
    'added_tokens': [end | dict.fromkeys(flags, False)] if eos else [],
    'normalizer': None,
    'pre_tokenizer': pre_tokenizer,
    'post_processor': None,
    'decoder': decoder,
    'model': {
      'type': 'BPE',
      'vocab': {symbol: i for i, symbol in enumerate(symbols)},
      'merges': [],
    },
  }
  return Tokenizer(definition, {})


def _contents(value: Any) -> Any:
  """Returns a setting with the text of each token, which may be stored with flags."""
  if isinstance(value, list):
    return [_contents(x) for x in value]
  return value.get('content', value) if isinstance(value, dict) else value


def _file(source: str, name: str, revision: str) -> pathlib.Path | None:
  if source.lower().endswith('.json'):
    file = paths.of(source)
    file = file if name == 'tokenizer.json' else file.parent / name
  elif paths.is_bucket(source):
    file = paths.of(source) / name
  else:
    return hub.file(source, name, revision)
  return file if file.exists() else None
