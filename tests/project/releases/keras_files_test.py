"""The files of a distributed Keras model open whole, with the method's state."""

import json
import pathlib
import re
import tarfile

import numpy as np
import pytest

from tests.project.releases import keras_files, own_states_test

FOLDER = pathlib.Path(__file__).parent
STORED = [(x, y) for x, cases in keras_files.OF_RELEASE.items() for y in cases]


@pytest.mark.sampled
@pytest.mark.filterwarnings('error:keras.distribute')
@pytest.mark.parametrize(('release', 'case'), STORED)
def test_a_keras_file_resumes_as_well_as_it_did(release, case, tmp_path):
  with tarfile.open(FOLDER / release / 'keras_files.tar.xz') as archive:
    archive.extractall(tmp_path, filter='data')
  folder = tmp_path / case
  before, released = json.loads((folder / 'losses.json').read_text())
  with np.load(folder / 'state.npz') as file:
    state = dict(file)
  with keras_files.distributed(case) as (model, run):
    for name in keras_files.FILES:
      model.load_weights(folder / name)
      loaded = keras_files.named_leaves(run.state)
      own_states_test.assert_only_zeros_are_added(
        *map(by_path, (loaded, state))
      )
      assert keras_files.loss(model) == pytest.approx(before, rel=1e-5)
      after = keras_files.train(model, keras_files.MORE)
      assert before - after > (before - released) / 2 > 0


def by_path(named):
  return {re.sub(r"[][.']+", '/', k).strip('/'): x for k, x in named.items()}
