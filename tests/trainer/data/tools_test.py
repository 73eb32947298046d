"""Tables as pandas, Arrow, Hugging Face, Spark, Dask, R and UCI write them."""

import json
import pathlib
import sys

import numpy as np
import pandas
import pyarrow
import pytest
from pyarrow import parquet
from safetensors import numpy as safetensors

from jax_dsgd import trainer
from jax_dsgd.trainer.config import base, loading
from jax_dsgd.trainer.data import alignment, readers, versions
from jax_dsgd.trainer.results import inputs, metrics
from tests.trainer.data.readers_test import examples

FRAME = pandas.DataFrame(
  {'a': np.arange(24) / 4, 'k': [2, 3, 7] * 8, 'y': [2, 10] * 12}
)
SHUFFLED = FRAME.sample(frac=1, random_state=0)
ROWS = [[a, k, y == 10] for a, k, y in FRAME.to_numpy()]
ONE_HOT = [[a, k == 2, k == 3, k == 7, y] for a, k, y in ROWS]
VECTORS = list(FRAME[['a', 'k']].to_numpy())


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  readers.print_once.cache_clear()


def arrow(frame, **metadata):
  """Returns a table without pandas' metadata, in which an index is the last column."""
  return pyarrow.Table.from_pandas(frame).replace_schema_metadata(metadata)


def write(table, name='t.parquet'):
  file = pathlib.Path(name)
  file.parent.mkdir(parents=True, exist_ok=True)
  if isinstance(table, str):
    file.write_text(table)
  elif isinstance(table, pyarrow.Table):
    parquet.write_table(table, file)
  else:
    (table.to_csv if file.suffix == '.csv' else table.to_parquet)(file)
  return name


def read(path, **options):
  return readers.arrays(path, standardize=False, **options)


INDEXES = {
  'hugging face': arrow(SHUFFLED).to_pandas(),
  'dask': SHUFFLED.rename_axis('__null_dask_index__'),
  'polars': FRAME.reset_index(),
  'reset twice': SHUFFLED.reset_index().reset_index(),
  'filtered': FRAME.set_axis(FRAME.index * 2).reset_index(),
  'two levels': pandas.concat([FRAME[:9], FRAME[9:]], keys=['p', 'q']),
  'saved often': FRAME.set_index([FRAME.index] * 3).rename_axis(
    ['Unnamed: 0.2', 'Unnamed: 0.1', 'Unnamed: 0']
  ),
}


@pytest.mark.parametrize('name', ['t.csv', 't.parquet'])
@pytest.mark.parametrize('kind', INDEXES)
def test_an_index_is_neither_feature_nor_target(kind, name):
  assert examples(read(write(INDEXES[kind], name))) == ROWS


def test_options_still_reach_an_index():
  path = write(arrow(SHUFFLED))
  assert examples(read(path, target=-2, drop=-1)) == ROWS
  assert read(path, features=[0, 1, 3]).inputs.shape[1] == 3
  path = write(FRAME[['y']].reset_index())
  assert read(path, features='index').inputs.shape[1] == 1


@pytest.mark.parametrize(
  'frame, name, column',
  [
    (SHUFFLED.rename_axis('X'), 't.csv', 'X'),
    (FRAME.set_axis(FRAME.index * 999).rename_axis('id'), 't.parquet', 'id'),
    (SHUFFLED.set_axis(SHUFFLED.index + 10**6).rename_axis('n'), 't.csv', 'n'),
    (FRAME.set_axis(FRAME.index**3).rename_axis('n'), 't.csv', 'n'),
    (SHUFFLED.set_axis(SHUFFLED.index**3).rename_axis('UserId'), 't.csv', 'UserId'),
  ],
)  # fmt: skip
def test_row_numbers_must_be_kept_or_dropped(frame, name, column):
  with pytest.raises(ValueError, match=f'{column!r} numbers the rows'):
    read(write(frame, name))
  assert examples(read(name, drop=column)) == ROWS
  assert (column,) in read(name, features=['a', column]).columns


