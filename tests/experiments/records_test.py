"""Result files, and the tables that pages show of them."""

import numpy as np
import pytest

import jax_dsgd
from experiments import records, tables

FIELDS = {
  'command': 'make it',
  'kind': 'measured+simulated',
  'seeds': range(3),
  'columns': [('run',), ('loss', '', '.2f'), ('sent', 'bytes', ',.0f')],
  'rows': [
    ['a', np.float32([1, 2, 3]), 123456789],
    ['b', [1, 2, np.inf], None],
  ],
}
PAGE = 'before\n<!-- results: x -->\nold\n<!-- end -->\nafter\n'


def test_a_page_shows_what_was_written(tmp_path):
  written = records.write('x', folder=tmp_path, **FIELDS)
  assert records.read('x', tmp_path) == written
  assert [file.name for file in tmp_path.iterdir()] == ['x.json']
  page = tables.refreshed(PAGE, tmp_path)
  assert tables.refreshed(page, tmp_path) == page
  assert page.startswith('before\n') and page.endswith('\nafter\n')
  assert '\nold\n' not in page
  assert '| a | 2.00\xa0±\xa01.00 | 123,456,789 |\n| b | inf | – |' in page
  assert 'Measured and simulated; mean ± standard deviation of 3' in page
  assert f'release {jax_dsgd.__version__}; commit {written.commit}' in page
  assert '`make it`' in page


def test_a_copied_table_says_so(tmp_path):
  with pytest.raises(ValueError, match='commit'):
    records.write('x', folder=tmp_path, copied=True, **FIELDS)
  origin = {'commit': 'abc1234', 'hardware': {'cpu': 'CPU'}}
  record = records.write('x', folder=tmp_path, copied=True, **origin, **FIELDS)
  text = tables.markdown(record)
  assert 'copied from the text of commit abc1234, not rerun' in text


@pytest.mark.parametrize(
  'change, message',
  [
    ({'kind': 'guessed'}, 'kind must be'),
    ({'command': ''}, 'must not be empty'),
    ({'rows': [['a', 1]]}, 'must have 3 cells'),
    ({'rows': [['a', [1, 2], 1]]}, 'one number per seed'),
    ({'rows': [['a', {'mean': 1, 'std': 0}, 1]]}, 'a cell must be'),
    ({'curves': {'a': {'x': [1], 'y': []}}}, 'one length'),
    ({'color': 'red'}, 'color'),
  ],
)
def test_a_malformed_record_is_not_written(tmp_path, change, message):
  with pytest.raises(ValueError, match=f'result x: .*{message}'):
    records.write('x', folder=tmp_path, **{**FIELDS, **change})
  assert not list(tmp_path.iterdir())


def test_a_block_needs_its_end_and_its_file(tmp_path):
  with pytest.raises(ValueError, match='must have an <!-- end -->'):
    tables.refreshed(f'<!-- results: y -->\ntext\n{PAGE}', tmp_path)
  with pytest.raises(ValueError, match='result x: '):
    tables.refreshed(PAGE, tmp_path)


@pytest.mark.parametrize(
  'page', tables.pages(), ids=lambda page: str(page.relative_to(records.ROOT))
)
def test_a_page_shows_its_result_files(page):
  text = page.read_text(encoding='utf-8')
  assert tables.refreshed(text) == text, 'run python -m experiments.tables'


def test_every_result_is_well_formed_and_names_its_release():
  for name in records.names():
    assert records.read(name).release, name
