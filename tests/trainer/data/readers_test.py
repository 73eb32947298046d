"""Tables are read as users save them."""

import csv
import io
import re
import zipfile

import numpy as np
import pandas
import pytest
from hypothesis import given
from hypothesis import strategies as st

from jax_dsgd._internal import paths
from jax_dsgd.trainer.data import readers

NUMBERS = st.floats(allow_nan=False, allow_infinity=False, width=32)


def examples(data):
  """All examples as sorted rows, with the target last."""
  inputs = np.concatenate([data.inputs, data.test_inputs])
  targets = np.concatenate([data.targets, data.test_targets])
  return sorted(np.column_stack([inputs, targets]).tolist())


@given(
  rows=st.lists(
    st.lists(NUMBERS, min_size=3, max_size=3), min_size=5, max_size=12
  ),
  dialect=st.fixed_dictionaries(
    {
      'delimiter': st.sampled_from(',;\t'),
      'lineterminator': st.sampled_from(['\n', '\r\n']),
      'quoting': st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    }
  ),
  encoding=st.sampled_from(['utf-8', 'utf-8-sig']),
  header=st.sampled_from([[], [['größe', 'b c', 'y']]]),
)
def test_a_written_table_is_read_back(
  tmp_path_factory, rows, dialect, encoding, header
):
  path = tmp_path_factory.getbasetemp() / 'generated.csv'
  with path.open('w', encoding=encoding, newline='') as file:
    csv.writer(file, **dialect).writerows(header + rows)
  data = readers.arrays(str(path), standardize=False, regression=True)
  assert examples(data) == sorted(rows)


BODY = '1.5,7,no\n2.25,3,yes\n3.5,9,no\n4.75,4,yes\n5.5,8,no\n'
TABLE = 'a,b,y\n' + BODY
ROWS = [[1.5, 7, 0], [2.25, 3, 1], [3.5, 9, 0], [4.75, 4, 1], [5.5, 8, 0]]


def indexed(form):
  return ''.join(map(form.format, range(5), BODY.splitlines(True)))


COUNTS = 'a;y\n' + ''.join(f'{i}.5;{i}\n' for i in range(9, 39))


def with_targets(*cells):
  return 'a;y\n' + ''.join(f'{i};{cell}\n' for i, cell in enumerate(cells))


@pytest.fixture
def read(tmp_path):
  """Reads a text or bytes as a table, and a dict as an .npz file."""

  def read(content, **options):
    path = tmp_path / ('x.npz' if isinstance(content, dict) else 'x.csv')
    if isinstance(content, dict):
      np.savez(path, **content)
    else:
      path.write_bytes(
        content.encode() if isinstance(content, str) else content
      )
    return readers.arrays(str(path), standardize=False, **options)

  return read


FORMS = {
  'no header': BODY,
  'comma at line end': TABLE.replace('\n', ',\n'),
  'comma at row end': 'a,b,y\n' + BODY.replace('\n', ',\n'),
  'index of pandas': ',a,b,y\n' + indexed('{},{}'),
  'index saved twice': ',Unnamed: 0,a,b,y\n' + indexed('{0},{0},{1}'),
  'row names of R': 'a,b,y\n' + indexed('"{}",{}'),
  'numbers as names': '0,1,y\n' + BODY,
  'a year as a name': 'a,2020,y\n' + BODY,
  'spaces': BODY.replace(',', '  '),
  'savetxt': '# ' + TABLE.replace(',', ' '),
  'decimal commas': BODY.replace(',', ';').replace('.', ','),
  'empty rows': TABLE + ',,\n\n,,\n',
  'title': 'My data,,\n# from the lab\n\n' + TABLE,
  'windows-1252': ('größe' + TABLE).encode('cp1252'),
  'utf-16': TABLE.replace(',', '\t').encode('utf-16'),
  'carriage returns': TABLE.replace('\n', '\r'),
  'kinds of spaces': TABLE.replace('no', 'n\xa0o', 1).replace('no', 'n o '),
}


@pytest.mark.parametrize('form', FORMS)
def test_an_ordinary_table_needs_no_option(read, form):
  data = read(FORMS[form])
  assert (examples(data), data.outputs) == (ROWS, 2)


