"""Wide and long tables, and categories that look alike."""

import cProfile
import pstats

import pytest

from jax_dsgd.trainer.data import tables


def read(text, **options):
  options = tables.Options(**options)
  return tables.read_named(text.encode(), options, -1, None)[:3]


@pytest.mark.parametrize('cell', ['{}.5', '{},5', 'kind {}'])
def test_the_work_is_linear_in_the_columns(cell):
  def calls(width):
    rows = [[f'c{i}' for i in range(width)]]
    rows += [[cell.format(row % 2)] * width for row in range(6)]
    profile = cProfile.Profile()
    inputs, _, _ = profile.runcall(read, '\n'.join(map(';'.join, rows)))
    assert inputs.shape[1] >= width - 1
    return pstats.Stats(profile).total_calls

  calls(2)  # Imports pandas.
  assert calls(200) < 4.5 * calls(50)


LONG = (
  'a,y\n' + '1.5,0\n2.5,1\n' * 600
)  # Longer than what is used to detect a layout


@pytest.mark.parametrize(
  'end, message',
  [
    ('3.5\n4.5,0\n', 'line 1202 must have 2 columns'),
    ('3.5,"0\n', 'line 1202 has an open quote'),
    ('3.5,0\n?,0\n\n', "line 1203, column 'a'"),
    (' ,""\n\n# note\n"3.5\n",0\n?,0\n', "line 1207, column 'a'"),
    (',\n?,0\n', "line 1203, column 'a'"),
  ],
)
def test_the_last_lines_of_a_long_table_are_checked(end, message):
  with pytest.raises(ValueError, match=message):
    read(LONG + end)


def test_categories_that_differ_in_case_are_shown_and_keep_their_features():
  inputs, targets, notes = read('city,y\nBern,no\nOslo,yes\nBERN,No\nBern,yes')
  assert inputs.argmax(1).tolist() == [1, 2, 0, 1]
  assert targets.tolist() == [1, 2, 0, 2]
  assert notes[-1] == (
    "similar spellings are separate categories: 'No' (line 4) and 'no' (line 2) in "
    "column 'y', 'BERN' (line 4) and 'Bern' (line 2) in column 'city'"
  )


@pytest.mark.parametrize(
  'one, other, is_shown',
  [
    ('<=50K', '<=50K.', True),
    ('Bern', 'Ｂｅｒｎ', True),
    ('Bern', 'Be\u200brn', True),
    ('Bern', '<b>Bern</b>', True),
    ('<50K', '>50K', False),
    ('A+', 'A-', False),
    ('*', '**', False),
  ],
)
def test_which_spellings_are_shown(one, other, is_shown):
  *_, notes = read(f'a,y\n{one},0\n{other},1\n')
  assert notes[-1].startswith('similar spellings') == is_shown


def test_the_note_on_spellings_stays_short():
  rows = [[f'c{i}' for i in range(50)], ['Aa'] * 50, ['AA'] * 50]
  *_, notes = read('\n'.join(map(','.join, rows)))
  assert notes[-1].endswith("in column 'c1', and 47 more")
