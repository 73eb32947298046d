"""State travels in pieces while sites train: to a checkpoint, and to a joiner."""

import functools
import itertools
import logging
import re
import threading
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import actors, checkpoint, transforms
from jax_dsgd._internal import membership
from jax_dsgd.actors._sites import catch_up, rows, state_store, transfers
from tests.actors.sites_test import (
  AXIS,
  MODEL_MB,
  SHAPE,
  job_of,
  muloco,
  read,
  sites_of,
  streaming,
  train,
)

MODEL = 2 * MODEL_MB
ADAM = optax.adam(0.02)
METHODS = {
  'muloco': muloco,
  'streaming': streaming,
  'data_parallel': lambda: optax.chain(transforms.mean_over(**AXIS), ADAM),
  'compression': lambda: dsgd.compression(ADAM, **AXIS),
  'error_feedback': lambda: dsgd.error_feedback(ADAM, **AXIS),
  'delayed': lambda: dsgd.error_feedback(ADAM, delay=1, **AXIS),
  'sign_momentum': lambda: dsgd.sign_momentum(ADAM, **AXIS),
  'gossip': lambda: dsgd.gossip(ADAM, **AXIS),
  'local_steps': lambda: dsgd.local_steps(ADAM, period=4, **AXIS),
  'quantized_all_reduce': lambda: dsgd.quantized_all_reduce(ADAM, **AXIS),
}


def read_iid(shard, step, examples):
  return read(shard, step, examples) - shard


def distinct_job(name, workers=3):
  """No two leaves are equal by chance."""
  rng = np.random.default_rng(0)
  params = {x: rng.normal(size=SHAPE).astype('f4') for x in 'ab'}

  def loss(params, batch, key):
    return jnp.sum((params['a'] + 2 * params['b'] - batch.mean(0)) ** 2) / 8

  return job_of(
    METHODS[name](), workers, params=params, loss=loss, read=read_iid
  )


def downloads(caplog):
  return [float(x) for x in re.findall(r'downloaded (\S+) MB', caplog.text)]


class Gate:
  """Holds back all pieces, or those that fail, and lets the driver go on without them."""

  def __init__(self, sites, monkeypatch):
    self.is_open = threading.Event()
    self.failures = 0
    sites._roster.patience = 0.0
    read = state_store.StateStore.read

    def held_back(*args):
      assert self.is_open.wait(60)
      if self.failures:
        self.failures -= 1
        raise transfers.TransferError('it is slow')
      return read(*args)

    monkeypatch.setattr(state_store.StateStore, 'read', held_back)

  def open(self, transfer):
    self.is_open.set()
    assert transfer.wait(60)


@pytest.mark.parametrize('name', METHODS)
def test_ray_can_send_a_method_to_its_sites(name):
  cloudpickle = pytest.importorskip('ray.cloudpickle')
  cloudpickle.loads(cloudpickle.dumps(METHODS[name]()))


@pytest.mark.parametrize('rate', [1e4, 1e9])
def test_leaves_arrive_whole_in_pieces_that_follow_the_link(rate, monkeypatch):
  rng = np.random.default_rng(0)
  large = rng.normal(size=(3, 400_001)).astype(jnp.bfloat16)
  leaves = {'a': large, 'same': large.copy(), 'turned': large.T}
  leaves |= {'count': np.array(3), 'empty': np.zeros((0, 2))}
  source, sink, pieces = state_store.StateStore(), state_store.StateStore(), []
  source.put(0, leaves)
  write = sink.write
  sink.write = lambda *args: (pieces.append(args[-1].size), write(*args))
  clock = type('Clock', (), {'monotonic': lambda: sum(pieces) / rate})
  monkeypatch.setattr(transfers, 'time', clock)

  offers = {1: [transfers.Offer(transfers.local(source), 0)]}
  sent = transfers.send(offers, {1: [transfers.local(sink)]}, 'x').result()
  assert sent == {1: 2 * large.nbytes + 8} == {1: sum(pieces)}
  chex.assert_trees_all_equal(sink.get('x'), leaves, strict=True)
  assert len(pieces) == (2 if rate > 1e6 else 59)
  assert source.get(0) == {}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'workers'),
  list(zip(sorted(METHODS.keys() - {'streaming'}), itertools.cycle([2, 5, 2]))),
)
def test_a_checkpoint_moves_three_models_at_most_and_training_resumes(
  name, workers, tmp_path, caplog
):
  job = distinct_job(name, workers)
  records = actors.Records(tmp_path, log_every=2, checkpoint_every=6)
  with caplog.at_level(logging.INFO):
    first = train(job, 16, records=records, whole_state=False)
  inside_a_round, between_rounds, last = downloads(caplog)
  assert max(inside_a_round, between_rounds) <= 3.1 * MODEL
  # The last one has the mean, for which it needs each model that differs.
  differ = name in ('gossip', 'delayed')
  assert last <= (3.1 + workers * differ) * MODEL
  whole = train(job, 16, whole_state=True)
  chex.assert_trees_all_close(first.params, whole.params, atol=1e-6)

  again = train(job, 16, records=records)
  chex.assert_trees_all_close(again.params, first.params, atol=1e-6)
  resumed, straight = train(job, 24, records=records), train(job, 24)
  moved = optax.tree.norm(optax.tree.sub(straight.params, first.params))
  error = optax.tree.norm(optax.tree.sub(straight.params, resumed.params))
  # New inner moments forget the larger gradients of the past, and take longer steps.
  assert error < (0.6 if name == 'local_steps' else 0.3) * moved
  with (
    sites_of(job) as sites,
    checkpoint.Checkpoints(tmp_path / 'checkpoints') as saved,
  ):
    sites.replay(saved)
    replayed = jax.tree.map(lambda x: x[0], sites.finish()['params'])
  chex.assert_trees_all_equal(replayed, resumed.params)