def test_what_may_be_data_stays(capsys):
  frame = SHUFFLED.assign(paid=SHUFFLED.index**3).rename(columns={'k': 'index'})
  data = read(write(frame, 't.csv'), target='y')
  assert {('index',), ('paid',)} < {*data.columns}
  assert "'index' may be an index" in capsys.readouterr().err


def test_parts_are_joined_in_order_without_the_writers_own_files():
  for i in range(13):  # The last one is empty.
    write(FRAME[2 * i : 2 * i + 2], f'out/part.{i}.parquet')
  for name in ('_SUCCESS', '.part.0.parquet.crc', '_temporary/0/a.parquet'):
    write('', f'out/{name}')
  np.testing.assert_array_equal(read('out').inputs, read(write(FRAME)).inputs)


def test_parts_in_a_bucket(bucket_with_tensorflow):
  path = f'{bucket_with_tensorflow}/out'
  for i in range(2):
    with readers.paths.replacing(f'{path}/{i}.parquet') as file:
      file.write(FRAME[i::2].to_parquet())
  assert examples(read(path)) == ROWS


@pytest.mark.parametrize('key', ['k', 'y'])
def test_partitions_become_columns(key):
  SHUFFLED.to_parquet('pandas', partition_cols=[key])
  assert examples(read('pandas')) == ROWS
  parquet.write_to_dataset(arrow(FRAME), 'spark', [key])
  assert examples(read('spark', target='y')) == ROWS
  with pytest.raises(ValueError, match='set target to a name'):
    read('spark')


def test_escaped_and_null_partitions():
  frame = FRAME.assign(y=['a/b', 'c=d', None] * 8)
  frame.to_parquet('out', partition_cols=['y'])
  assert read('out', missing='drop').classes == ('a/b', 'c=d')


def test_splits_are_not_mixed():
  write(FRAME, 'out/data/train-00000-of-00001.parquet')
  write(FRAME, 'out/data/test-00000-of-00001.parquet')
  with pytest.raises(ValueError, match=r'one split.*out/\*train\*'):
    read('out')
  assert examples(read('out/*train*')) == ROWS


@pytest.mark.parametrize(
  'name, content, message',
  [
    ('1.parquet', FRAME[['a', 'y']], r"1.parquet differs in .*\['k'\]"),
    ('1.parquet', 'PAR1', 'out: 1.parquet: '),
    ('_delta_log/0.json', '{}', 'deleted rows'),
  ],
)
def test_a_wrong_folder_gets_one_line(name, content, message):
  write(FRAME, 'out/0.parquet')
  write(content, f'out/{name}')
  with pytest.raises(ValueError, match=message) as info:
    read('out')
  assert '\n' not in str(info.value)


@pytest.mark.parametrize('name', ['t.csv', 't.parquet'])
@pytest.mark.parametrize('form', [np.float32, np.ndarray.tolist])
def test_a_column_of_embeddings(name, form):
  def with_first(cell):
    cells = [x if x is None else form(x) for x in (cell, *VECTORS[1:])]
    return write(pandas.DataFrame({'e': cells, 'y': FRAME.y}), name)

  assert examples(read(with_first(VECTORS[0]))) == ROWS
  for cell in (None, np.array([1, np.nan])):
    assert examples(read(with_first(cell), missing='drop')) == ROWS[1:]
    with pytest.raises(ValueError, match="column 'e'.* missing value"):
      read(name)
  with pytest.raises(ValueError, match='lists of equally many numbers'):
    read(with_first(np.ones(3)))


def test_a_site_must_have_embeddings_of_the_same_length():
  values = np.random.default_rng(0).random((24, 1536), 'f4')
  sample = read(write(FRAME.assign(k=list(values))))
  np.testing.assert_array_equal(np.array(examples(sample))[:, 1:-1], values)
  with pytest.raises(ValueError, match=r'k\[1535\]'):
    alignment.aligned(read(write(FRAME.assign(k=list(values[:, 1:])))), sample)


def test_lists_of_words_and_lists_in_the_target_stay_categories():
  frame = FRAME.assign(k=[['1'], ['2'], ['3']] * 8, y=[[0, 1], [1, 0]] * 12)
  assert examples(read(write(frame))) == ONE_HOT