@pytest.mark.parametrize(
  'cells, options, targets, outputs',
  [
    (['10,5', '1.200,25', '3'], {}, [10.5, 1200.25, 3], 1),
    (['1,200.5', '3', '−2'], {}, [1200.5, 3, -2], 1),
    (['1.200', '1.5e0', '2.5'], {'categorical': 'y'}, [0, 1, 2], 3),
    (
      ['1.200', '3', '4'],
      {'decimal': ',', 'regression': True},
      [1200, 3, 4],
      1,
    ),
    (['0.0', '5.0', '2.0'], {}, [0, 5, 2], 1),
    (['0.0', '5.0', '2.0'], {'regression': False}, [0, 2, 1], 3),
    (['0.5', '5.0', '2.0'], {'regression': False}, [0.5, 5, 2], 1),
    (['10', '9', '-1'], {}, [2, 1, 0], 3),
    (['2', '3+', '10'], {}, [1, 2, 0], 3),
    (['None', 'Mild', 'None'], {}, [1, 0, 1], 2),
  ],
)
def test_the_kind_of_target(read, cells, options, targets, outputs):
  data = read(with_targets(*cells), **options)
  assert ([y for _, y in examples(data)], data.outputs) == (targets, outputs)


@pytest.mark.parametrize(
  'text, place, option, value, targets',
  [
    (with_targets(1.5, 'NA', 2, 3), "line 3, column 'y'", 'missing', 'drop', [1.5, 2, 3]),
    (with_targets('u', 'v', '', 'u'), "line 4, column 'y'", 'missing', 'drop', [0, 1, 0]),
    (with_targets('EU', 'NA', 'EU'), "line 3, column 'y'", 'categorical', ['y'], [0, 1, 0]),
    (with_targets(2, '1,250', 3), "line 3, column 'y'", 'decimal', ',', [2, 1.25, 3]),
    (COUNTS, "line 2, column 'y'", 'regression', True, range(9, 39)),
    (TABLE.replace('9', '9x'), "line 4, column 'b'", 'drop', ['b'], [0, 1, 0, 1, 0]),
    ('2019,2020,y\n' + BODY, 'line 1', 'header', True, [0, 1, 0, 1, 0]),
    ('0,1\n.5,0\n.6,1\n.7,0\n', 'line 1', 'header', False, [1, 0, 1, 0]),
    ('by,me\n' + TABLE, 'line 1', 'skip_lines', 1, [0, 1, 0, 1, 0]),
  ],
)  # fmt: skip
def test_the_option_in_the_message_resolves_an_ambiguous_table(
  read, text, place, option, value, targets
):
  advice = re.escape(f'{option}={value!r}')
  with pytest.raises(ValueError, match=f'x.csv: {place}.*{advice}'):
    read(text)
  rows = examples(read(text, **{option: value}))
  assert [row[-1] for row in rows] == list(targets)


def test_utf_8_that_is_also_valid_windows_1252_stays_utf_8(read):
  labels = ['Tablet left-handed mode', 'שמע MPEG-4']
  assert read(with_targets(*labels * 2)).classes == tuple(labels)


X = np.arange(10).reshape(5, 2) / 16
Y = np.array([0, 1, 1, 0, 1])


@pytest.mark.parametrize(
  'content, options, message',
  [
    (with_targets('$1.50', '$2', '$2'), {}, 'line 2.* not a plain number'),
    (with_targets('1,5', '2.5', '3'), {}, 'line 3.* not a plain number'),
    (with_targets(1.5, 2, 'none'), {}, 'line 4.* text among numbers'),
    (with_targets(1, 2, 1e39), {}, 'line 4.* finite in float32'),
    (with_targets(4, 4, 4), {}, 'the only class'),
    (with_targets(*'uvu'), {'regression': True}, 'must be a number'),
    (with_targets(*'bcdefghijk'), {'target': 'a'}, 'hardly repeat'),
    ('a,y\n\n1,"u\nv"\n,\n?,w\n', {}, "line 6, column 'a'"),
    (TABLE + '1,2,"no\n3,4,yes\n', {}, 'line 7 has an open quote'),
    ('a,a,y\n' + BODY, {'drop': 'a'}, 'several columns'),
    (TABLE, {'features': ['a', 'y']}, 'must not name the target'),
    (TABLE, {'dorp': 'a'}, "did you mean 'drop'"),
    ('y\n1\n2\n', {}, 'must have a feature'),
    (b'PK\3\4\0\0', {}, 'save it as CSV'),
    pytest.param(
      with_targets(*[0.5] * 1001),
      {'categorical': 'a'},
      'at most 1,000',
      id='categories',
    ),
    ({'inputs': X + 1e39, 'targets': Y}, {}, 'must fit in float32'),
    ({'inputs': X, 'targets': Y.astype(object)}, {}, 'Python objects'),
    ({'inputs': X, 'targets': Y}, {'drop': 0}, 'only tables take drop'),
  ],
)
def test_a_wrong_file_gets_one_line(read, content, options, message):
  with pytest.raises(ValueError, match=message) as info:
    read(content, **options)
  assert '\n' not in str(info.value)


