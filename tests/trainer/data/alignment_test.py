"""A site's data get the encoding of the shared sample, or are refused."""

import numpy as np
import pytest

from jax_dsgd.trainer.data import alignment, arrays, readers
from jax_dsgd.trainer.data.text import corpora

# The decomposed accent sorts before 'f', and the composed one after it.
SAMPLE = 'age,city,y', '10,Bern,a', '20,Oslo,e\u0301', '60,Rome,f'


@pytest.fixture
def table(tmp_path):
  def read(header, *rows, standardize=False, **options):
    file = tmp_path / 'table.csv'
    file.write_text('\n'.join([header, *rows * 10]))
    return readers.arrays(str(file), standardize=standardize, **options)

  return read


def examples(data):
  inputs = np.vstack([data.inputs, data.test_inputs])
  targets = np.hstack([data.targets, data.test_targets])
  return np.unique(np.column_stack([targets, inputs]), axis=0)


@pytest.mark.parametrize('standardize', [False, True])
def test_equal_rows_become_equal_numbers(table, standardize):
  sample = table(*SAMPLE, standardize=standardize)
  own = table('y;city;age', '\xe9;Oslo;20', 'f;Rome;60', target='y')
  aligned = alignment.aligned(own, sample)
  np.testing.assert_array_equal(examples(aligned), examples(sample)[1:])
  assert aligned.outputs == 3


@pytest.mark.parametrize(
  ('lines', 'message'),
  [
    (('age,city,y', '1,Bern,a', '2,Oslo,z'), r"classes \['z'\] must also"),
    (('age,city,y', '1,Bern,a', '2,Lima,f'), "'city', 'Lima'"),
    (('age,city,y', '1,7,a', '2,8,f'), "features .*'city'"),
    (('size,city,y', '1,Bern,a', '2,Oslo,f'), r"one has \['age', 'size'\]"),
    (('city,y', 'Bern,a', 'Oslo,f'), r"one has \['age'\]"),
    (('age,y,city', '1,a,a', '2,f,f'), 'target must be a name'),
    (('age,age,city,y', '1,1,Bern,a', '2,3,Oslo,f'), 'unique names'),
    (('age,city,y', '1,Bern,0.5', '2,Oslo,1.5'), 'same kind'),
  ],
)
def test_a_table_that_disagrees_is_refused(table, lines, message):
  with pytest.raises(ValueError, match=message):
    alignment.aligned(table(*lines), table(*SAMPLE))


def test_no_site_has_a_scale_of_its_own_or_loses_a_feature(table):
  sample = table('u,v,y', '1,5,a', '2,5,b', standardize=True)
  own = table('u,v,y', '1,5,a', '2,6,b')
  with pytest.raises(ValueError, match="'v'.* must vary"):
    alignment.aligned(own, sample)
  with pytest.raises(ValueError, match='its own scale'):
    alignment.aligned(arrays.standardized(own), sample)


def test_sparse_features_keep_their_indices(tmp_path):
  (tmp_path / 'sample').write_text('-1 0:1 3:1\n1 2:7\n' * 5)
  (tmp_path / 'own').write_text('1 2:7\n' * 5)
  both = (readers.libsvm(str(tmp_path / x)) for x in ('own', 'sample'))
  assert examples(alignment.aligned(*both)).tolist() == [[1, 0, 0, 7, 0]]


@pytest.mark.parametrize('row', [[0, 1, 2], [0, 9]])
def test_tokens_must_fit_the_model(row):
  both = (arrays.from_arrays([x] * 5, [x] * 5) for x in (row, [0, 8]))
  with pytest.raises(ValueError, match='at most 9 outputs'):
    alignment.aligned(*both)


def test_another_vocabulary_of_the_same_size_is_refused(tmp_path, monkeypatch):
  monkeypatch.setenv('JAX_DSGD_CACHE', str(tmp_path / 'cache'))

  def corpus(word):
    file = tmp_path / f'{word}.txt'
    file.write_text(word * 50)
    return corpora.text(
      path=str(file), tokenizer='characters', sequence_length=4
    )

  with pytest.raises(ValueError, match='vocabulary must be that of'):
    alignment.aligned(corpus('abc'), corpus('bcd'))