CATEGORIES = FRAME.astype({'k': 'category', 'y': 'category'})
LABELS = {'k': {'names': [*'abcdefgh'], '_type': 'ClassLabel'}}


@pytest.mark.parametrize(
  'table, rows',
  [
    (CATEGORIES, ONE_HOT),
    (arrow(CATEGORIES), ONE_HOT),
    (arrow(FRAME, huggingface=json.dumps({'info': {'features': LABELS}})), ONE_HOT),
    (FRAME.assign(k=CATEGORIES.k.cat.as_ordered()), ROWS),
  ],
)  # fmt: skip
def test_categories_of_integers(table, rows):
  assert examples(read(write(table))) == rows
  assert examples(read('t.parquet', version=1)) == ROWS


def test_too_many_categories_stay_numbers(capsys):
  frame = pandas.DataFrame({'k': pandas.Categorical(range(1001)), 'y': 0.5})
  assert read(write(frame), features='k').inputs.shape[1] == 1
  assert "too many categories for one-hot in ['k']" in capsys.readouterr().err


def test_a_remark_and_final_periods_as_in_adult():
  lines = ''.join(f'{a}, {k}, {">" if y else "<="}50K.\n' for a, k, y in ROWS)
  data = read(write('|1x3, Cross validator\n' + lines, 'adult.test'))
  assert (examples(data), data.classes) == (ROWS, ('<=50K', '>50K'))


def test_spaces_and_a_tab_as_in_auto_mpg():
  lines = ''.join(f'{a}   {k}  {y:d}\t"car {a}"\n' for a, k, y in ROWS)
  assert examples(read(write(lines, 'a.data'), target=2, drop=3)) == ROWS


def test_spaces_between_tabs_may_separate_thousands():
  lines = ''.join(f'1 00{i}\t{i % 2}\n' for i in range(9))
  assert examples(read(write(lines, 'a.tsv'), header=False))[1] == [1001, 1]


def test_row_names_of_r_without_quotes():
  text = FRAME.set_axis(FRAME.index + 1).to_csv(sep='\t', index_label=False)
  assert examples(read(write(text, 'a.tsv'))) == ROWS


def train(workdir, path, steps, name='arrays', **fields):
  """Trains a linear model, and returns its number of features."""
  config = base.get_base()
  fields |= {'workers': 2, 'batch_size': 4, 'steps': steps}
  fields |= {'model': {'name': 'linear'}}
  fields |= {'dataset': {'name': name, 'path': path}}
  loading.override(config, fields)
  trainer.run(config, workdir)
  return len(trainer.load_params(workdir)['layer_0']['kernel'])


def own_table(path):
  return readers.arrays(path)


@pytest.mark.parametrize('name', ['arrays', f'{__name__}:own_table'])
def test_a_workdir_without_a_version_keeps_its_features(monkeypatch, name):
  path = write(FRAME.reset_index())
  with monkeypatch.context() as patch:
    patch.setattr(versions, 'LATEST', 1)
    train('old', path, 1, name)
  record = {'files': inputs.read('old')['files']}
  write(json.dumps(record), f'old/{inputs.FILE}')
  assert train('old', path, 2, name) == 3
  assert train('next', path, 3, name, start_from='old') == 3
  trainer.export('next', 'exported')
  assert train('last', path, 1, name, initial_weights='exported') == 3


@pytest.mark.slow
def test_a_new_run_of_an_own_function_drops_the_index_also_when_it_resumes():
  path, name = write(FRAME.reset_index()), f'{__name__}:own_table'
  assert [train('new', path, steps, name) for steps in (1, 2)] == [2, 2]
  trainer.export('new', 'exported')
  assert train('next', path, 1, name, initial_weights='exported') == 2


@pytest.mark.slow
def test_a_further_seed_gets_the_features_of_the_first(monkeypatch):
  path = write(FRAME.reset_index())
  with monkeypatch.context() as patch:
    patch.setattr(versions, 'LATEST', 1)
    train('old/seed=0', path, 1)
  assert train('old/seed=1', path, 1) == 3
  assert train('new/seed=1', path, 1) == 2


