"""Sites of unequal speed divide the global batch. Their times are made up here."""

import collections
import dataclasses
import itertools
import logging
import types

import chex
import jax
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import actors, algorithms, checkpoint
from jax_dsgd.actors._sites import history, roster, shares
from jax_dsgd.trainer.config import base
from tests.actors.sites_state_test import METHODS
from tests.actors.sites_test import AXIS, SHAPE, job_of, sites_of, train

SGD = algorithms.allreduce_sgd(0.1, **AXIS)
DATA = np.random.default_rng(0).normal(size=(3, 600, *SHAPE)).astype('f4')


def read(shard, step, examples):
  return DATA[shard, step * examples : (step + 1) * examples] + shard


def loss(params, batch, key):
  return (((params['a'] + params['b'])[None] - batch) ** 2).mean(0).sum() / 4


def balanced(method=SGD, **fields):
  return job_of(
    method,
    **{'read': read, 'loss': loss, 'batch_size': 6, 'balance': 6} | fields,
  )


def unit_vectors(**fields):
  """Returns a job whose every step ends at the weights of the sites' data."""
  return balanced(
    algorithms.allreduce_sgd(1.0, **AXIS),
    params=np.zeros(3, 'f4'),
    loss=lambda x, batch, key: ((x - batch.mean(0)) ** 2).sum() / 2,
    read=lambda site, step, examples: np.eye(3, dtype='f4')[[site] * examples],
    **fields,
  )


@pytest.fixture
def unequal(monkeypatch):
  """The speeds are 4, 4 and 1, and from step 8 on 1, 4 and 1."""

  def times(self, site, report):
    return (1.0 if site == 2 or site == 0 and report.step > 8 else 0.25), 0.0

  monkeypatch.setattr(roster.Threads, 'times', times)


def test_the_global_batch_does_not_depend_on_the_shares(unequal, caplog):
  job = balanced(takeover=True)
  with jax.log_compiles(), caplog.at_level(logging.INFO):
    run = train(job, 16, records=actors.Records(log_every=16))
  assert caplog.text.count('Compiling jit(gradient)') == 1
  assert run.trace.examples[[0, 6, 15]].tolist() == [
    [6, 6, 6],
    [8, 8, 2],
    [3, 12, 3],
  ]
  (line,) = run.metrics
  assert line['site1_share'] == pytest.approx(
    run.trace.examples[:, 1].mean() / 18
  )
  plain = dataclasses.replace(job, balance=None)
  expected = train(plain, 16, records=actors.Records(log_every=16))
  assert line['loss'] == pytest.approx(expected.metrics[0]['loss'], rel=1e-5)
  with_outage = train(job, 16, [(1, 3, 6)])
  for x in (run, with_outage):
    chex.assert_trees_all_close(x.params, expected.params, atol=1e-5)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', METHODS)
def test_a_run_replays_with_its_shares(name, unequal, tmp_path, monkeypatch):
  job = balanced(METHODS[name](), takeover=name in base.CALLS)
  records = actors.Records(tmp_path)
  train(
    job,
    12,
    [(1, 5, 7)],
    records=records,
    whole_state=not job.takeover,
    min_sites=1,
  )
  run = train(job, 20, records=records)
  assert len({tuple(x) for x in run.trace.examples}) > 3
  monkeypatch.setattr(roster.Threads, 'times', lambda *_: (1.0, 0.0))
  with (
    sites_of(job) as sites,
    checkpoint.Checkpoints(tmp_path / 'checkpoints') as saved,
  ):
    sites.replay(saved)
    params = sites.finish()['params']
    stored = {x: saved.readers()[f'params/{x}']() for x in params}
  chex.assert_trees_all_equal(params, stored)


