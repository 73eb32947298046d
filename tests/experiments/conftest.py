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
  monkeypatch.setattr(runs, '_hash', runs._hash.__wrapped__)  # No cache
  return by_workers
