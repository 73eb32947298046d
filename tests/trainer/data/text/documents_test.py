"""Every format gives the tokens of its documents, or one line about its fault."""

import bz2
import contextlib
import gzip
import io
import itertools
import json
import lzma
import os
import pathlib

import numpy as np
import pandas
import pyarrow
import pytest

from jax_dsgd.trainer.data.text import corpora, documents, packing
from tests.trainer.data.text import samples
from tests.trainer.data.text.samples import shown, write

TEXTS = ['Grüße,\n  世界 🙂\n', 'one\u2028line', 'the last one']
RECORDS = [{'id': 1, 'text': text} for text in [*TEXTS, '']]
LINES = samples.json_lines(RECORDS)
PAIR = '{"prompt": "a", "completion": "b"}\n'
CHAT = samples.chat('a', 'b')['messages']
FRAME = pandas.DataFrame(RECORDS)


def zipped():
  buffer = io.BytesIO()
  FRAME.to_csv(buffer, compression='zip')
  return buffer.getvalue()


FILES = {
  **{
    f'{x}.json': FRAME.to_json(orient=x, indent=i % 2)
    for i, x in enumerate(['columns', 'index', 'split', 'table'])
  },
  'lists.json': json.dumps(FRAME.to_dict('list')),
  'a.csv.zip': zipped(),
  'a.parquet.gzip': FRAME.to_parquet(compression='gzip'),
  'a.jsonl.zst': pyarrow.compress(LINES.encode(), 'zstd', asbytes=True),
  'a.jsonl.bz2': bz2.compress(LINES.encode()),
  'packed.jsonl': lzma.compress(LINES.encode()),
  'title.csv': 'Exported on May 3, 2024\n' + samples.csv_text(RECORDS),
  'a.jsonl': LINES,
  'unpacked.jsonl.gz': LINES,
  'a.JSONL.gz': gzip.compress(LINES.encode()),
  'windows.json': LINES.replace('\n', '\r\n\r\n').encode('utf-8-sig'),
  'array.json': json.dumps(RECORDS, indent=1),
  'a.csv': samples.csv_text(RECORDS),
  'excel.csv': (
    'sep=;\n' + samples.csv_text(RECORDS, ';').replace('text', 'Text')
  ).encode('utf-16'),
  'a.tsv.gz': gzip.compress(samples.csv_text(RECORDS, '\t').encode()),
  'a.parquet': samples.table(RECORDS),
  'a.txt': TEXTS[0],
  'a[1].txt.gz': gzip.compress(TEXTS[0].encode()),
  'windows.txt': TEXTS[0].replace('\n', '\r\n').encode('utf-16'),
}


@pytest.fixture(params=['local', 'bucket_with_tensorflow'])
def root(request):
  name = request.param
  return 'data' if name == 'local' else request.getfixturevalue(name)


@pytest.mark.parametrize('name', FILES)
def test_formats(root, name):
  corpus = corpora.text(path=write(f'{root}/{name}', FILES[name]))
  assert samples.tokens(corpus) == samples.ids_of(
    *TEXTS[: 1 if 'txt' in name else 3]
  )


def test_folders_and_globs(root, capsys):
  for name in ('b.txt', 'a/c.md', 'a/d/e.txt', '.git/f.txt', '._b.txt', 'g.py'):
    write(f'{root}/{name}', name * 3)
  for pattern, names in {
    '': ['a/c.md', 'a/d/e.txt', 'b.txt'],
    '*': ['b.txt', 'g.py'],
    '**/*.txt': ['a/d/e.txt', 'b.txt'],
    '?/*.md': ['a/c.md'],
  }.items():
    corpus = corpora.text(path=f'{root}/{pattern}')
    assert samples.tokens(corpus) == samples.ids_of(*(x * 3 for x in names))
  assert '1 more not read, such as g.py' in capsys.readouterr().err
  with pytest.raises(FileNotFoundError, match='no file matches'):
    corpora.text(path=f'{root}/*.csv')


