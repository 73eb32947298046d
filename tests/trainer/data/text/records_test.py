"""Stray quotes lose no rows, chats are read as tools save them, and JSON arrays are streamed."""

import csv
import json
import pathlib
import tracemalloc

import pandas
import pyarrow
import pytest
from pyarrow import parquet

from jax_dsgd import trainer
from jax_dsgd.trainer.data import readers
from jax_dsgd.trainer.data.text import corpora, documents, encoding, records
from jax_dsgd.trainer.results import workdirs
from tests.trainer.data.text import samples
from tests.trainer.data.text.samples import write

MESSAGES = samples.chat('a', 'B')['messages']
STRAYS = [('a', 'b'), ('c', '"'), ('d', 'e'), ('f', '18"'), ('g', 'h')]
SPEECH = [
  ('a', 'b'),
  ('"Go on,', 'c'),
  ('and stop."', 'd'),
  ('"No."', '"Nein."'),
]


def read(name, content=None):
  if content is not None:
    write(name, content)
  return documents.read([pathlib.Path(name)], '')


def pairs(name, content=None):
  return [(x.prompt, ''.join(x.blocks)) for x in read(name, content)]


def unquoted(rows, delimiter='\t'):
  rows = [('prompt', 'completion'), *rows]
  return ''.join(delimiter.join(row) + '\n' for row in rows)


def remark(name):
  return documents.inspect(pathlib.Path(name), '')[1]


@pytest.mark.parametrize('delimiter', '\t|')
@pytest.mark.parametrize(
  'rows',
  [
    STRAYS,
    [('a', 'b'), ('"c', 'd'), ('e', 'f"')],
    [('a', 'b'), ('c', '"d'), ('e', 'f')],
    [('a', '"b"'), ('"Hi," she said.', 'c')],
  ],
)
def test_a_table_without_quoting_keeps_its_rows_and_quotes(rows, delimiter):
  assert pairs('a.tsv', unquoted(rows, delimiter)) == rows
  assert 'a.tsv: quotes are read as text, since one in line 3' in remark(
    'a.tsv'
  )


@pytest.mark.parametrize(
  'rows, quoting, has_doubt',
  [
    ([('a', 'b\nc'), ('d\te', '"f"')], csv.QUOTE_MINIMAL, False),
    ([('a', 'def f():\n\treturn 1')], csv.QUOTE_MINIMAL, True),
    ([('a', 'b\nc\td'), ('e', 'f\ng')], csv.QUOTE_MINIMAL, True),
    ([('a', 'b\nc\td'), ('e', '18"')], csv.QUOTE_MINIMAL, True),
    ([('a', 'b\nc\td')], csv.QUOTE_ALL, True),
    ([('a', 'b\nc\td'), ('e', 'f')], csv.QUOTE_ALL, True),
  ],
)
def test_a_table_with_quoting_keeps_its_cells(rows, quoting, has_doubt):
  frame = pandas.DataFrame(rows, columns=['prompt', 'completion'])
  text = frame.to_csv(sep='\t', index=False, quoting=quoting)
  assert pairs('a.tsv', text) == rows
  assert ('line 2 joins lines' in str(remark('a.tsv'))) == has_doubt


def test_a_pair_of_quoted_sentences_is_no_sign_of_quoting():
  assert pairs('a.tsv', unquoted(SPEECH)) == SPEECH
  assert 'quotes are read as text' in remark('a.tsv')


def test_separated_rows_do_not_correct_a_corpus_with_another_vocabulary():
  path = write('a.tsv', unquoted(SPEECH))
  options = {'test_path': write('b.txt', 'abc'), 'tokenizer': 'characters'}
  corpora.text(path=path, version=1, **options).save('run')
  samples.as_saved_by(4, 'run')
  corpus = corpora.text(path=path, **options)
  assert not corpus.corrects(corpora.described('run'))


@pytest.mark.slow
@pytest.mark.parametrize('is_old', [True, False])
def test_a_run_on_characters_resumes_with_its_rows(is_old, monkeypatch):
  config = trainer.load_config('methods:dense')
  config.update(workers=1, batch_size=2, sample_tokens=0)
  config.algorithm = {'name': 'allreduce_sgd', 'learning_rate': 0.1}
  config.model = {'name': 'gpt2', 'width': 8, 'depth': 1, 'heads': 1}
  config.dataset = {
    'name': 'text',
    'path': str(write('a.tsv', unquoted([*SPEECH, ('e', 'f')] * 20))),
    'tokenizer': 'characters',
    'sequence_length': 32,
  }
  for steps in (1, 2, 3):
    version = 1 if is_old and steps == 1 else 2
    monkeypatch.setitem(corpora.text.__kwdefaults__, 'version', version)
    config.steps = steps
    assert trainer.run(config, 'run')['steps'] == steps
    assert ('"' in workdirs.corpus('run').tokenizer.vocabulary) != is_old


