"""One bad site is a lost site, and churn costs neither data nor the size of the steps."""

import dataclasses
import itertools
import re
import time

import chex
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import actors, algorithms, compressors, topologies, transforms
from jax_dsgd._internal import leaves, membership
from jax_dsgd.actors._sites import links, rows, stepper
from jax_dsgd.transforms._methods import exchanges, recipe
from jax_dsgd.transforms._methods.delay import one_step_late
from jax_dsgd.transforms._methods.method import Method
from tests.actors.sites_state_test import METHODS, read_iid
from tests.actors.sites_test import (
  AXIS,
  job_of,
  members_by_step,
  muloco,
  read,
  sites_of,
  train,
)

SGD = algorithms.allreduce_sgd(0.1, **AXIS)


def spoiled(how, is_bad, read=read):
  """A reader that raises `how`, or multiplies its batch by it."""

  def reader(shard, step, examples):
    if is_bad(shard, step) and isinstance(how, type):
      raise how('the disk is gone')
    return read(shard, step, examples) * (how if is_bad(shard, step) else 1)

  return reader


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'how'), list(zip(METHODS, itertools.cycle([OSError, np.nan, 1e30])))
)
def test_a_bad_batch_costs_its_site_and_not_the_run(name, how, caplog):
  calm = job_of(METHODS[name](), read=read_iid)
  reader = spoiled(how, lambda *x: x == (2, 7), read_iid)
  run = train(dataclasses.replace(calm, read=reader), 24)
  # With a delay, the others roll back so far that it gets that batch again.
  assert 1 <= run.restarts <= 1 + (name == 'delayed')
  assert members_by_step(run)[-1] == [0, 1, 2]
  assert re.search(
    r'site 2 failed with \w+Error: the .*, and is restarted', caplog.text
  )
  expected = train(calm, 24).params
  moved = optax.tree.norm(optax.tree.sub(expected, calm.params))
  assert optax.tree.norm(optax.tree.sub(expected, run.params)) < 0.15 * moved


def test_a_second_gradient_that_is_not_finite_is_not_sent(caplog):
  def elsewhere(updates, state, params, *, grad_fn, **extra):
    return grad_fn(optax.tree.scale(-1, params)), state

  job = job_of(
    optax.chain(
      optax.GradientTransformationExtraArgs(lambda _: (), elsewhere), SGD
    ),
    params=jnp.ones(4),
    loss=lambda x, batch, key: jnp.sqrt(x + batch[0]).sum(),
    read=lambda shard, step, n: np.full(
      n, 0.0 if (shard, step) == (1, 2) else 9.0
    ),
  )
  assert np.isfinite(train(job, 6).params).all()
  assert 'site 1 failed with FloatingPointError: the update' in caplog.text


@pytest.mark.parametrize(
  ('how', 'error'), [(ZeroDivisionError,) * 2, (np.nan, FloatingPointError)]
)
@pytest.mark.parametrize('method', [muloco, METHODS['delayed']])
@pytest.mark.slow
def test_an_error_on_all_sites_ends_the_run_after_saving(
  method, how, error, tmp_path
):
  job = job_of(method(), read=spoiled(how, lambda _, step: step == 6))
  records = actors.Records(tmp_path)
  with pytest.raises(error) as raised:
    train(job, 12, records=records)
  (saved,) = re.fullmatch(
    rf'all sites failed with {error.__name__}: .*; step (\d) is saved',
    raised.value.__notes__[-1],
  ).groups()
  starts = []
  records = dataclasses.replace(records, on_start=starts.append)
  run = train(dataclasses.replace(job, read=read), 12, records=records)
  assert starts == [int(saved)] and starts[0] >= 5
  assert np.isfinite(run.params['a']).all()


def delayed_method_that_spoils_step_6():
  mean = exchanges.mean_of_signs('', 'workers', recipe.DEFAULT, None)

  def run(message, working):
    factor = jnp.where(working.count == 5, jnp.nan, 1.0)
    received = mean.run(message, working)
    return received._replace(result=optax.tree.scale(factor, received.result))

  spoiled = mean._replace(run=run)
  sgd = optax.sgd(0.1)
  return one_step_late(
    Method(
      name='',
      optimizer=sgd,
      exchange=spoiled,
      axis_name='workers',
      gain=1.0,
    )
  )


def spoils_step_6(part):
  """A transform that makes the update, or only its own state, NaN."""

  def update(updates, state, params=None):
    count, memory = state
    factor = jnp.where(count == 5, jnp.nan, 1.0)
    if part == 'update':
      return optax.tree.scale(factor, updates), (count + 1, memory)
    return updates, (count + 1, factor * memory)

  return optax.GradientTransformation(lambda _: (0, jnp.ones(2)), update)


