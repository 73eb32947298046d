"""Writes small corpora, and reads their tokens back from the windows."""

import csv
import io
import json
import pathlib

import numpy as np
import pyarrow
from pyarrow import parquet

from jax_dsgd._internal import paths
from jax_dsgd.trainer.data.text import tokenization

EOS = 256  # Of the tokenizer 'bytes'
TEMPLATE = """{{ bos_token }}{% for m in messages %}
{{ m.role }}:{{ m.content }}<end>
{% endfor %}
{% if add_generation_prompt %}assistant:{% endif %}"""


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


def csv_text(records, delimiter=','):
  buffer = io.StringIO()
  writer = csv.DictWriter(buffer, list(records[0]), delimiter=delimiter)
  writer.writeheader()
  writer.writerows(records)
  return buffer.getvalue()


def chat_tokenizer(folder, template=TEMPLATE, **settings):
  """Writes a tokenizer of bytes that adds `<s>` (256) and ends with `</s>`; `<end>` is 258."""
  definition = tokenization.load('bytes').definition
  (token,) = definition['added_tokens']
  definition['added_tokens'] = [
    token | {'id': 256 + i, 'content': x}
    for i, x in enumerate(('<s>', '</s>', '<end>'))
  ]
  single = [
    {'SpecialToken': {'id': '<s>', 'type_id': 0}},
    {'Sequence': {'id': 'A', 'type_id': 0}},
  ]
  definition['post_processor'] = {
    'type': 'TemplateProcessing',
    'single': single,
    'pair': [*single, {'Sequence': {'id': 'B', 'type_id': 0}}],
    'special_tokens': {'<s>': {'id': '<s>', 'ids': [256], 'tokens': ['<s>']}},
  }
  write(f'{folder}/tokenizer.json', json.dumps(definition))
  config = {'bos_token': '<s>', 'eos_token': '</s>', **settings}
  write(f'{folder}/tokenizer_config.json', json.dumps(config))
  if template:
    write(f'{folder}/chat_template.jinja', template)
  return str(folder)


def chat(*contents):
  """A record whose user and assistant take turns."""
  roles = ('user', 'assistant')
  return {
    'messages': [
      {'role': roles[i % 2], 'content': x} for i, x in enumerate(contents)
    ]
  }


def shown(rows):
  signs = {0: '_', -100: '-', EOS: '$'}
  return [
    ''.join(signs.get(x) or chr(x) for x in row) for row in np.asarray(rows)
  ]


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


def as_saved_by(reader, folder):
  """Rewrites a `corpus.json` with the keys that an earlier version of the reader wrote."""
  file = pathlib.Path(folder, 'corpus.json')
  description = json.loads(file.read_text())
  del description['reader']
  has_speech = description.pop('oldest_reader') == 5
  added = {'ends': description.pop('ends'), 'is_new': False}
  added |= {'is_revised': False, 'has_speech': has_speech}
  description.update(list(added.items())[: reader - 1])
  file.write_text(json.dumps(description))