def test_links_readme_and_test_files_are_not_trained_on():
  write('data/v1/train.jsonl', LINES)
  write('data/v1/held.txt', 'held out')
  write('data/README.md', 'about')
  os.symlink('v1', 'data/latest')
  os.symlink('..', 'data/v1/up')
  corpus = corpora.text(path='data', test_path='data/latest/held.txt')
  assert samples.parts(corpus) == [
    samples.ids_of(*TEXTS),
    samples.ids_of('held out'),
  ]


@pytest.mark.parametrize(
  'name, serialize, column',
  [
    ('a.jsonl', samples.json_lines, ''),
    ('a.json', json.dumps, ''),
    ('a.csv', samples.csv_text, ''),
    ('a.csv', samples.csv_text, ('q', 'a')),
    ('a.parquet', samples.table, ('q', 'a')),
  ],
)
def test_prompts_are_masked_and_stay_with_their_completions(
  name, serialize, column
):
  pairs = [('ab', 'C'), ('d', 'E'), ('fgh', 'IJKLMNO'), ('p', 'Q'), ('rs', 'T')]
  keys = column or ('prompt', 'completion')
  write(name, serialize([dict(zip(keys, x, strict=True)) for x in pairs]))
  corpora.text(path=name, column=column, sequence_length=5)  # Another packing
  corpus = corpora.text(path=name, column=column, sequence_length=8)

  assert shown(corpus.inputs) == ['abC$dE$_', 'fghIJKLM', 'IJKLMNO$']
  assert shown(corpus.targets) == ['-C$-E$--', '--IJKLM-', '----NO$-']
  assert shown(corpus.test_targets) == ['Q$--T$--']