def test_a_stored_run_and_its_further_seeds_keep_their_row_numbers(monkeypatch):
  path = write(FRAME.rename_axis('Id'), 't.csv')
  with monkeypatch.context() as patch:
    patch.setattr(versions, 'LATEST', 2)
    train('old/seed=0', path, 1)
  assert train('old/seed=0', path, 2) == train('old/seed=1', path, 1) == 3
  trainer.export('old/seed=0', 'exported')
  with pytest.raises(trainer.ConfigError, match='numbers the rows'):
    train('new/seed=0', path, 1)


def test_an_export_classifies_raw_rows_as_the_run_did():
  rng = np.random.default_rng(0)
  x, noise = rng.normal(size=(2, 200))
  color = rng.choice(['red', 'blue'], 200)
  bird = np.where(x + (color == 'red') + noise / 2 > 0.5, 'heron', 'wren')
  cells = {'grams': 5000 + 90 * x, 'color': color, 'legs': 2, 'bird': bird}
  path = write(pandas.DataFrame(cells), 't.csv')
  algorithm = {'name': 'allreduce_sgd', 'learning_rate': 0.3}
  train('run', path, 30, algorithm=algorithm)
  trainer.export('run', 'out')

  text = pathlib.Path('out/encoding.json').read_text()
  encoding = json.loads(text, parse_constant=pytest.fail)
  weights = safetensors.load_file('out/model.safetensors')
  rows = pandas.read_csv(path).iloc[
    np.random.default_rng(0).permutation(200)[:40]
  ]
  raw = [
    rows[c[0]] == c[1] if c[1:] else rows[c[0]] for c in encoding['columns']
  ]
  features = (np.array(raw, float).T - encoding['mean']) * encoding['factor']
  logits = features @ weights['layer_0/kernel']
  accuracy = np.mean(
    np.take(encoding['classes'], logits.argmax(1)) == rows.bird
  )
  assert accuracy == pytest.approx(metrics.read('run')[-1]['accuracy'])
  assert accuracy > 0.7

  write(pandas.DataFrame(cells)[1:], path)  # It has another mean.
  with pytest.raises(trainer.ConfigError, match='must have the content'):
    trainer.export('run', 'other')


def test_a_run_on_a_folder_resumes_until_the_parts_change():
  write(FRAME.reset_index(), 'out/0.parquet')
  assert train('run', 'out', 1) == train('run', 'out', 2) == 2
  trainer.export('run', 'exported')
  assert train('next', 'out', 1, initial_weights='exported') == 2
  write(FRAME.reset_index(), 'out/1.parquet')
  with pytest.raises(trainer.ConfigError, match='must have the content'):
    train('run', 'out', 3)


@pytest.fixture
def on_import(monkeypatch, tmp_path):
  """Trains as 0.5.0 did on a table that a module's own import reads."""
  path = write(FRAME.astype({'k': 'category'}))
  source = 'from jax_dsgd.trainer.data import readers\n'
  write(f'{source}DATA = readers.arrays({path!r})', 'its/table.py')
  write(
    'from its import table\ndef get(path): return table.DATA', 'its_data.py'
  )
  monkeypatch.syspath_prepend(tmp_path)
  monkeypatch.setattr(versions, '_importers', {})
  with monkeypatch.context() as patch, versions.reading(1):
    patch.setattr(versions, 'LATEST', 1)
    assert train('old', path, 1, 'its_data:get') == 2
  versions._importers.clear()  # As in a new process
  del sys.modules['its'], sys.modules['its.table'], sys.modules['its_data']
  yield lambda workdir: train(workdir, path, 2, 'its_data:get')
  del sys.modules['its'], sys.modules['its.table'], sys.modules['its_data']


def test_a_table_that_is_read_on_import_has_the_features_of_each_run(on_import):
  assert [on_import(x) for x in ('old', 'new')] == [2, 4]


def test_a_run_does_not_resume_on_the_features_of_another_version(on_import):
  # It is read before, so the trainer cannot tell which module uses it.
  __import__('its.table')
  with pytest.raises(Exception, match=r'kernel.* must be .*\d.*, got'):
    on_import('old')