def test_sites_train_during_a_checkpoint_and_none_is_dropped_for_it(
  tmp_path, monkeypatch, caplog
):
  job = distinct_job('muloco')
  with sites_of(job) as sites, checkpoint.Checkpoints(tmp_path) as saved:
    sites.start(saved, whole_state=False)
    sites.advance(4)
    expected = sites.rows()['state'].anchor['a'][:1]
    gate = Gate(sites, monkeypatch)
    for step in (4, 8):  # The second is skipped.
      sites.advance(step)
      sites.checkpoint()
    assert saved.latest_step() is None
    gate.open(sites._saver._running.transfer)
    sites.advance(12)
    assert saved.latest_step() == 4
    np.testing.assert_array_equal(saved.readers()['params/a'](), expected)

    gate.failures = 2
    sites.checkpoint(wait=True)
    assert (
      saved.latest_step() == 12 and caplog.text.count('since it is slow') == 2
    )
    gate.failures = 3
    with pytest.raises(actors.LostError, match='cannot download'):
      sites.rows()
    assert sites.restarts == 0


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'workers'), list(zip(METHODS, itertools.cycle([2, 3])))
)
def test_a_joiner_catches_up_with_members_that_train_on(
  name, workers, tmp_path, monkeypatch, caplog
):
  job = distinct_job(name, workers)
  with (
    sites_of(job, [(1, 3, 8)]) as sites,
    checkpoint.Checkpoints(tmp_path) as saved,
  ):
    sites.start(saved)
    gate = Gate(sites, monkeypatch)
    sites.advance(24)
    assert 1 not in sites.members
    gate.open(sites._joins._transfer)
    sites.advance(40)
    assert len(sites.members) == workers and sites.restarts == 1
    rows = sites.save()
    with sites_of(job) as again:
      chex.assert_trees_all_equal(again.replay(saved)['params'], rows['params'])

  (sent,) = re.findall(r'site 1 has joined, with (\S+) MB', caplog.text)
  assert float(sent) < 3.5 * MODEL
  shared = getattr(rows['state'], 'anchor', rows['params'])
  for x in jax.tree.leaves(shared) if name != 'gossip' else ():
    np.testing.assert_array_equal(x[1:], x[:-1])
  exact = train(job, 40, [(1, 3, 24)]).params
  params = jax.tree.map(lambda x: x.mean(0), rows['params'])
  moved = optax.tree.norm(optax.tree.sub(exact, job.params))
  assert optax.tree.norm(optax.tree.sub(exact, params)) < 0.15 * moved


@pytest.mark.parametrize('dtype', [np.float32, jnp.bfloat16])
def test_a_difference_takes_four_bits_and_never_rounds_a_moment(dtype):
  rng = np.random.default_rng(0)
  names = (
    'params/w',
    'state/anchor/w',
    'state/nu/w',
    'state/mine',
    'state/same',
  )
  base = {x: rng.normal(size=(513, 515)).astype(dtype) for x in names}
  now = {
    k: (x + rng.normal(size=x.shape)).astype(dtype) for k, x in base.items()
  }
  for leaves in (base, now):
    leaves['state/anchor/w'] = leaves['params/w']
  now['state/same'] = base['state/same'].copy()
  sent = catch_up.difference(
    base, now, moments={'state/nu/w'}, linear={'params/w', 'state/anchor/w'}
  )
  new = catch_up.applied(base, sent)

  assert (
    rows.nbytes(sent.values()) - now['state/mine'].nbytes < 0.54 * 513 * 515
  )
  assert new['params/w'] is new['state/anchor/w']
  error = np.float32(new['params/w']) - np.float32(now['params/w'])
  assert error.std() < 0.13 and abs(error.mean()) < 1e-3
  assert new['state/nu/w'] is base['state/nu/w']
  assert new['state/mine'] is now['state/mine']


# The keys of Flax's trees, and those that are also fields of our states
KEYS = ('params', 'anchor', 'pending', 'trace', 'skipped', 'bytes_sent')


