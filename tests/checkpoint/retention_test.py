"""Which steps stay on the storage, and which leave it."""

import numpy as np
import pytest

from jax_dsgd import checkpoint
from jax_dsgd._internal import paths

STATE = {'x': np.arange(400, dtype=np.float32)}


def names(folder):
  return set(paths.entries(folder)) - {'.keep'}


def save(folder, *steps, **options):
  """Saves steps in a new run, and returns the names in the folder."""
  with checkpoint.Checkpoints(folder, **options) as checkpoints:
    for step in steps:
      checkpoints.save(step, STATE)
  return names(folder)


def test_multiples_of_keep_every_are_permanent(tmp_path):
  with checkpoint.Checkpoints(tmp_path, keep_every=3) as checkpoints:
    assert [x for x in range(1, 8) if checkpoints.is_permanent(x)] == [3, 6]
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    assert checkpoints.is_permanent(3) is False


@pytest.mark.parametrize('storage', ['tmp_path', 'bucket'])
def test_a_step_is_kept_forever_also_by_later_runs(storage, request):
  folder = paths.of(request.getfixturevalue(storage)) / 'run'
  save(folder, 1)
  with checkpoint.Checkpoints(folder, keep=1) as checkpoints:
    checkpoints.keep_forever(1)
    checkpoints.save(2, STATE)
    checkpoints.keep_forever(2)  # It may still be in flight.
    checkpoints.save(3, STATE)
    with pytest.raises(ValueError, match='no checkpoint of step 9'):
      checkpoints.keep_forever(9)
  assert save(folder, 4, keep=1) == {'1', '2', '4'}
  with checkpoint.Checkpoints(folder) as checkpoints:
    np.testing.assert_array_equal(
      checkpoints.restore(STATE, 1)['x'], STATE['x']
    )


@pytest.mark.parametrize('name', ['keep', 'keep_every', 'minutes'])
def test_zero_is_refused(tmp_path, name):
  with pytest.raises(ValueError, match=f'{name} must be .*, got 0'):
    checkpoint.Checkpoints(tmp_path, **{name: 0})
