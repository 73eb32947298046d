"""Where a site keeps its copies of checkpoints."""

import os

import numpy as np
import pytest

from jax_dsgd.actors._sites import disk


@pytest.mark.parametrize(
  ('setting', 'folders'), [('', ['cache']), ('big', ['big']), ('off', [])]
)
def test_the_copies_move_or_are_off(setting, folders, tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  monkeypatch.setenv('XDG_CACHE_HOME', 'cache')
  monkeypatch.setenv('JAX_DSGD_SITE_COPIES', setting)
  foreign = tmp_path / 'big' / 'old'
  foreign.mkdir(parents=True)
  os.utime(foreign, (0, 0))

  disk.write('run', 1, {b'\xab': np.ones(3, np.uint8)}, 0)
  assert [x.parents[4].name for x in tmp_path.rglob('ab')] == folders
  assert disk.read_into('run', b'\xab', np.zeros(3, np.uint8)) == bool(folders)
  assert foreign.exists()