def test_columns_are_chosen_encoded_and_reported_once(read, capsys):
  text = 'id,y,city,zip,a\n?,.5,Oslo,2,1\n?,1,,1,2\n?,2,Bern,2,3\n?,3,Bern,1,\n'
  options = {'target': 'y', 'categorical': ['zip'], 'missing': 'drop'}
  for _ in range(2):
    assert examples(read(text, features=['a', 'city', 3], **options)) == [
      [1, 0, 0, 1, 0, 1, 0.5],
      [2, 1, 0, 0, 1, 0, 1],
      [3, 0, 1, 0, 0, 1, 2],
    ]
  (line,) = capsys.readouterr().err.splitlines()
  assert line.endswith(
    "x.csv: 2 training and 1 test examples, 6 features, regression; target column 'y'; "
    "dropped 1 of 4 rows with missing values; one-hot ['city', 'zip']"
  )


@pytest.mark.parametrize('x', [X, np.arange(15, dtype=np.uint8).reshape(5, 3)])
@pytest.mark.parametrize('y', [Y[:, None], np.eye(2)[Y]])
def test_labels_in_a_column_or_one_hot_are_classes(read, x, y):
  data = read({'x_train': x, 'y_train': y, 'x_test': x, 'y_test': y})
  np.testing.assert_array_equal(data.inputs, np.float32(x), strict=True)
  assert (data.test_targets.tolist(), data.outputs) == (Y.tolist(), 2)


@pytest.mark.parametrize('length', [1, 3])
def test_tokens_stay_tokens(read, length):
  x = np.arange(5 * length).reshape(5, length)
  data = read({'inputs': x, 'targets': x + 1})
  np.testing.assert_array_equal(data.targets, data.inputs + 1, strict=True)


def test_a_huge_or_truncated_archive_is_refused(tmp_path):
  path = tmp_path / 'x.npz'
  header = {'descr': '<f4', 'fortran_order': False, 'shape': (10**15,)}
  with zipfile.ZipFile(path, 'w') as archive:
    for name in ('inputs.npy', 'targets.npy'):
      with archive.open(name, 'w') as member:
        np.lib.format.write_array_header_1_0(member, header)
  with pytest.raises(ValueError, match='x.npz: the arrays must fit in'):
    readers.arrays(str(path))
  path.write_bytes(path.read_bytes()[:100])
  with pytest.raises(ValueError, match='x.npz: damaged'):
    readers.arrays(str(path))


def test_files_in_a_bucket(bucket_with_tensorflow):
  bucket = bucket_with_tensorflow
  paths.write_text(f'{bucket}/x.csv', TABLE)
  with paths.replacing(f'{bucket}/x.npz') as file:
    np.savez(file, inputs=np.array(ROWS)[:, :2], targets=np.array(ROWS)[:, 2])
  for name in ('x.csv', 'x.npz'):
    assert (
      examples(readers.arrays(f'{bucket}/{name}', standardize=False)) == ROWS
    )


