"""Sites come and go. They are threads here; `tests/system/sites_test.py` has real ones."""

import contextlib
import dataclasses
import functools
import logging
import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  actors,
  algorithms,
  checkpoint,
  compressors,
  memories,
  topologies,
  transforms,
)
from jax_dsgd.actors._sites import site
from jax_dsgd.actors._sites.learner import OfJob

AXIS = {'axis_name': 'workers'}
SHAPE = (16, 64)
MODEL_MB = 4 * 16 * 64 / 1e6


def muloco(period=4):
  mean = transforms.compressed_mean(
    compressors.scaled_blocks(4),
    memory=memories.residual(),
    server=memories.residual(),
    **AXIS,
  )
  return algorithms.muloco(0.05, period, mean=mean, **AXIS)


def gossip(count):
  ring = topologies.ring(count)
  signs = compressors.scaled_sign()
  return algorithms.choco_sgd(0.1, ring, signs, consensus_rate=0.5, **AXIS)


def streaming():
  return algorithms.streaming_diloco(
    optax.sgd(0.1), 8, fragments=2, delay=3, **AXIS
  )


def read(shard, step, examples):
  rng = np.random.default_rng((shard, step))
  return rng.normal(shard, 0.1, (examples, *SHAPE)).astype(np.float32)


def loss(params, batch, key):
  return jnp.sum((params['a'] + params['b'] - batch.mean(0)) ** 2) / 4


def job_of(method, workers=3, **fields):
  params = {'a': np.full(SHAPE, 0.5, 'f4'), 'b': np.zeros(SHAPE, 'f4')}
  defaults = {'params': params, 'loss': loss, 'read': read, 'batch_size': 2}
  return actors.Job(method=method, workers=workers, **defaults | fields)


def train(job, steps, outages=(), **options):
  pool = actors.Emulated(outages)
  return actors.train_across_sites(job, steps=steps, pool=pool, **options)


def sites_of(job, outages=(), **options):
  source = functools.partial(OfJob, job)
  return actors.Sites(source, actors.Emulated(outages), **options)


def members_by_step(run):
  steps = run.trace.steps.max(1)
  return [np.flatnonzero(x).tolist() for x in run.trace.active.repeat(steps, 0)]


@pytest.mark.parametrize('shards', [1, pytest.param(2, marks=pytest.mark.slow)])
def test_the_last_evaluation_is_of_the_returned_model(shards):
  def evaluate(params):
    return dict.fromkeys(('norm', 'norm_worst'), (params['a'] ** 2).mean())

  method = algorithms.local_sgd(0.1, 4, **AXIS)
  run = train(job_of(method, evaluate=evaluate), 2, shards=shards)
  expected = evaluate(run.params)['norm']
  assert run.metrics[-1]['norm'] == pytest.approx(expected, rel=1e-5)
  assert run.metrics[-1]['norm_worst'] > 1.1 * expected


def test_survivors_keep_their_local_steps_and_a_joiner_comes_at_a_round(caplog):
  reads = []

  def counted(shard, step, examples):
    reads.append((shard, step))
    return read(shard, step, examples)

  job = job_of(muloco(), read=counted, takeover=False)
  with sites_of(job, [(1, 6, 9)], min_sites=1) as sites:
    sites.start()
    sites.advance(16)
    rows = sites.rows()
    trace, _ = sites.measured()
  # Loading reads step 0, and only the step of the aborted exchange is repeated.
  assert [x for shard, x in reads if shard == 0] == [
    0,
    *range(8),
    *range(7, 16),
  ]
  assert [x for shard, x in reads if shard == 1] == [
    0,
    *range(6),
    0,
    *range(12, 16),
  ]
  assert trace.steps.sum(0).tolist() == [16, 8, 16]
  for x in jax.tree.leaves((rows['state'].anchor, rows['state'].outer[1:])):
    np.testing.assert_array_equal(x[1:], x[:-1])
  (downloaded,) = re.findall(r'site 1 has joined, with (\S+) MB', caplog.text)
  assert 2 <= float(downloaded) / (2 * MODEL_MB) <= 2.1


