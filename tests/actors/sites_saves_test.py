"""A run across sites never goes on without checkpoints, or without a site's own data."""

import contextlib
import threading

import numpy as np
import pytest

from jax_dsgd import actors, algorithms, checkpoint
from jax_dsgd.actors._sites import stepper, storage, transfers
from jax_dsgd.checkpoint import _files
from tests.actors.sites_test import (
  AXIS,
  job_of,
  members_by_step,
  sites_of,
  train,
)
from tests.trainer.long_runs_test import failing_at

SGD = algorithms.allreduce_sgd(0.1, **AXIS)


@contextlib.contextmanager
def started(folder, **options):
  with (
    sites_of(job_of(SGD, 2)) as sites,
    checkpoint.Checkpoints(folder, **options) as saved,
  ):
    sites.start(saved)
    yield sites, saved


def test_three_failed_downloads_end_the_run(tmp_path, monkeypatch):
  def fail(*args):
    raise transfers.TransferError('it is slow')

  monkeypatch.setattr(storage.Download, 'named', fail)
  with started(tmp_path) as (sites, _):
    sites.advance(2)
    sites.checkpoint()
    with pytest.raises(actors.LostError, match='cannot download'):
      sites.advance(10)


def test_a_permanent_step_is_saved_during_another_download(
  tmp_path, monkeypatch
):
  arrives, named = threading.Event(), storage.Download.named

  def slow_once(*args):
    monkeypatch.setattr(storage.Download, 'named', named)
    has_begun.set()
    arrives.wait(60)
    return named(*args)

  has_begun = threading.Event()
  monkeypatch.setattr(storage.Download, 'named', slow_once)
  with started(tmp_path, keep_every=4) as (sites, saved):
    sites._roster.patience = 0.0  # As on Ray, training does not wait.
    for step in (3, 4):
      sites.advance(step)
      sites.checkpoint()
      assert has_begun.wait(60)
    arrives.set()
    assert saved.latest_step() == 4


def fail_writes(sites, saved):
  """Saves step 2, and waits until the storage has reported the failure."""
  sites.advance(2)
  sites.checkpoint()
  saved._sealers[2].join(60)


def test_a_failed_write_is_made_up_at_once(tmp_path, monkeypatch):
  monkeypatch.setattr(_files, 'require_manifest', failing_at(2))
  with started(tmp_path) as (sites, saved):
    fail_writes(sites, saved)
    with pytest.warns(UserWarning, match='saving step 2 has failed'):
      monkeypatch.undo()
      sites.advance(4)
    assert saved.latest_step() == 2


def test_a_second_failed_write_ends_the_run(tmp_path, monkeypatch):
  monkeypatch.setattr(_files, 'require_manifest', failing_at(2, 3, 4))
  with started(tmp_path) as (sites, saved):
    fail_writes(sites, saved)
    with (
      pytest.warns(UserWarning, match='saving step 2 has failed'),
      pytest.raises(OSError, match='is not saved'),
    ):
      sites.advance(4)


def test_a_run_does_not_pass_a_permanent_step_whose_write_fails(
  tmp_path, monkeypatch
):
  monkeypatch.setattr(_files, 'require_manifest', failing_at(2))
  with started(tmp_path, keep_every=2) as (sites, _):
    sites.advance(2)
    with pytest.raises(OSError, match='step 2 is not saved'):
      sites.checkpoint()


@pytest.mark.parametrize('takeover', [False, None])
def test_a_run_waits_for_a_site_whose_data_no_other_reads(
  takeover, monkeypatch
):
  read = stepper.Stepper._read

  def own_only(self, site, *args):
    if site != self._index:
      raise FileNotFoundError(site)
    return read(self, site, *args)

  monkeypatch.setattr(stepper.Stepper, '_read', own_only)
  job = job_of(SGD, 2, takeover=takeover)
  # With takeover, one more step shows that the data cannot be read.
  assert members_by_step(train(job, 8, [(1, 2, 99)]))[3:] == [[0, 1]] * 5
  with pytest.raises(ValueError, match='no further site will come'):
    train(job, 8, [(1, 2, np.inf)])