@pytest.mark.parametrize(
  'change, message',
  [
    ({'targets': [[2, -1]]}, r'targets\[0, 1\] must be .* or -100 .* got -1'),
    ({'test_targets': [[-99, 1]]}, 'test: targets.* got -99'),
    ({'inputs': [[1, -100]]}, 'inputs.* must be a token id >= 0, got -100'),
    ({'targets': [[2, 2**32 - 100]]}, 'must fit in int32'),
    ({'test_targets': [[-100, -100]]}, 'must not all be masked'),
  ],
)
def test_only_targets_may_be_masked(tmp_path, change, message):
  path = str(tmp_path / 'tokens.npz')
  tokens = {'inputs': [[1, 2]], 'targets': [[-100, 3]]}
  tokens |= {f'test_{name}': x for name, x in tokens.items()}
  np.savez(path, **tokens)
  data = readers.arrays(path)
  assert (data.targets.tolist(), data.outputs) == ([[-100, 3]], 4)
  np.savez(path, **tokens | change)
  with pytest.raises(ValueError, match=message):
    readers.arrays(path)


FRAME = pandas.read_csv(io.StringIO(TABLE))


@pytest.mark.parametrize(
  'name, content',
  [
    ('iris.data', (BODY + '\n').encode()),
    ('adult.data', BODY.replace(',', ', ').encode()),
    ('x.parquet', FRAME.to_parquet()),
    ('shuffled.parquet', FRAME.iloc[[3, 0, 1, 4, 2]].to_parquet()),
    ('index.parquet', FRAME.set_index('a').to_parquet()),
    ('types.parquet', FRAME.astype({'a': 'f4', 'b': 'Int8', 'y': 'category'}).to_parquet()),
  ],
  ids=lambda x: x if isinstance(x, str) else '',
)  # fmt: skip
def test_tables_of_uci_and_parquet(tmp_path, name, content):
  (tmp_path / name).write_bytes(content)
  data = readers.arrays(str(tmp_path / name), standardize=False)
  assert (examples(data), data.outputs) == (ROWS, 2)


def test_nulls_of_parquet_are_missing_and_leave_classes_classes(read):
  labels = pandas.array([0, 1, None, 1, 0], 'Int64')
  content = FRAME.assign(a=[1.5, 2.25, 3.5, 4.75, None], y=labels).to_parquet()
  with pytest.raises(ValueError, match="line 5, column 'a'.* missing value"):
    read(content)
  data = read(content, missing='drop')
  assert (examples(data), data.outputs) == ([*ROWS[:2], ROWS[3]], 2)


@pytest.mark.parametrize(
  'content, options, message',
  [
    (FRAME.to_parquet()[:-9], {}, 'x.csv: Parquet magic bytes not found'),
    (FRAME[:1].to_parquet(), {}, 'several rows'),
    (FRAME.to_parquet(), {'skip_lines': 1}, 'Parquet takes no'),
    (FRAME.assign(b='1,5').to_parquet(), {}, 'must not have decimal commas'),
  ],
  ids=['truncated', 'short', 'option', 'commas'],
)
def test_a_wrong_parquet_file_is_refused(read, content, options, message):
  with pytest.raises(ValueError, match=message):
    read(content, **options)


@pytest.mark.parametrize(
  'y, test_y, unseen',
  [
    (Y, Y + 1, '[2]'),
    (np.array([*'aabba']), np.array([*'abccd']), "['c', 'd']"),
    (np.eye(3)[Y], np.eye(3)[Y + 1], '[2]'),
    (Y, Y * 0, ''),
    (Y + 0.5, Y + 1.5, ''),
  ],
)
def test_a_class_that_only_the_test_set_has_is_named(
  read, capsys, y, test_y, unseen
):
  read({'x_train': X, 'y_train': y, 'x_test': X, 'y_test': test_y})
  printed = capsys.readouterr().err.strip()
  assert printed.partition('only in the test set: ')[2] == unseen


@pytest.mark.parametrize('dtype', [int, float, bool])
def test_regression_keeps_one_hot_rows_as_vectors(tmp_path, dtype):
  targets = np.eye(3, dtype=dtype)[np.arange(5) % 3]
  file = tmp_path / 'x.npz'
  np.savez(file, x_train=X, y_train=targets, x_test=X, y_test=targets)
  found = readers.arrays(str(file), regression=True)
  assert (found.outputs, found.classes) == (3, ())
  np.testing.assert_array_equal(found.targets, targets)
  np.testing.assert_array_equal(found.test_targets, targets)
  assert readers.arrays(str(file)).targets.tolist() == [0, 1, 2, 0, 1]