@pytest.mark.slow
def test_the_update_is_compiled_once_per_number_of_members(caplog):
  def compilations(outages):
    caplog.clear()
    jax.config.update('jax_log_compiles', True)
    try:
      run = train(job_of(gossip, takeover=False), 60, outages, min_sites=1)
    finally:
      jax.config.update('jax_log_compiles', False)
    return run, caplog.text.count('Compiling jit(piece)')

  _, alone = compilations([])
  run, changing = compilations([(0, 3, 6), (1, 9, 12), (2, 15, 99)])
  assert 0 < changing == 2 * alone
  assert run.restarts == 3 and members_by_step(run)[-1] == [0, 1]
  assert (run.params['a'] + run.params['b']).mean() == pytest.approx(
    0.5, abs=0.02
  )


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('method', [muloco, streaming, lambda: gossip])
@pytest.mark.parametrize('swaps', [2, 3])
def test_a_site_that_dies_between_two_messages_leaves_a_run_that_replays(
  method, swaps, monkeypatch, tmp_path
):
  """Only one of its peers gets its last message, so one finishes the exchange."""
  job = job_of(method())
  with (
    sites_of(job, [(2, 99, 0)]) as sites,
    checkpoint.Checkpoints(tmp_path) as checkpoints,
  ):
    roster = sites._roster
    victim = roster._sites[2][0]
    inbox = roster._sites[1][0].inbox
    deliver = inbox.deliver

    def lossy(quorum_id, tag, sender, message):
      if (quorum_id, tag, sender) != (1, swaps, 2):
        return deliver(quorum_id, tag, sender, message)
      roster._outages[:] = [(2, 0, 0)]
      victim.inbox.abort(quorum_id)

    monkeypatch.setattr(inbox, 'deliver', lossy)
    sites.start(checkpoints)
    sites.advance(32)
    rows = sites.save()
    assert sites.restarts == 1 and sites.members == (0, 1, 2)
    with sites_of(job) as again:
      chex.assert_trees_all_equal(
        again.replay(checkpoints)['params'], rows['params']
      )
  for x in jax.tree.leaves(getattr(rows['state'], 'anchor', None)):
    np.testing.assert_array_equal(x[1:], x[:-1])


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  'name',
  [
    'start',
    'obstacle',
    'reconfigure',
    'metrics',
    'evaluate',
    'offer',
    'summarize',
  ],
)
@pytest.mark.parametrize('victim', [0, 2])
def test_a_site_may_be_lost_in_any_call(name, victim, monkeypatch, tmp_path):
  """The calls `obstacle` and `reconfigure` are those with which site 2 joins, from site 0."""
  job = job_of(streaming())
  with (
    sites_of(job, [(2, 0, 8)], min_sites=1) as sites,
    checkpoint.Checkpoints(tmp_path) as checkpoints,
  ):
    roster = sites._roster
    call = roster.call

    def losing(called, arguments, quorum_id):
      results = call(called, arguments, quorum_id)
      is_due = victim in results and (
        len(results) == 3 or name in ('start', 'offer')
      )
      if called == name and is_due and not roster.restarted:
        roster.restarted += 1
        roster._returns[victim] = 0
        del results[victim], roster._sites[victim]
      return results

    monkeypatch.setattr(roster, 'call', losing)
    sites.start(checkpoints)
    sites.advance(16)
    sites.metrics(), sites.evaluate(), sites.rows()
    sites.advance(32)
    rows = sites.save()
    assert sites.members == (0, 1, 2)
    assert sites.restarts == ((name, victim) != ('start', 2))
    with sites_of(job) as again:
      chex.assert_trees_all_equal(
        again.replay(checkpoints)['params'], rows['params']
      )
  for x in jax.tree.leaves((rows['state'].anchor, rows['state'].pending)):
    np.testing.assert_array_equal(x[1:], x[:-1])


def test_a_run_starts_with_its_minimum_and_waits_below_it():
  job = job_of(algorithms.topk_sgd(0.1, 0.1, **AXIS))
  run = train(job, 6, [(2, 0, 2), (0, 4, 50), (1, 4, 40)], min_sites=2)
  # A site that is lost does not report its last step.
  assert members_by_step(run) == [
    [0, 1],
    [0, 1],
    [0, 1, 2],
    [2],
    [1, 2],
    [1, 2],
  ]


def test_a_method_for_one_number_of_members_waits_for_them():
  run = train(job_of(gossip(3)), 4, [(1, 2, 50)])
  assert members_by_step(run)[2:] == [[0, 1, 2]] * 2
  with pytest.raises(
    ValueError, match='no further site .* must have 2 workers'
  ):
    train(job_of(gossip(3)), 4, [(1, 2, np.inf)])


@pytest.mark.slow
@pytest.mark.parametrize('has_workdir', [False, True])
def test_chunks_of_an_optimizer_come_from_the_checkpoint(has_workdir, tmp_path):
  job = job_of(algorithms.distributed_muon(0.05, hidden='*', **AXIS))
  records = actors.Records(
    tmp_path if has_workdir else None, checkpoint_every=2
  )
  run = train(job, 6, [(1, 5, 5)], records=records)
  assert run.restarts == 1
  chex.assert_trees_all_equal(run.params, train(job, 6).params)
  with pytest.raises(ValueError, match='min_sites must be 3, since a part of'):
    train(job, 6, min_sites=2)


