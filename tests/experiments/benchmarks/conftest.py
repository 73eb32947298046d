"""Sends what benchmarks record to a temporary folder."""

import pytest

from experiments import records
from experiments.benchmarks import reporting


@pytest.fixture
def recorded(monkeypatch, tmp_path):
  """Turns on `--record`. `recorded(name)` reads a result and checks its layout."""
  project = records.FOLDER
  monkeypatch.setattr(records, 'FOLDER', tmp_path)
  monkeypatch.setattr(reporting, 'is_recording', lambda: True)

  def read(name):
    new, old = records.read(name, tmp_path), records.read(name, project)
    for field in ('columns', 'command', 'kind', 'seeds'):
      assert getattr(new, field) == getattr(old, field), field
    return new

  return read
