"""A stand-in for the lowering of programs."""

import pytest

from experiments import programs
from experiments.stale import runs


@pytest.fixture
def hashes(monkeypatch):
  """The hash of all programs with a number of workers, which a test may change."""
  by_workers = {}
  monkeypatch.setattr(
    programs, 'of_steps', lambda tx, n, *_: by_workers.get(n, 'a')
  )
  for module, name in (
    (runs, '_hash'),
    (programs, '_known'),
  ):  # without their caches
    monkeypatch.setattr(module, name, getattr(module, name).__wrapped__)
  return by_workers