def test_every_target_of_a_long_record_is_trained_once_after_its_context():
  rng = np.random.default_rng(0)
  for length, size in itertools.product((2, 3, 8), (9, 30, 100)):
    is_target = np.repeat(rng.random(size) < 0.4, rng.integers(1, 12, size))[
      :size
    ]
    is_target[[0, -1]] = False, True
    ids = np.where(is_target, np.arange(size), ~np.arange(size))
    parts = [np.array(x) for x in packing.parts(ids.tolist(), length, [])]
    assert [x for part in parts for x in part if x >= 0] == ids[
      is_target
    ].tolist()
    for part in parts:
      first = np.argmax(part >= 0)
      assert len(part) <= length and first >= min(length // 2, part[first])
      assert (np.diff(np.maximum(part, ~part)) == 1).all()


def test_records_that_do_not_fit_are_counted_and_leave_no_window_empty(capsys):
  records = [
    {'prompt': 'a' * n + 'b', 'completion': 'C'} for n in (2, 40, 99) * 9
  ]
  records.append({'prompt': '', 'completion': ''})
  path = write('a.jsonl', samples.json_lines(records))
  corpus = corpora.text(path=path, sequence_length=8)
  assert set(shown(corpus.inputs)) == {'aabC$___', 'aaaaabC$'}
  targets = np.concatenate([corpus.targets, corpus.test_targets])
  assert (targets >= 0).sum(1).tolist() == [2] * 27
  message = capsys.readouterr().err
  assert '18 of 28 records do not fit into sequence_length=8' in message
  assert (
    'the longest has 102' in message
    and '1 of 28 records have no target' in message
  )


@pytest.mark.parametrize(
  'record',
  [
    {'text': 'ab'},
    {'text': '<s>ab'},
    {'text': '<s>ab</s>'},
    {'prompt': 'a', 'completion': 'b</s>'},
    {'prompt': '<s>a', 'completion': 'b'},
  ],
)
def test_a_rendered_text_has_one_start_and_one_end(record):
  path = write('a.jsonl', samples.json_lines([record]))
  tokenizer = samples.chat_tokenizer('tokenizer')
  corpus = corpora.text(
    path=path, test_path=write('b.txt', 'abc'), tokenizer=tokenizer
  )
  ids = corpus.inputs[0]
  assert corpus.tokenizer.decode(ids[ids > 0]) == '<s>ab</s>'


@pytest.mark.parametrize(
  'name, content, remark',
  [
    ('a.txt', PAIR * 9, 'a.txt is read as plain text, but looks like JSON'),
    ('b.txt', 'prompt,completion\n' + 'a,b\n' * 9, 'but looks like a table'),
    (
      'a.csv',
      'q,a\n' + 'a,b\n' * 9,
      'with its header: for records, set `column`',
    ),
  ],
)
def test_records_that_are_read_as_text_get_a_remark(
  name, content, remark, capsys
):
  corpus = corpora.text(path=write(name, content))
  assert samples.tokens(corpus) == samples.ids_of(content)
  assert remark in capsys.readouterr().err


@pytest.mark.parametrize(
  'name, content, options, message',
  [
    ('a.jsonl', LINES + '\n{"text": "a', {}, 'a.jsonl: line 6 must be one JSON'),
    ('a.json', '[{"text": "a"},\n{]', {}, 'one JSON array.* line 2, column 2'),
    ('a.json', '[{"text": "a"}, 3]', {}, 'record 2 must be one JSON object, got 3'),
    ('a.json', 'prompt,completion\na,b', {}, 'a table, and no JSON: name it .csv'),
    ('a.csv', PAIR, {}, 'JSON, and no table: name it .jsonl'),
    ('a.csv', b'PK\3\4', {}, 'its content is a ZIP archive'),
    ('a.txt', gzip.compress(b'%PDF-1.7'), {}, 'its content is a PDF'),
    ('a.jsonl.zst', FILES['a.jsonl.zst'][:-9], {}, 'a.jsonl.zst: .*[Tt]runcated'),
    ('a.jsonl', lzma.compress(LINES.encode())[:-9], {}, 'a.jsonl: truncated'),
    ('a.json', json.dumps({'train': RECORDS, 'test': RECORDS}), {}, 'one list of records'),
    ('a.jsonl', json.dumps(dict.fromkeys('ab', CHAT)), {}, r"chats in the columns \['a', 'b'\]"),
    ('a.bin', 'a line\n' * 100, {}, 'its content is text'),
    ('a.csv', 'prompt,completion\n"a\nb",c\nd,e,f', {}, 'line 4 .*3 cells for 2'),
    ('a.csv', 'prompt,completion\na,"b', {}, 'line 2 has an open quote'),
    ('a.csv', 'prompt,answer\na,b', {}, "header must have the column 'completion'"),
    ('a.csv', 'text,text\na,b', {}, "several columns are named 'text'"),
    ('a.csv', 'abc', {'column': 'text'}, "a header must name the column 'text'"),
    ('a.bin', b'\0' * 8, {'document_mask': True}, 'False with token files'),
    ('a.jsonl', '"a"', {}, "line 1 must be one JSON object, got 'a'"),
    ('a.jsonl', PAIR + '{"prompt": "a"}', {}, "line 2 must have the column 'completion'"),
    ('a.jsonl', LINES + '{"body": "a"}', {}, r"line 5 .*'text', got \['body'\]"),
    ('a.jsonl', LINES, {'column': 'id'}, "line 1: 'id' must be Unicode text"),
    ('a.jsonl', r'{"text": "\ud83d"}', {}, 'must be Unicode text'),
    ('a.jsonl', PAIR + LINES, {}, 'line 2: all documents .* prompt'),
    ('a.jsonl', PAIR, {'stride': 1}, 'stride must be 0'),
    ('a.jsonl.gz', FILES['a.JSONL.gz'][:-9], {}, 'a.jsonl.gz: truncated'),
    ('a.parquet', FILES['a.parquet'][:-9], {}, 'a.parquet: .*Parquet'),
    ('a.parquet', samples.table([*RECORDS, {}]), {}, 'row 5: .* got None'),
    ('a.txt', b'a\n' * 70000 + b'caf\xe9', {}, 'a.txt: line 70001 is not UTF-8'),
    ('a.txt', b'a\nb\0', {}, 'line 2 .* remove its NUL bytes'),
    ('a.txt', '', {}, 'at least 2 tokens, got 0'),
    ('a.txt', 'abc', {}, 'too short'),
    ('a.txt', 'abc', {'column': 'text'}, 'column needs'),
    ('a.txt', 'abc', {'stride': 129}, 'stride must be at most'),
    ('a.txt', 'abc', {'test_fraction': 1}, 'test_fraction must be'),
    ('a.txt', 'abc', {'test_fraction': '0.1'}, 'test_fraction must be'),
    ('a.txt', 'abc', {'test_path': 'a.txt'}, 'not in test_path'),
    ('a.txt', 'abc', {'test_path': []}, 'test_path must be a string'),
    ('a.txt', 'abc', {'vocabulary': 256}, 'at least .* 257'),
    ('a.txt', 'abc', {'tokenizer': 'no.json'}, 'tokenizer must be'),
    ('a.txt', 'abc', {'tokenizer': 3}, 'tokenizer must be'),
    ('a.json', '{}', {'tokenizer': 'a.json'}, 'not a valid tokenizer'),
  ],
  ids=lambda x: x[:12] if isinstance(x, str) else '',
)  # fmt: skip
def test_bad_input_gets_one_line(name, content, options, message):
  with pytest.raises(ValueError, match=message) as error:
    corpora.text(path=write(name, content), **options)
  assert '\n' not in str(error.value)


@pytest.mark.parametrize(
  'content',
  [
    'question,answer,kind\nWhere?,There.,text\nWho?,She.,image\n',
    ',kind,size\n0,text,1\n1,image,2\n',
    'q;a\n"Which word?\ntext\n";That.\n',
    'word\nfile\nline\ntext\npage\n',
  ],
)
def test_a_row_with_the_cell_text_is_no_header(content):
  corpus = corpora.text(
    path=write('a.csv', content), test_path=write('b.txt', 'abc')
  )
  assert samples.parts(corpus)[0] == samples.ids_of(content)


ALPACA = {'instruction': 'Add.', 'input': '1 2', 'output': '3'}


@pytest.mark.parametrize(
  'name, serialize',
  [
    ('a.json', json.dumps),
    ('a.csv', samples.csv_text),
    ('a.parquet', samples.table),
  ],
)
def test_alpaca_s_columns_are_a_prompt_and_its_completion(
  name, serialize, capsys
):
  path = write(name, serialize([ALPACA, ALPACA | {'input': None}]))
  options = {'test_path': write('b.txt', 'abc'), 'sequence_length': 19}
  for column in ('', tuple(ALPACA)):
    corpus = corpora.text(path=path, column=column, **options)
    assert shown(corpus.inputs) == ['Add.\n\n1 2\n3$Add.\n3$']
    assert shown(corpus.targets) == ['---------3$-----3$-']
  assert "the prompt is 'instruction' and 'input'" in capsys.readouterr().err


def test_other_columns_and_splits_that_could_be_meant_are_named(capsys):
  lines = samples.json_lines([{'text': 'abc' * 9, 'dialog': CHAT, **ALPACA}])
  for name in ('part-00000', 'blood-test', 'latest'):
    write(f'test/data/{name}.jsonl.xz', lzma.compress(lines.encode()))
  write('test/README.md', 'about')
  # A stored run keeps such a file, which a new one refuses.
  assert samples.tokens(corpora.text(path='test', version=3)) == samples.ids_of(
    *['abc' * 9] * 3
  )
  printed = capsys.readouterr().err
  assert "'text' is read, and not 'dialog', 'instruction'" in printed
  assert 'blood-test.jsonl.xz is training data too: to hold' in printed


@pytest.mark.parametrize(
  'name, start',
  [
    ('a.json.gz', '[{"text": "'),
    ('a.jsonl.gz', '{"text": "'),
    ('a.csv.gz', 'text\n'),
  ],
)
def test_the_memory_guard_counts_unpacked_bytes(name, start, monkeypatch):
  write(name, gzip.compress(start.encode() + b'a' * 2**25, 1))
  monkeypatch.setattr(os, 'sysconf', lambda name: 10_000)
  with pytest.raises(ValueError, match='must fit in the 0.1 GB of memory'):
    corpora.text(path=name)


def test_a_damaged_table_loses_no_rows_silently():
  for position in range(len(FILES['a.parquet'])):
    content = bytearray(FILES['a.parquet'])
    content[position] ^= 0x15
    file = pathlib.Path(write(f'{position}.parquet', content))
    with contextlib.suppress(ValueError):
      assert len(list(documents.read([file], ''))) == len(RECORDS)
