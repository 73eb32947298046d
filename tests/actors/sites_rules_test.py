"""Which defaults a run has, when it saves, and what a resume uploads."""

import json
import logging
import re

import chex
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import actors, algorithms, checkpoint
from jax_dsgd.actors._sites import disk, history, roster, state_store, transfers
from tests.actors.sites_state_test import MODEL, distinct_job
from tests.actors.sites_test import AXIS, job_of, muloco, sites_of, train

SGD = algorithms.allreduce_sgd(0.1, **AXIS)


def error_feedback():
  return dsgd.error_feedback(optax.adam(0.1), **AXIS)


@pytest.mark.parametrize(
  ('method', 'takeover', 'whole_state', 'expected'),
  [
    (lambda: SGD, None, None, (True, True)),
    (lambda: SGD, False, None, (False, True)),
    (error_feedback, None, None, (True, True)),
    (error_feedback, False, None, (False, True)),
    (error_feedback, True, False, (True, False)),
  ],
)
def test_a_run_keeps_the_defaults_or_the_users_choice(
  method, takeover, whole_state, expected, tmp_path, caplog
):
  job, records = job_of(method(), takeover=takeover), actors.Records(tmp_path)
  with caplog.at_level(logging.INFO):
    train(job, 2, records=records, whole_state=whole_state)
    # The stored run keeps the user's choice.
    run = train(job_of(job.method), 6, [(2, 3, 99)], records=records)
  rules = re.findall(r'takeover=(\w+): .* whole_state=(\w+)', caplog.text)
  assert rules == [tuple(map(str, expected))] * 2
  assert run.trace.examples[-1].sum() == 6
  assert run.metrics[-1]['members'] == (2 if expected[0] else 3)
  restarted = re.findall(
    r'these parts restart on every site: (.*);', caplog.text
  )
  parts = 'deviations, dual, offsets, residual, scales, squares, sums'
  assert restarted == ([] if expected[1] else [parts])


@pytest.mark.parametrize(
  ('fields', 'expected'),
  [({}, (False, True)), ({'whole_state': False}, (True, False))],
  ids=['0.3.0', '0.4.0'],
)
def test_a_stored_run_keeps_the_rules_of_its_release(fields, expected):
  stored = json.dumps({'changes': [], 'turns': [], 'totals': {}} | fields)
  found = history.History.decoded(np.frombuffer(stored.encode(), np.uint8))
  assert (found.takes_over, found.whole_state) == expected


@pytest.mark.parametrize(
  ('seconds', 'steps'), [(1e-9, [4, 8, 10]), (None, [10])]
)
def test_a_run_also_saves_by_time_between_rounds(
  seconds, steps, tmp_path, caplog
):
  records = actors.Records(tmp_path, checkpoint_seconds=seconds)
  with caplog.at_level(logging.INFO):
    train(job_of(muloco()), 10, records=records)
  saved = re.findall(r'step (\d+): the driver has downloaded', caplog.text)
  assert list(map(int, saved)) == steps


@pytest.fixture
def far_sites(tmp_path, monkeypatch):
  monkeypatch.setattr(roster.Threads, 'is_remote', True)
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path))
  return tmp_path / 'jax_dsgd' / 'sites'


@pytest.mark.slow
@pytest.mark.parametrize('name', ['muloco', 'error_feedback', 'local_steps'])
def test_a_resume_uploads_only_what_the_sites_disks_lack(
  name, far_sites, tmp_path, caplog
):
  job = distinct_job(name)

  def resumed(stop):
    caplog.clear()
    with (
      caplog.at_level(logging.INFO),
      sites_of(job) as sites,
      checkpoint.Checkpoints(tmp_path / 'run') as saved,
    ):
      sites.start(saved, whole_state=name == 'muloco')
      sites.advance(stop)
      sites.checkpoint(wait=True)
      rows = sites.rows()['params']
      if stop == 20:
        sites.finish()
    return rows, sum(map(float, re.findall(r'uploaded (\S+) MB', caplog.text)))

  for stop in (4, 8, 12):
    assert resumed(stop)[1] == 0
  assert sorted(x.name for x in far_sites.glob('*/*')) == ['12', '8']
  expected, _ = resumed(12)
  for file in far_sites.glob('*/*/*'):
    file.write_bytes(b'\x7f' * file.stat().st_size)
  rows, uploaded = resumed(12)
  assert uploaded > 3 * MODEL
  chex.assert_trees_all_equal(rows, expected)
  resumed(20)
  assert not list(far_sites.iterdir())


def test_a_full_disk_costs_only_the_copy(
  far_sites, tmp_path, monkeypatch, caplog
):
  def full(*args):
    raise OSError(28, 'No space left on device')

  monkeypatch.setattr(disk, 'write', full)
  records = actors.Records(tmp_path / 'run', checkpoint_every=1)
  assert train(job_of(SGD, 2), 2, records=records).restarts == 0
  assert 'site 1 keeps no copy of the state: [Errno 28]' in caplog.text


def test_a_receiver_checks_digests():
  source, sink = state_store.StateStore(), state_store.StateStore()

  def send():
    source.put(0, {'x': np.arange(9.0)})
    offers = {1: [transfers.Offer(transfers.local(source), 0)]}
    return transfers.send(offers, {1: [transfers.local(sink)]}, 'x').result()[1]

  assert send() == 72
  sink.expect('x', sink._manifests['x'])  # from a transfer that was canceled
  with pytest.raises(ValueError, match='has not arrived whole'):
    sink.get('x')
  read = source.read
  source.read = lambda *args: read(*args) ^ 1
  assert 'another digest' in str(send())


def test_a_method_that_needs_extra_arguments_is_evaluated_too():
  def again(updates, state, params, **extra):
    return extra['grad_fn'](optax.tree.scale(2, params)), state

  own = optax.GradientTransformationExtraArgs(lambda _: (), again)
  (line,) = train(job_of(optax.chain(own, SGD)), 2).metrics
  assert line['replica_distance'] == 0
