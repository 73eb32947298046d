"""Each test has its own folder and an empty cache."""

import pytest

from jax_dsgd.trainer.data import readers


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  monkeypatch.setenv('JAX_DSGD_CACHE', str(tmp_path / '.cache'))
  readers.print_once.cache_clear()
