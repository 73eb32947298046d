"""Configs across sites, which are threads here."""

import contextlib
import logging
import os
import subprocess
import sys
import threading

import chex
import optax
import pytest

from jax_dsgd import actors, trainer, transforms
from jax_dsgd.actors._sites import inbox, site
from jax_dsgd.trainer import training
from jax_dsgd.trainer.config import errors, loading
from jax_dsgd.trainer.engines import learner, on_ray
from jax_dsgd.trainer.results import metrics, workdirs
from tests.trainer import tiny

pytestmark = pytest.mark.usefixtures('emulated_ray')
SMALL = {'workers': 2, 'batch_size': 8, 'steps': 4, 'eval_batches': 2}
LORA = {
  'model': {
    'name': 'llama',
    'width': 16,
    'depth': 1,
    'heads': 2,
    'lora_rank': 2,
  },
  'sample_tokens': 2,
}
BATCH_NORM = {
  'dataset': {'name': 'tests.trainer.own_test:data'},
  'model': {'name': 'tests.trainer.own_test:net'},
  'split': {'name': 'iid'},
  'local_statistics': True,
}
DILOCO = {'name': 'diloco', 'inner': tiny.ADAMW, 'period': 2}
PRAGUE = {'name': 'prague_sgd', 'learning_rate': 0.1}


def config(name, fields):
  path, variant = loading.split(name)
  built = loading.read(loading.load(path), variant)
  loading.override(built, {'runtime': 'ray'} | fields)
  return built


def with_outages(monkeypatch, outages, **options):
  pool = contextlib.nullcontext(actors.Emulated(outages, **options))
  monkeypatch.setattr(actors, 'Ray', lambda *args, **options: pool)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'fields'),
  [
    ('pretrain:data_parallel', SMALL | LORA | {'no_decay': None, 'shards': 2}),
    ('pretrain:smoke', SMALL | {'steps': 24, 'shards': 2}),
    ('digits:topk', SMALL | {'skip_nonfinite': True, 'clip_norm': 0.1}),
    ('digits:local_sgd', SMALL | BATCH_NORM),
    ('fed_avg:smoke', {}),
    ('block_cyclic:smoke', {}),
    ('dlrm:smoke', {}),
  ],
)
def test_a_config_gives_the_model_of_emulated_workers(name, fields, tmp_path):
  emulated = fields | {'runtime': 'emulate', 'shards': 1}
  summaries = [
    trainer.run(config(name, x), tmp_path / folder)
    for folder, x in (('sites', fields), ('emulated', emulated))
  ]
  models = [trainer.load_params(tmp_path / x) for x in ('sites', 'emulated')]
  chex.assert_trees_all_close(*models, atol=5e-5, rtol=0)
  for metric in ('loss', 'bytes_on_link', 'test_loss', 'test_loss_worst'):
    assert summaries[0][metric] == pytest.approx(summaries[1][metric], rel=1e-4)
  assert summaries[0]['members'] == config(name, fields).workers


@pytest.mark.slow
@pytest.mark.parametrize('inner', ['adamw', 'schedule_free_adamw'])
def test_the_last_test_loss_is_that_of_the_mean_model(inner, tmp_path):
  # The run ends inside a round, where the models differ.
  method = DILOCO | {'inner': {'name': inner, 'learning_rate': 0.1}}
  on_sites, emulated = (
    trainer.run(tiny.config(runtime=x, algorithm=method), tmp_path / x)
    for x in ('ray', 'emulate')
  )
  for metric in ('test_loss', 'test_loss_worst'):
    assert on_sites[metric] == pytest.approx(emulated[metric], rel=1e-4)


@pytest.mark.slow
def test_masked_targets_weigh_sites_as_they_weigh_workers(tmp_path):
  for runtime in ('ray', 'emulate'):
    trainer.run(tiny.config(runtime=runtime), tmp_path / runtime)
  models = (trainer.load_params(tmp_path / x) for x in ('ray', 'emulate'))
  chex.assert_trees_all_close(*models, atol=1e-6)