@pytest.mark.parametrize(
  ('workers', 'part', 'delay'),
  [(1, 'update', 0), (1, 'state', 0), (3, 'update', 0), (3, 'update', 1)],
)
def test_an_update_that_is_not_finite_is_never_committed(
  workers, part, delay, tmp_path
):
  """Each gradient and message is finite. With a delay, the NaN arrives after its step."""
  mean = optax.chain(transforms.mean_over(**AXIS), spoils_step_6(part))
  method = optax.chain(optax.sgd(0.1), mean)
  if delay:
    method = delayed_method_that_spoils_step_6()
  job = job_of(method, workers)
  with pytest.raises(FloatingPointError) as raised:
    train(job, 6, records=actors.Records(tmp_path), whole_state=True)
  assert raised.value.__notes__[-1].endswith('at step 6; step 5 is saved')
  with dsgd.checkpoint.Checkpoints(tmp_path / 'checkpoints') as saved:
    assert all(np.isfinite(read()).all() for read in saved.readers().values())


def test_entries_that_never_were_finite_are_no_fault():
  lowest = optax.GradientTransformation(
    lambda _: jnp.full(2, jnp.inf), lambda x, state, _: (x, state)
  )
  run = train(job_of(optax.chain(lowest, SGD)), 3)
  chex.assert_trees_all_equal(run.params, train(job_of(SGD), 3).params)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('fault', ['outage', 'error'])
@pytest.mark.parametrize('name', ['error_feedback', 'delayed'])
def test_the_order_of_threads_does_not_change_an_emulated_run(
  name, fault, monkeypatch
):
  job = job_of(METHODS[name](), read=read_iid)
  outages = [(0, 4, 50), (1, 4, 40)] if fault == 'outage' else []
  swap = links.Links.swap

  def run(late):
    def late_swap(self, *args):
      time.sleep(0.03 * (self._site == late))
      return swap(self, *args)

    monkeypatch.setattr(links.Links, 'swap', late_swap)
    faults = {(1, 4)} if fault == 'error' else set()
    once = spoiled(
      OSError, lambda *x: x in faults and not faults.clear(), read_iid
    )
    done = train(dataclasses.replace(job, read=once), 6, outages, min_sites=2)
    assert done.restarts
    return members_by_step(done), done.params

  chex.assert_trees_all_equal(run(0), run(1), run(2))


@pytest.mark.parametrize(
  'guarded',
  [
    lambda tx: transforms.skip_nonfinite(tx, **AXIS),
    lambda tx: optax.chain(optax.zero_nans(), tx),
    lambda tx: optax.chain(
      optax.stateless_with_tree_map(lambda x, _: jnp.nan_to_num(x)), tx
    ),
  ],
)
@pytest.mark.slow
def test_a_method_that_handles_bad_gradients_gets_them_until_they_stay(
  guarded, caplog
):
  def run(is_bad):
    return train(
      job_of(
        guarded(SGD),
        params=jnp.ones(4),
        loss=None,
        value_and_grad=lambda x, batch, *_: (x @ x, x * batch[0]),
        read=lambda *x: np.full(2, np.nan if is_bad(*x[:2]) else 1.0),
        takeover=False,
      ),
      40,
      min_sites=1,
    )

  assert run(lambda _, step: step in (3, 4)).restarts == 0
  assert np.abs(run(lambda shard, _: shard == 1).params).max() < 0.5
  assert 'site 1 had no finite gradient for 5 steps' in caplog.text


@pytest.mark.slow
def test_restarts_count_losses_in_a_row(caplog):
  now_and_then = spoiled(
    OSError, lambda shard, step: (shard, step % 4) == (1, 3)
  )
  run = train(job_of(SGD, read=now_and_then), 62)
  assert run.restarts == 15 and members_by_step(run)[-1] == [0, 1, 2]

  always = spoiled(OSError, lambda shard, step: shard == 1 and step > 2)
  with pytest.raises(ValueError, match='no further site will come'):
    train(job_of(SGD, read=always), 8, min_sites=3)
  assert caplog.text.count('has no restart left') == 1


def test_a_site_that_cannot_load_once_is_tried_again(monkeypatch, caplog):
  errors = [None, None, OSError('no download'), None]
  initial = stepper.Stepper.initial

  def flaky(self):
    if error := errors.pop(0):
      raise error
    return initial(self)

  monkeypatch.setattr(stepper.Stepper, 'initial', flaky)
  run = train(job_of(SGD, 2), 8, [(1, 2, 3)])
  assert 'no download' in caplog.text and members_by_step(run)[-1] == [0, 1]