def test_lines_with_fewer_cells_than_the_header_are_no_rows():
  content = 'prompt\tcompletion\tid\n' + 'a\t"b\nc"\t1\n' * 3
  assert pairs('a.tsv', content) == [('a', 'b\nc')] * 3
  assert remark('a.tsv') is None


def test_rows_that_a_quote_joins_between_commas_get_a_remark():
  assert len(pairs('a.csv', unquoted(STRAYS, ','))) == 3
  assert 'a quote in line 3 joins lines that look like rows' in remark('a.csv')


def test_a_table_of_features_keeps_the_rows_between_stray_quotes(capsys):
  marks = ['x', '"', 'x', '18"'] * 2
  rows = ''.join(f'{i}\t{x}\t{i % 2}\n' for i, x in enumerate(marks))
  data = readers.arrays(write('a.tsv', 'a\tb\ty\n' + rows), standardize=False)
  found = sorted([*data.inputs.tolist(), *data.test_inputs.tolist()])
  assert found == [
    [i, x == '"', x == '18"', x == 'x'] for i, x in enumerate(marks)
  ]
  assert 'quotes are read as text' in capsys.readouterr().err


def chat_of(*roles, key='role', content='content'):
  turns = zip(roles, 'aB', strict=True)
  return {'messages': [{key: role, content: text} for role, text in turns]}


@pytest.mark.parametrize(
  'record',
  [
    chat_of('human', 'gpt'),
    chat_of('Human', 'assistant'),
    chat_of('user', 'model'),
    chat_of('Human', 'GPT', key='from', content='value'),
    chat_of('human', 'gpt', key='from', content='value'),
  ],
)
def test_other_names_of_the_user_and_the_assistant(record):
  (document,) = read('a.jsonl', json.dumps(record))
  assert document.prompt.messages == MESSAGES


@pytest.mark.parametrize('column', ['messages', 'dialog'])
@pytest.mark.parametrize('kind', ['string', 'json_'])
def test_each_message_may_be_json_text(column, kind):
  if not hasattr(pyarrow, kind):
    pytest.skip('pyarrow has had a JSON type since version 19')
  texts = pyarrow.array(map(json.dumps, MESSAGES), getattr(pyarrow, kind)())
  chats = pyarrow.ListArray.from_arrays([0, 2], texts)
  parquet.write_table(pyarrow.table({column: chats}), 'a.parquet')
  assert [x.prompt.messages for x in read('a.parquet')] == [MESSAGES]


@pytest.mark.parametrize(
  'name, content, oldest',
  [
    ('a.txt', 'abc', 1),
    ('a.jsonl', chat_of('user', 'assistant'), 1),
    ('a.txt', 'abc</s>', 2),
    ('a.txt', '<s>abc', 2),
    ('a.jsonl', {'prompt': 'a' * 200, 'completion': 'b'}, 2),
    ('a.tsv', unquoted(STRAYS[:1]), 3),
    ('a.jsonl', chat_of('User', 'assistant'), 3),
    ('a.jsonl', chat_of('human', 'gpt', key='from', content='value'), 3),
    ('a.jsonl', {'text': '', 'messages': MESSAGES}, 3),
    ('a.tsv', unquoted(STRAYS), 4),
    ('a.jsonl', chat_of('human', 'assistant'), 4),
    ('a.jsonl', chat_of('Human', 'GPT', key='from', content='value'), 4),
    ('a.tsv', unquoted(SPEECH), 5),
  ],
  ids=lambda x: x if isinstance(x, int) else '',
)
def test_a_corpus_corrects_those_of_the_readers_that_made_other_tokens(
  name, content, oldest
):
  content = content if isinstance(content, str) else json.dumps(content)
  corpus = corpora.text(
    path=write(name, content),
    test_path=write('b.txt', 'abc'),
    tokenizer=samples.chat_tokenizer('tokenizer'),
  )
  corpus.save('run')
  assert not corpus.corrects(corpora.described('run'))
  for reader in range(1, 6):
    corpus.save('run')
    samples.as_saved_by(reader, 'run')
    before = corpora.described('run')
    assert corpus.corrects(before) == (reader < oldest)
  assert (before.oldest_reader == 5) == (oldest == 5)