@pytest.mark.slow
def test_a_run_with_faults_resumes_with_other_sites_and_replays(
  tmp_path, monkeypatch
):
  gossip = {
    'name': 'dsgd',
    'learning_rate': 0.1,
    'momentum': 0.9,
    'topology': {'name': 'ring'},
  }
  fields = {'runtime': 'ray', 'algorithm': gossip, 'log_every': 1}
  fields |= {'batch_size': 12, 'min_sites': 2}
  with_outages(monkeypatch, [(1, 2, 4)])
  first = tiny.config(**fields, workers=3, steps=6)
  assert trainer.run(first, tmp_path)['restarts'] == 1
  assert 'bit for bit' in training.check_replay(first, str(tmp_path))
  with_outages(monkeypatch, [])
  trainer.run(tiny.config(**fields, workers=4, steps=8), tmp_path)
  trainer.run(tiny.config(**fields, workers=2, steps=9), tmp_path)
  members = [x['members'] for x in metrics.read(str(tmp_path))]
  assert members == [3, 2, 2, 2, 3, 3, 4, 4, 2]
  assert {'report.png', 'trace.npz', 'measured_cluster.yaml'} <= {
    *os.listdir(tmp_path)
  }


@pytest.mark.slow
def test_a_run_that_a_policy_began_keeps_its_path(tmp_path):
  fields = {'runtime': 'ray', 'algorithm': DILOCO}
  on_ray.run(tiny.config(**fields, steps=2), str(tmp_path))
  assert 'members' not in trainer.run(tiny.config(**fields, steps=4), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('make', 'reason'),
  [
    (lambda: tiny.config(runtime='ray', algorithm=PRAGUE), 'mix_groups'),
    (lambda: config('adds_label_skew:smoke', {}), 'sample_subnets'),
  ],
  ids=['prague_sgd', 'adds'],
)
def test_a_method_that_needs_a_policy_gets_the_default_one(
  make, reason, tmp_path, caplog
):
  with caplog.at_level(logging.INFO, 'absl'):
    trainer.run(make(), tmp_path)
  assert (tmp_path / 'journal.npz').exists()
  assert f'is ray, since the algorithm needs a policy: {reason}' in caplog.text


def in_groups(*, axis_name, own_groups=False):
  """A user's wrapper, whose state does not show what is inside."""
  mix = transforms.mix_groups(axis_name=axis_name)

  def update(updates, state, params, *, control=None, **extra):
    if own_groups:
      control = transforms.Control(group=0)
    inner = mix.init(params)
    return mix.update(updates, inner, params, control=control, **extra)[0], ()

  wrapper = optax.GradientTransformationExtraArgs(lambda params: (), update)
  return optax.chain(optax.sgd(0.1), wrapper)


def summed(*, axis_name):
  return optax.chain(
    transforms.weighted_sum(axis_name=axis_name), optax.sgd(0.1)
  )


@pytest.mark.parametrize(
  ('fields', 'engine', 'reason'),
  [
    ({}, 'sites', 'without a policy'),
    ({'policy': {'name': 'bulk'}}, 'ray', 'config.policy is set'),
    ({'cluster': {'name': 'uniform'}}, 'ray', 'config.cluster is set'),
    (
      {'algorithm': {'name': 'async_sgd', 'learning_rate': 0.1}},
      'ray',
      'is a parameter server',
    ),
    ({'algorithm': {'name': f'{__name__}:summed'}}, 'ray', 'control.weight'),
    ({'algorithm': {'name': f'{__name__}:in_groups'}}, 'ray', 'control.group'),
    (
      {'algorithm': {'name': f'{__name__}:in_groups', 'own_groups': True}},
      'sites',
      'without a policy',
    ),
  ],
)
def test_the_engine_on_ray_and_its_reason(fields, engine, reason, tmp_path):
  chosen = tiny.config(runtime='ray', **fields)
  folder = workdirs.Workdir(tmp_path, chosen.to_dict())
  choice, _ = training._choose_engine(chosen, folder)
  assert choice.engine == engine and choice.reason.endswith(reason)


def test_a_missing_control_still_raises_on_other_runtimes(tmp_path):
  with pytest.raises(errors.ConfigError, match='needs control.group: call'):
    trainer.run(tiny.config(algorithm=PRAGUE), tmp_path)


def test_under_a_policy_the_error_points_to_sites(tmp_path):
  method = {'name': 'sign_momentum', 'optimizer': tiny.ADAMW}
  fields = {'runtime': 'ray', 'algorithm': method, 'policy': {'name': 'bulk'}}
  with pytest.raises(errors.ConfigError, match='remove the policy, to run acr'):
    trainer.run(tiny.config(**fields), tmp_path)


