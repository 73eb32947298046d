"""Replicas that only drift by rounding are realigned, and a faulty site is still caught."""

import logging
import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import algorithms, checkpoint, collectives, transforms
from jax_dsgd._internal import leaves
from jax_dsgd.actors._sites import links, replicas
from tests.actors.sites_replicas_test import corrupt
from tests.actors.sites_state_test import METHODS, distinct_job
from tests.actors.sites_test import AXIS, job_of, sites_of

INTERVAL = 4


@pytest.fixture(autouse=True)
def _short_interval(monkeypatch, caplog):
  monkeypatch.setattr(replicas, '_INTERVAL', INTERVAL)
  caplog.set_level(logging.INFO, 'jax_dsgd.actors')


def realignments(caplog):
  """Returns the step and the donor of each."""
  found = re.findall(
    r'step (\d+): the sites realign with site (\d)', caplog.text
  )
  return [(int(step), int(donor)) for step, donor in found]


def drifting_job(rate, workers=2):
  """Site 0 adds `rate` times the parameters in each step, which the library cannot see."""

  def drift(updates, params):
    site = collectives.assume_equal(jax.lax.axis_index('workers'))
    return optax.tree.add_scale(updates, jnp.where(site, 0, rate), params)

  sgd = algorithms.allreduce_sgd(1e-4, **AXIS)
  params = dict.fromkeys('ab', np.ones((16, 64), np.float32))
  return job_of(
    optax.chain(sgd, optax.stateless(drift)), workers, params=params
  )


def test_two_drifting_sites_finish_and_replay(tmp_path, caplog):
  job = drifting_job(1e-3)  # 4 % in all
  with checkpoint.Checkpoints(tmp_path) as saved:
    with sites_of(job) as sites:
      sites.start(saved)
      sites.advance(40)
      assert 0 < sites.evaluate()['replica_distance'] < 0.01
      rows = sites.finish()
      assert not sites.restarts
    assert 2 <= len(realignments(caplog)) <= 4
    with sites_of(job) as sites:
      chex.assert_trees_all_equal(sites.replay(saved), rows)


@pytest.mark.slow
def test_the_others_train_on_if_a_site_fails_in_a_realignment(monkeypatch):
  common = links.Links.common

  def fail_once(self, arrays, donor):
    if self._site == donor:
      monkeypatch.setattr(links.Links, 'common', common)
      raise OSError('the link is down')
    return common(self, arrays, donor)

  monkeypatch.setattr(links.Links, 'common', fail_once)
  with sites_of(drifting_job(1e-3, 3)) as sites:
    sites.start()
    sites.advance(40)
    sites.evaluate()
    assert sites.members == (0, 1, 2) and sites.restarts == 1


def test_equal_sites_are_never_realigned(caplog):
  with sites_of(drifting_job(0)) as sites:
    sites.start()
    sites.advance(3 * INTERVAL)
  assert not realignments(caplog)


def test_a_resume_realigns_a_checkpoint(tmp_path, monkeypatch, caplog):
  """A resumed driver has forgotten the larger values, by which it tolerated a distance."""
  job = drifting_job(1e-2)
  with checkpoint.Checkpoints(tmp_path) as saved:
    with monkeypatch.context() as patch, sites_of(job) as sites:
      patch.setattr(replicas, '_TOLERANCE', (1, 1))
      sites.start(saved)
      sites.advance(5)
      sites.finish()
    with sites_of(job) as sites:
      assert sites.start(saved) == 5
      assert sites.evaluate()['replica_distance'] == 0
  assert len(realignments(caplog)) == 1


@pytest.mark.parametrize('workers', [2, 3])
def test_a_fast_drift_is_a_fault_however_often_one_evaluates(workers, caplog):
  with sites_of(drifting_job(1e-2, workers)) as sites:
    sites.start()

    def train():
      for step in range(INTERVAL):
        sites.advance(step + 1)
        sites.evaluate()

    if workers == 2:
      with pytest.raises(ValueError, match='without a majority'):
        train()
    else:
      train()
      assert 'site 0 differs from the majority' in caplog.text
  assert not realignments(caplog)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', [x for x in METHODS if x != 'gossip'])
def test_a_realigned_site_keeps_its_own_state(name, monkeypatch, caplog):
  """Its parameters and anchor are shifted, and the realignment undoes just that."""
  monkeypatch.setattr(replicas, '_INTERVAL', 1000)
  with sites_of(distinct_job(name)) as sites:
    sites.start()
    sites.advance(6, settle=True)  # inside a round
    expected = leaves.by_name(sites.rows())
    shift = np.random.default_rng(0).normal(0, 0.014, (16, 64)).astype('f4')
    for leaf in 'params/a', 'anchor/a':
      corrupt(sites, 0, lambda x: x + shift, leaf)
    sites._witness._checked = -1000
    sites.evaluate()
    found = leaves.by_name(sites.rows())
    assert not sites.restarts
  assert realignments(caplog) == [(6, 1)]
  for leaf, x in expected.items():
    x, y = map(leaves.to_words, (x, found[leaf]))
    atol = 1e-6 * (leaf == 'params/a')
    np.testing.assert_allclose(y, x, rtol=0, atol=atol, err_msg=leaf)


@pytest.mark.slow
def test_an_optimizer_state_that_should_be_equal_is_realigned_too():
  """Schedule-free steps pull the parameters toward a second model in the state."""
  sgd = optax.contrib.schedule_free_sgd(1e-4)
  params = dict.fromkeys('ab', np.ones((16, 64), np.float32))
  job = job_of(optax.chain(transforms.mean_over(**AXIS), sgd), params=params)
  with sites_of(job, shards=[1, 2, 1]) as sites:
    sites.start()
    sites.advance(INTERVAL - 1, settle=True)
    corrupt(sites, 1, lambda x: 1.015 * x, '/a')
    sites.advance(INTERVAL + 1)
    rows = sites.rows()
    assert not sites.restarts
  for x in rows['params']['a'], rows['state'][1].z['a']:
    np.testing.assert_allclose(x[1], x[0], rtol=1e-6)


@pytest.mark.slow
def test_a_comparison_waits_for_an_exchange_in_flight(monkeypatch):
  def rows():
    method = dsgd.error_feedback(optax.sgd(0.02), delay=1, **AXIS)
    with sites_of(job_of(method)) as sites:
      sites.start()
      sites.advance(3 * INTERVAL + 1)
      return sites.rows()['params']

  found = rows()
  monkeypatch.setattr(replicas, '_INTERVAL', 1000)
  chex.assert_trees_all_equal(found, rows())