@pytest.mark.parametrize('takeover', [False, True])
def test_a_site_with_only_its_own_data_reads_them_at_its_pace(
  takeover, unequal, tmp_path, monkeypatch, caplog
):
  reads = collections.defaultdict(list)

  def own_only(stepper, site, index, members):
    if site != stepper._index:
      assert takeover
      raise FileNotFoundError(site)
    reads[site].append(index)
    return original(stepper, site, index, members)

  stepper = actors._sites.stepper.Stepper
  original = stepper._read
  monkeypatch.setattr(stepper, '_read', own_only)
  job, records = balanced(takeover=takeover), actors.Records(tmp_path)
  train(job, 6, records=records)
  run = train(job, 16, records=records)
  assert ('cannot take over' in caplog.text) == takeover
  assert run.trace.examples[-1].tolist() == [3, 12, 3]
  for site, indices in reads.items():
    indices = [x for x in indices if x]  # Loading reads the first.
    assert indices == sorted({*indices})
    assert len(indices) + 1 == run.trace.examples[:, site].sum()
    assert takeover or indices[-1] == len(indices)


@pytest.mark.parametrize(
  ('balance', 'takeover', 'weights', 'absent', 'expected'),
  [
    (3, False, None, [], [1, 1, 1]),
    (3, False, [1, 1, 1], [], [1, 1, 1]),
    (3, False, [1, 2, 5], [1], [1, 0, 5]),
    (3, True, [1, 2, 5], [], [1, 2, 5]),
    (None, True, [1, 2, 5], [1], [1, 2, 5]),
  ],
)
def test_the_weight_of_each_sites_data(
  balance, takeover, weights, absent, expected
):
  job = unit_vectors(balance=balance, takeover=takeover, site_weights=weights)
  pool = actors.Emulated([(x, 1, 99) for x in absent], speeds=[4, 4, 1])
  run = actors.train_across_sites(job, steps=3, pool=pool, min_sites=2)
  np.testing.assert_allclose(run.params * sum(expected), expected, atol=1e-5)


def test_a_run_that_was_stored_with_weights_by_speed_keeps_them(
  tmp_path, monkeypatch
):
  job = unit_vectors(balance=3, takeover=False)

  def run(steps, speeds):
    pool, records = actors.Emulated(speeds=speeds), actors.Records(tmp_path)
    return actors.train_across_sites(
      job, steps=steps, pool=pool, records=records
    ).params

  deal, encoded = shares.Dealer.deal, history.History.encoded
  with monkeypatch.context() as old:  # Its shares had four fields.
    old.setattr(shares.Dealer, 'deal', lambda *x: shares.Shares(*deal(*x)[:4]))
    old.setattr(
      history.History,
      'encoded',
      lambda self: encoded(self.copy(shares=[x[:4] for x in self.shares])),
    )
    np.testing.assert_allclose(run(3, [4, 4, 1]) * 9, [4, 4, 1], atol=1e-5)
  resumed = run(8, [1, 4, 4])
  np.testing.assert_allclose(resumed * 9, [1, 4, 4], atol=1e-5)
  with (
    sites_of(job) as sites,
    checkpoint.Checkpoints(tmp_path / 'checkpoints') as saved,
  ):
    np.testing.assert_array_equal(sites.replay(saved)['params'][0], resumed)


def test_the_vote_refuses_weights():
  tx = dsgd.sign_momentum(optax.adam(0.1), **AXIS)
  with pytest.raises(ValueError, match='site_weights must be equal'):
    train(balanced(tx, site_weights=[1, 1, 2]), 1)


@pytest.mark.slow
@pytest.mark.parametrize(
  'method', [dsgd.error_feedback, dsgd.gossip, dsgd.local_steps]
)
def test_lion_follows_the_weights_after_a_site_has_been_absent(method):
  """The minima are at 0, 0 and 6. Their weighted mean is 3, and the majority is at 0."""

  def read(site, step, examples):
    noise = np.random.default_rng([site, step]).normal(size=(examples, 32))
    return np.float32(6 * (site == 2) + noise)

  job = actors.Job(
    params=np.zeros(32, 'f4'),
    loss=lambda x, batch, key: ((x[None] - batch) ** 2).mean(),
    method=method(
      optax.lion(optax.linear_schedule(0.05, 0, 800), b2=0.9), **AXIS
    ),
    workers=3,
    read=read,
    site_weights=[1, 1, 2],
    batch_size=3,
  )
  pool = actors.Emulated([(1, 100, 140)])
  run = actors.train_across_sites(job, steps=800, pool=pool)
  assert run.params.mean() == pytest.approx(3, abs=0.3)