@pytest.mark.slow
def test_a_run_resumes_exactly_and_with_another_number_of_sites(
  tmp_path, caplog
):
  job = job_of(muloco())
  records = actors.Records(tmp_path, log_every=2)
  train(job, 6, records=records)
  with caplog.at_level(logging.INFO):
    resumed = train(job, 8, records=records)
  chex.assert_trees_all_equal(resumed.params, train(job, 8).params)
  assert [x['step'] for x in resumed.metrics] == [8]
  # Of the three sites' anchors and outer momenta, it gets one each.
  (downloaded,) = re.findall(r'downloaded (\S+) MB', caplog.text)
  assert float(downloaded) / (2 * MODEL_MB) < 3 * (1 + 1 + 1 + 1 / 3) + 2.2

  run = train(dataclasses.replace(job, workers=2), 12, records=records)
  assert run.metrics[-1]['members'] == 2 and run.trace.steps.sum() == 2 * 12
  assert run.metrics[-1]['loss'] < resumed.metrics[-1]['loss']


@pytest.mark.slow
def test_sites_of_unequal_sizes_shard_their_models():
  job = job_of(algorithms.diloco(optax.adam(0.01), 2, **AXIS), batch_size=4)
  with sites_of(job, shards=(4, 2, 1)) as sites:
    sites.start()
    sites.advance(3)
    for (own, _), rows in zip(
      sites._roster._sites.values(), (16, 32, 64), strict=True
    ):
      large = [x for x in jax.tree.leaves(own._row) if x.shape == SHAPE]
      assert {x.sharding.shard_shape(SHAPE) for x in large} == {(16, rows)}
    params = jax.tree.map(lambda x: x.mean(0), sites.rows()['params'])
  chex.assert_trees_all_close(params, train(job, 3).params, atol=1e-6)


def test_the_metrics_count_each_site():
  job = job_of(muloco(), evaluate=lambda params: {'size': params['a'].size})
  (line,) = train(job, 8).metrics
  assert line['size'] == 1024 and line['members'] == 3
  assert line['site0_bytes'] == pytest.approx(line['bytes_on_link'], rel=0.01)
  assert line['bytes_received'] == pytest.approx(line['site2_bytes'])


@pytest.mark.parametrize('is_late', [False, True])
def test_a_site_with_another_version_gets_one_line(
  is_late, monkeypatch, caplog
):
  load = site.Site.load

  def of_other_version(self, *args):
    other = {'version of jax': '0.1'} if self._index == 2 else {}
    return load(self, *args) | other

  monkeypatch.setattr(site.Site, 'load', of_other_version)
  job = job_of(algorithms.signum(0.1, **AXIS))
  message = (
    r'the version of jax on site 2 must be \S+, as on the driver, got 0.1'
  )
  if is_late:
    run = train(job, 4, [(2, 0, 2)], min_sites=2)
    assert not run.trace.active[:, 2].any()
    assert (
      len(re.findall(f'site 2 cannot join this run: {message}', caplog.text))
      == 1
    )
  else:
    with pytest.raises(ValueError, match=message):
      train(job, 4)


def job_with(loss):
  def read(site, step, examples):
    return np.ones((examples, 4), np.float32), np.arange(examples) <= site

  method = algorithms.allreduce_sgd(0.1, axis_name='workers')
  sizes = {'workers': 2, 'batch_size': 2}
  return actors.Job(
    method=method, params=np.zeros(()), loss=loss, read=read, **sizes
  )


@pytest.mark.parametrize(
  ('divided', 'text'),
  [
    (lambda total, mask: total / mask.sum(), 'own count'),
    (lambda total, mask: total / jnp.maximum(mask.sum(), 1), 'own count'),
    (lambda total, mask: (total / len(mask), {}), 'must return one number'),
    (lambda total, mask: total / len(mask), None),
  ],
)
def test_a_job_needs_one_mean_over_its_examples(divided, text):
  def loss(w, batch, key):
    x, mask = batch
    return divided((((w - x) ** 2).mean(1) * mask).sum(), mask)

  with (
    pytest.raises(ValueError, match=text) if text else contextlib.nullcontext()
  ):
    run = actors.train_across_sites(
      job_with(loss), steps=1, pool=actors.Emulated()
    )
    assert run.params == pytest.approx(0.15)
