"""Tables are read as users save them."""

import csv

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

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