def test_a_correction_of_chats_leaves_texts_in_the_cache(monkeypatch):
  options = {'path': write('a.txt', 'abc'), 'test_path': write('b.txt', 'd')}
  chat = {'path': write('a.jsonl', json.dumps({'messages': MESSAGES}))}
  options['tokenizer'] = samples.chat_tokenizer('tokenizer')
  corpora.text(**options)
  corpora.text(**options | chat)
  monkeypatch.setattr(encoding, '_CHAT_VERSION', 0)
  monkeypatch.delattr(encoding, '_encoded')
  corpora.text(**options)
  with pytest.raises(NameError, match='_encoded'):
    corpora.text(**options | chat)


TEXTS = ['a, "b"]', '{\\', '🙂\n' * 9, '[,']


@pytest.mark.parametrize('indent', [None, 1])
@pytest.mark.parametrize('block', [1, 7, 40, 1000])
def test_an_array_has_the_records_and_errors_of_the_json_module(
  block, indent, monkeypatch
):
  monkeypatch.setattr(records, '_BLOCK', block)
  found = [{'text': x, 'id': 12.5, 'score': float('nan')} for x in TEXTS]
  text = '\n ' + json.dumps(found, indent=indent, ensure_ascii=False)
  assert pairs('a.json', text) == [(None, x) for x in TEXTS]
  cuts = [text[:i] for i in range(text.index('12.5'), len(text), 9)]
  for damaged in (*cuts, text + text, text.replace('},', '}', 1)):
    with pytest.raises(json.JSONDecodeError) as expected:
      json.loads(damaged.rstrip())
    place = f'line {expected.value.lineno}, column {expected.value.colno}$'
    with pytest.raises(ValueError, match=place):
      pairs('a.json', damaged)


def test_an_array_takes_less_memory_than_its_file(monkeypatch):
  monkeypatch.setattr(records, '_BLOCK', 2**12)
  text = json.dumps([{'text': '🙂' + 'a' * 2000}] * 1000, ensure_ascii=False)
  write('a.json', text)
  tracemalloc.start()
  try:
    count = sum(1 for _ in read('a.json'))
    _, peak = tracemalloc.get_traced_memory()
  finally:
    tracemalloc.stop()
  assert count == 1000 and peak < len(text)


def laid_out(layout, text, count):
  """Returns equal records as one JSON object."""
  if layout == 'chats':
    chat = [{'role': x, 'content': text} for x in ('user', 'assistant')]
    value = {'data': [{'messages': chat}] * count}
  else:
    table = pandas.DataFrame([{'prompt': text, 'completion': text}] * count)
    value = table.to_dict(layout)
  return json.dumps(value, ensure_ascii=False)


@pytest.mark.parametrize(
  ('layout', 'text', 'count', 'end'),
  [
    ('list', 'Hi', 20_000, ''),  # Fewer would not outweigh the read buffers.
    *((x, 'Hi', 5000, '') for x in ('chats', 'dict', 'split', 'index')),
    pytest.param('list', 'a' * 300 + '🙂', 2000, '', id='wide characters'),
    pytest.param('list', 'a' * 300, 2000, '\n', id='a final newline'),
  ],
)
def test_an_object_gets_a_remark_before_it_fills_the_memory(
  layout, text, count, end, monkeypatch
):
  monkeypatch.setattr(records, '_BLOCK', 2**12)
  write('a.json', laid_out(layout, text, count) + end)
  tracemalloc.start()
  try:
    assert sum(1 for _ in read('a.json')) == count
    _, peak = tracemalloc.get_traced_memory()
  finally:
    tracemalloc.stop()

  def remarks_with(memory):
    remarks = []
    monkeypatch.setattr(records.readers, 'print_once', remarks.append)
    pages = {'SC_PHYS_PAGES': int(memory), 'SC_PAGE_SIZE': 1}
    monkeypatch.setattr('os.sysconf', pages.get)
    assert sum(1 for _ in read('a.json')) == count
    return remarks

  assert not remarks_with(1.1 * peak)
  assert 'one record per line' in remarks_with(0.75 * peak)[0]