def test_a_delayed_payload_travels_while_sites_compute(tmp_path, monkeypatch):
  """The payloads of step 3 are held back until a site reads the batch of step 6."""
  is_time = threading.Event()
  read, deliver = learner.Learner.read, inbox.Inbox.deliver

  def announcing(self, site, step, members):
    if step == 6:
      is_time.set()
    return read(self, site, step, members)

  def held_back(self, *message):
    assert is_time.wait(60)
    deliver(self, *message)

  monkeypatch.setattr(learner.Learner, 'read', announcing)
  monkeypatch.setattr(inbox.Inbox, 'deliver', held_back)
  fields = {'algorithm': DILOCO | {'period': 4, 'delay': 3}, 'clip_norm': 1.0}
  trainer.run(
    tiny.config(runtime='ray', steps=7, log_every=1, **fields), tmp_path
  )
  sent = [x['bytes_on_link'] > 0 for x in metrics.read(str(tmp_path))]
  assert sent == [False] * 6 + [True]


def test_a_site_with_other_data_writes_nothing(tmp_path, monkeypatch):
  prints = iter('abbbb')
  monkeypatch.setattr(
    learner.Learner, 'fingerprints', lambda _: {'data': next(prints)}
  )
  with pytest.raises(
    errors.ConfigError, match='^the data on site 0 must be a, as on'
  ):
    trainer.run(tiny.config(runtime='ray'), tmp_path / 'run')
  assert not os.listdir(tmp_path)


@pytest.mark.slow
def test_the_driver_takes_no_accelerator_and_leaves_jax_as_it_was():
  code = """
import jax
from jax._src import xla_bridge
from jax_dsgd.trainer import training
from tests.trainer import tiny
training._build_and_run = lambda *_: print(jax.config.jax_platforms, len(jax.devices()))
training.run(tiny.config(runtime='ray'), 'unused')
print(jax.config.jax_platforms, xla_bridge.backends_are_initialized())
"""
  environment = os.environ | {
    'JAX_PLATFORMS': 'cuda',
    'JAX_NUM_CPU_DEVICES': '1',
  }
  output = subprocess.check_output(
    [sys.executable, '-c', code], env=environment, text=True
  )
  assert output.splitlines() == ['cpu 1', 'cuda False']


@pytest.mark.slow
def test_micro_batches_of_masked_targets_give_the_same_model(
  tmp_path, monkeypatch
):
  with_outages(monkeypatch, (), speeds=(4, 1, 1, 1))
  sgd = {'name': 'allreduce_sgd', 'learning_rate': 0.1}
  fields = {'algorithm': sgd, 'takeover': True, 'runtime': 'ray'}
  assert learner.of_config(
    tiny.config(**fields).to_dict()
  )._experiment.task.masked
  for balance in (None, 2):
    trainer.run(tiny.config(balance=balance, **fields), tmp_path / str(balance))
  plain, balanced = (metrics.read(str(tmp_path / x))[-1] for x in ('None', '2'))
  assert balanced['site0_share'] > plain['site0_share']
  for name in ('loss', 'test_loss'):
    assert balanced[name] == pytest.approx(plain[name], rel=1e-5)
  with pytest.raises(errors.ConfigError, match='config.balance must divide'):
    trainer.run(tiny.config(balance=7, **fields), tmp_path / 'odd')


@pytest.mark.slow
def test_site_weights_reach_the_sites(tmp_path):
  def first_loss(weights):
    fields = SMALL | {'steps': 1, 'site_weights': weights}
    return trainer.run(config('digits:topk', fields), tmp_path / str(weights))[
      'loss'
    ]

  first, second, equal = map(first_loss, [(3, 1), (1, 3), None])
  assert first != pytest.approx(second)
  assert (first + second) / 2 == pytest.approx(equal)
  with pytest.raises(errors.ConfigError, match='one number per worker'):
    first_loss((1, 1, 1))


@pytest.mark.slow
def test_a_run_whose_sites_disagree_is_not_finished(tmp_path, monkeypatch):
  summarize = site.Site.summarize

  def faulty(self, step):
    factor = 2 if self._index and step > 2 else 1
    return optax.tree.scale(factor, summarize(self, step))

  settings = config('digits:topk', SMALL | {'checkpoint_every': 2})
  with monkeypatch.context() as patch:
    patch.setattr(site.Site, 'summarize', faulty)
    with pytest.raises(errors.ConfigError, match='resumes from step 2'):
      trainer.run(settings, tmp_path)
  assert trainer.run(settings, tmp_path)['replica_distance'] == 0