def test_shares_follow_after_one_round_and_survive_a_resume(unequal, tmp_path):
  job = balanced(algorithms.local_sgd(0.1, 4, **AXIS))
  whole = train(job, 16, records=actors.Records(log_every=4))
  assert whole.trace.examples[:, 0].tolist() == [6, 8, 8, 3]
  for steps in (12, 16):
    resumed = train(job, steps, records=actors.Records(tmp_path, log_every=4))
  chex.assert_trees_all_equal(resumed.params, whole.params)


def test_the_loss_stays_a_mean_when_a_heavy_site_is_lost():
  job = balanced(
    loss=lambda x, *_: x['a'].sum() * 0 + 3,
    site_weights=[1, 8, 1],
    balance=None,
    takeover=True,
  )
  (line,) = train(job, 4, [(1, 2, 99)]).metrics
  assert line['loss'] == pytest.approx(3)


def test_a_checkpoint_without_times_keeps_its_shares():
  last = shares.Shares(0, [5, 1], [0, 0], True)
  assert shares.Dealer(2, 3, {}).deal(last, 8, (0, 1), True) is last


def test_speeds_also_set_the_clock_of_a_policy():
  pool = actors.Emulated(speeds=[1, 1, 0.25])
  run = actors.train(balanced(balance=None), steps=2, pool=pool)
  assert run.trace.seconds.tolist() == [4, 8]


@pytest.mark.parametrize('seed', range(20))
def test_the_shares_are_the_fastest_and_cover_each_micro_batch_once(seed):
  rng = np.random.default_rng(seed)
  members = tuple(sorted(rng.choice(4, rng.integers(1, 5), replace=False)))
  times = rng.uniform(0.1, 1, (4, 2))
  dealer = shares.Dealer(4, 3, {})
  for site in members * 2:
    dealer.measure(site, *times[site])
  dealt = dealer.deal(None, 0, members, True)
  found = [x for site in members for x in dealt.of(site, 2, 3)]
  assert sorted(found) == list(itertools.product(range(4), (6, 7, 8)))

  def seconds(counts):
    return max(
      n * times[x, 0] + times[x, 1]
      for x, n in zip(members, counts, strict=True)
    )

  options = itertools.product(range(1, 13), repeat=len(members))
  best = min(seconds(x) for x in options if sum(x) == 12)
  assert seconds([dealt.counts[x] for x in members]) == pytest.approx(best)
  dealer.measure(members[0], 100.0, 100.0)  # One slow segment
  assert dealer.deal(dealt, 1, members, True) is dealt


def test_balance_gives_the_shares_from_the_seconds_that_sites_report():
  dealer = shares.Dealer(workers=2, per_site=6, times={})
  for site, seconds in enumerate((3.0, 9.0)):
    report = types.SimpleNamespace(
      seconds=seconds + 1, gradient_seconds=seconds, gradients=12, losses=[0, 0]
    )
    times = roster.Roster.times(None, site, report)
    assert times == (seconds / 12, 0.5)
    dealer.measure(site, *times)
  assert dealer.deal(None, 0, (0, 1), False).counts == [9, 3]


def test_what_cannot_be_balanced_gets_one_line(tmp_path):
  with pytest.raises(
    ValueError, match='balance must divide batch_size=6, got 4'
  ):
    balanced(balance=4)
  with pytest.raises(ValueError, match=r'site_weights\[1\] must'):
    balanced(site_weights=[1, 0, 1])
  with pytest.raises(ValueError, match='Emulated: speeds must'):
    actors.train_across_sites(
      balanced(), steps=1, pool=actors.Emulated(speeds=[1, 2])
    )
  with pytest.raises(ValueError, match='must be None under a policy'):
    actors.train(balanced(), steps=1, pool=actors.Emulated())

  def twice(updates, state, params, *, grad_fn, **extra):
    return grad_fn(optax.tree.scale(2, params)), state

  own = optax.GradientTransformationExtraArgs(lambda _: (), twice)
  with pytest.raises(ValueError, match='takes gradients of its own'):
    train(balanced(optax.chain(own, SGD)), 1)
  records = actors.Records(tmp_path)
  train(balanced(), 1, records=records)
  with pytest.raises(ValueError, match='balance must be 6, as in the stored'):
    train(balanced(balance=3), 2, records=records)