@pytest.mark.parametrize('absent', [[4], [0, 3], [1, 2, 3, 4]])
def test_survivors_keep_the_global_batch(absent):
  job = job_of(SGD, 5, takeover=True)
  run = train(job, 12, [(x, 3, 9) for x in absent])
  assert len(members_by_step(run)[6]) == 5 - len(absent)
  assert run.trace.examples[6].sum() == 5 * job.batch_size
  chex.assert_trees_all_close(run.params, train(job, 12).params, atol=1e-6)


@pytest.mark.slow
def test_sites_with_data_of_their_own_go_on_if_min_sites_allows_it(caplog):
  private = spoiled(
    FileNotFoundError, lambda shard, step: shard == 2 and step > 2
  )
  with sites_of(
    job_of(SGD, read=private, takeover=True), [(2, 2, 999)], min_sites=1
  ) as sites:
    sites.start()
    sites.advance(100)
    params = sites.finish()['params']
    assert sites.batches == 2 and sites.restarts == 1
  assert (params['a'] + params['b']).mean() == pytest.approx(0.5, abs=0.02)
  assert caplog.text.count('cannot take over the data of site 2') == 2


def test_a_method_with_gradients_of_its_own_takes_nothing_over():
  def twice(updates, state, params, *, grad_fn, **extra):
    return optax.tree.add(updates, grad_fn(optax.tree.scale(2, params))), state

  own = optax.GradientTransformationExtraArgs(lambda _: (), twice)
  job = job_of(optax.chain(own, SGD), takeover=True)
  with sites_of(job, [(2, 1, 99)]) as sites:
    sites.start()
    sites.advance(3)
    assert sites.batches == 2


RATE = optax.linear_schedule(1.0, 0.0, 2000)
OPTIMIZERS = {
  name: getattr(optax, name)(RATE)
  for name in 'adam adamw nadam adamax amsgrad adabelief radam yogi lion lamb adafactor '
  'novograd adan adagrad rmsprop'.split()
} | {
  'injected': optax.inject_hyperparams(optax.adam)(RATE),
  'ema': optax.chain(optax.ema(0.99), optax.sgd(RATE)),
  'ademamix': optax.contrib.ademamix(RATE),
  'muon': optax.contrib.muon(RATE),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', OPTIMIZERS)
def test_a_joiner_steps_like_a_new_optimizer_at_the_present_learning_rate(name):
  inner = OPTIMIZERS[name]
  x = {'w': jnp.linspace(1, 2, 12).reshape(3, 4)}
  new = {'state': transforms.local_steps(inner, optax.identity(), 10).init(x)}
  donor = {
    k: v + (1000 if v.dtype == jnp.int32 else 0)
    for k, v in leaves.by_name(new).items()
  }
  joiner = rows.replaced(new, rows.shared(rows.replaced(new, donor)))
  first, joined = (
    inner.update(x, row['state'].inner, x)[0] for row in (new, joiner)
  )
  chex.assert_trees_all_close(joined, optax.tree.scale(0.5, first), rtol=1e-5)


def test_moments_whose_count_is_also_a_schedule_are_copied():
  tx = transforms.local_steps(optax.contrib.prodigy(RATE), optax.identity(), 10)
  assert not membership.restarted(tx.init(jnp.ones(3)), joins=True)


@pytest.mark.parametrize(
  'method',
  [
    lambda _: dsgd.gossip(optax.sgd(1e-3), **AXIS),
    lambda count: algorithms.choco_sgd(
      1e-3,
      topologies.ring(count),
      compressors.scaled_sign(),
      consensus_rate=0.8,
      **AXIS,
    ),
  ],
  ids=['five', 'algorithms'],
)
@pytest.mark.slow
def test_a_change_or_a_resume_does_not_throw_gossips_models_apart(
  method, tmp_path
):
  """Weights of size 1 stay near their optimum with steps of 1e-3, as in fine-tuning."""
  target = np.random.default_rng(0).normal(size=1024).astype('f4')
  job = job_of(
    method,
    4,
    params=target,
    loss=None,
    value_and_grad=lambda w, noise, *_: (
      ((w - target) ** 2).mean(),
      w - target + noise[0],
    ),
    read=lambda *x: (
      np.random.default_rng(x).normal(size=(2, 1024)).astype('f4')
    ),
  )
  records = actors.Records(tmp_path, log_every=1)
  outages = [(3, 100, 103)]
  lines = train(job, 120, outages, records=records, whole_state=False).metrics
  lines += train(job, 140, records=records).metrics
  distance = np.sqrt([x['loss'] for x in lines])
  assert distance[100:].max() < 1.25 * distance[97]