def below_keys(x):
  return functools.reduce(lambda tree, key: {key: tree}, KEYS, x)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  'optimizer',
  [optax.rmsprop(0.02, decay=0.5), optax.adadelta(1.0, rho=0.5)],
  ids=['rmsprop', 'adadelta'],
)
def test_the_keys_of_the_parameters_do_not_change_a_catch_up(
  optimizer, monkeypatch
):
  def run(wrap):
    job = job_of(
      dsgd.error_feedback(optimizer, **AXIS),
      params=wrap(np.ones(SHAPE, 'f4')),
      loss=lambda x, batch, key: (
        (jax.tree.leaves(x)[0] - batch[0]) ** 2
      ).sum(),
      read=read_iid,
    )
    with sites_of(job, [(1, 3, 4)]) as sites, monkeypatch.context() as patch:
      sites.start()
      gate = Gate(sites, patch)
      sites.advance(40)
      gate.open(sites._joins._transfer)
      sites.advance(44)
      assert sites._joins.has_caught_up and sites.restarts == 1
      return jax.tree.leaves(sites.rows()), sites.metrics()['bytes_sent']

  chex.assert_trees_all_equal(run(below_keys), run(lambda x: {'layer': x}))


def test_a_field_of_the_users_own_state_is_not_taken_for_ours():
  class PullState(NamedTuple):
    anchor: Any  # as in L2-SP: the pretrained weights, and not the shared model

  params = {'w': jnp.ones(3)}
  pull = optax.GradientTransformation(PullState, lambda x, state, _: (x, state))
  outer = optax.sgd(1.0, momentum=0.5)
  state = pull.init(optax.tree.zeros_like(params))
  rounds = transforms.local_steps(pull, outer, 4).init(params)
  row = {'params': params, 'state': state}
  chex.assert_trees_all_equal(rows.at_anchor(row), row)
  assert membership.linear(row | {'state': rounds}) == {
    'params/w',
    'state/anchor/w',
    'state/outer/0/trace/w',
  }


@pytest.mark.slow
def test_a_slow_joiner_is_dropped_and_never_its_donor(monkeypatch, caplog):
  with sites_of(distinct_job('muloco'), [(2, 2, 4)]) as sites:
    sites.start()
    gate = Gate(sites, monkeypatch)
    gate.failures = 3
    gate.is_open.set()
    sites._roster.patience = None
    sites.advance(40)
    assert sites.members == (0, 1, 2)
  lost = re.findall(r'site (\d) did not receive the state', caplog.text)
  assert lost == ['2'] * 3 and sites.restarts == 4


@pytest.mark.slow
def test_a_joiner_whose_donor_is_lost_takes_another(monkeypatch, caplog):
  with sites_of(distinct_job('muloco'), [(2, 2, 4), (0, 10, 99)]) as sites:
    sites.start()
    gate = Gate(sites, monkeypatch)
    sites.advance(16)
    gate.open(sites._joins._transfer)
    sites._roster.patience = None
    sites.advance(28)
    anchors = sites.rows()['state'].anchor['a']
  assert sites.restarts == 2 and re.search(
    r'2 has joined.* site 1', caplog.text
  )
  np.testing.assert_array_equal(*anchors)


@pytest.mark.slow
def test_the_difference_of_a_join_that_was_given_up_is_not_applied(monkeypatch):
  with sites_of(distinct_job('muloco'), [(2, 2, 4)]) as sites:
    sites.start()
    gate = Gate(sites, monkeypatch)
    sites.advance(16)
    gate.open(sites._joins._transfer)
    sites._roster.patience = None
    with monkeypatch.context() as once:
      once.setattr(sites, '_reconfigure', lambda healed: None)
      sites.advance(20)
    assert sites.members == (0, 1)
    sites.advance(28)
    anchors = sites.rows()['state'].anchor['a']
  np.testing.assert_array_equal(anchors[2], anchors[0])


@pytest.mark.slow
def test_a_run_that_waits_saves_before_its_last_site_is_lost(
  tmp_path, monkeypatch, caplog
):
  job = distinct_job('muloco', 2)
  with (
    sites_of(job, [(1, 9, 50)], min_sites=2) as sites,
    checkpoint.Checkpoints(tmp_path) as saved,
  ):
    roster, call = sites._roster, sites._roster.call

    def dying(name, arguments, quorum_id):
      if name == 'ping' and roster.restarted == 1:
        roster.restart(0, 'died')
        return {}
      return call(name, arguments, quorum_id)

    monkeypatch.setattr(roster, 'call', dying)
    sites.start(saved)
    sites.advance(16)
  assert 'goes back to step 11, since all were lost' in caplog.text


@pytest.mark.slow
def test_a_run_without_a_further_site_is_saved(tmp_path):
  run = functools.partial(
    train,
    distinct_job('muloco'),
    16,
    records=actors.Records(tmp_path),
    min_sites=3,
  )
  with pytest.raises(ValueError, match='no further site will come'):
    run([(1, 9, np.inf)])
  assert run().trace.steps.max(1).sum() == 16
  assert {x.name for x in tmp_path.glob('checkpoints/1*')} == {'10', '16'}
