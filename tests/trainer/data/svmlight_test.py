"""`libsvm` reads what scikit-learn writes, and names the line of what it cannot read."""

import bz2
import gzip
import io
import lzma

import numpy as np
import pytest
import sklearn.datasets

from jax_dsgd.trainer.data import readers

RNG = np.random.default_rng(0)
INPUTS = RNG.normal(size=(9, 6)) * (RNG.random((9, 6)) < 0.6)
SIGNS = np.array([1, -1, -1] * 3)


def read(tmp_path, content, test=b'1 1:1\n', **options):
  (tmp_path / 'a').write_bytes(content)
  (tmp_path / 'a.t').write_bytes(test)
  test_path = str(tmp_path / 'a.t')
  return readers.libsvm(str(tmp_path / 'a'), test_path=test_path, **options)


@pytest.mark.parametrize('zero_based', [False, True])
@pytest.mark.parametrize(
  'save',
  [
    bytes,
    gzip.compress,
    bz2.compress,
    lzma.compress,
    lambda x: x.decode().replace('\n', ' \r\n\r\n').encode('utf-16'),
  ],
)
def test_a_file_of_scikit_learn_is_read(tmp_path, zero_based, save):
  file = io.BytesIO()
  sklearn.datasets.dump_svmlight_file(
    INPUTS, SIGNS, file, zero_based=zero_based, comment='x', query_id=range(9)
  )
  data = read(tmp_path, save(file.getvalue()))
  np.testing.assert_allclose(data.inputs, INPUTS, rtol=1e-6)
  assert data.targets.tolist() == (SIGNS > 0).tolist()
  assert data.test_inputs.tolist() == [np.eye(6)[int(zero_based)].tolist()]


def test_indices_may_be_in_any_order(tmp_path):
  data = read(tmp_path, b'1 10:1 2:2 1:3\n0\n')
  assert data.inputs[0].tolist() == [3, 2, *[0] * 7, 1]


def test_labels_are_values_if_asked_or_not_whole(tmp_path):
  assert read(tmp_path, b'3 1:1\n5\n').outputs == 3
  data = read(tmp_path, b'3 1:1\n5\n', regression=True)
  assert (data.outputs, data.targets.tolist()) == (1, [3, 5])
  assert read(tmp_path, b'3.5 1:1\n5\n').targets.tolist() == [3.5, 5]


@pytest.mark.parametrize(
  'content, message',
  [
    (b'1 1:1\n1 2:0,5', "line 2 .*'0,5'"),
    (b'1,2 1:1', "line 1 .*'1,2'"),
    (b'# a\n\n1 1:1\n1 1:nan', 'line 4 must have finite'),
    (b'1 1:1\ninf 1:1', 'line 2 must have finite'),
    (b'# a\n\n1 0.5 0.7\n1 1:1', "line 3 .* '1 0.5 0.7'"),
    (b'1 -1:2', 'index -1'),
    (b'1 2:1 2:3', 'line 1 .* unique'),
    (b'# nothing', 'must have lines'),
    (gzip.compress(b'1 1:1', mtime=0)[:-9], 'truncated'),
    (b'1 99999999999999:1', 'line 1 .* too large'),
    pytest.param(b'1 2000000000:1\n' * 999, 'memory', id='wide'),
  ],
)
def test_a_bad_file_gets_one_line(tmp_path, content, message):
  with pytest.raises(ValueError, match=message):
    read(tmp_path, content)


def test_a_class_that_only_the_test_file_has_is_named(tmp_path, capsys):
  read(tmp_path, b'-1 1:1\n+1 1:2\n', test=b'0 1:1\n1 1:2\n')
  assert capsys.readouterr().err.endswith('only in the test set: [0]\n')
