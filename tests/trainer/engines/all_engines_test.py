"""A config field means the same on all engines, or raises."""

import logging
import os
import signal

import jax
import numpy as np
import pytest
from safetensors import numpy as safetensors

from jax_dsgd import checkpoint, trainer
from jax_dsgd.trainer.assembly import build, fields
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.results import metrics, trackers
from tests.trainer import tiny

pytestmark = pytest.mark.usefixtures('emulated_ray')

ENGINES = {
  'spmd': {},
  'pipelined': {
    'pipelines': {'machines': [[0]], 'layers': [[1]], 'micro_batches': [2]}
  },
  'replay': {
    'algorithm': {'name': 'async_local_sgd', 'inner': tiny.ADAMW},
    'cluster': {'name': 'with_stragglers', 'fraction': 0.5, 'factor': 1.5},
    'policy': {'name': 'asp'},
  },
  'ray': {'runtime': 'ray', 'policy': {'name': 'bulk'}},
  'sites': {'runtime': 'ray'},
}
# A value other than the default, for each field that some engine does not follow
OTHER = {
  'state_metrics': 'optax.tree:sum',
  'sharding': {'name': 'planned'},
  'shards': 2,
  'per_shard': True,
  'clip_mean_norm': 1.0,
  'accumulation': 2,
  'offload': True,
  'start_from': 'another_workdir',
  'new_batch': True,
  'whole_rounds': True,
  'skip_nonfinite': True,
  'evaluation': {'name': 'trained_model_by_block', 'blocks': 2},
  'cluster': {'name': 'uniform'},
  'policy': {'name': 'bulk'},
  'local_steps': 2,
  'profile': (1, 2),
  'site_weights': (1, 2),
  'site_data': ('first.txt', 'second.txt'),
}
HARMLESS = {
  'address': 'auto',
  'resources': {'GPU': 1},
  'timeout': 1.0,
  'restarts': 1,
  'min_sites': 1,
  'hosts': 2,
  'whole_state': True,
  'checkpoint_seconds': 1.0,
  'takeover': True,
  'balance': 2,
  'peak_flops': 1e9,
  'keep_checkpoints': 3,
  'keep_every': 6,
  'checkpoint_minutes': 1.0,
}


class Tracker(trackers.Tracker):
  """Keeps the steps, and sends SIGTERM at one of them."""

  steps = []
  signals_at = None

  def log(self, step, metrics):
    Tracker.steps.append(step)
    if step == Tracker.signals_at:
      os.kill(os.getpid(), signal.SIGTERM)


def config_of(engine, **fields):
  generic = {
    'workers': 2,
    'batch_size': 4,
    'steps': 10,
    'log_every': 2,
    'eval_every': 4,
    'checkpoint_every': 6,
    'eval_batches': 3,
    'sample_tokens': 2,
    'frozen': 'bias',
    'dataset': {
      'name': 'text',
      'tokenizer': 'characters',
      'sequence_length': 6,
    },
    'feed': {'name': 'own_parts'},
    'tracker': {'name': 'tests.trainer.engines.all_engines_test:Tracker'},
  }
  return tiny.config(**generic | ENGINES[engine] | fields)


def test_there_is_a_case_for_each_engine_and_field():
  assert tuple(ENGINES) == schema.ENGINES
  special = {k for k, x in schema.FIELDS.items() if x.engines != schema.ENGINES}
  assert special == {'pipelines', *OTHER, *HARMLESS}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('engine', ENGINES)
def test_every_generic_field(engine, tmp_path, monkeypatch):
  config = config_of(engine)
  whole, resumed = str(tmp_path / 'whole'), str(tmp_path / 'resumed')
  monkeypatch.setattr(Tracker, 'steps', [])
  summary = trainer.run(config, whole)

  # Logging, evaluation, the tracker, checkpoints and the sample
  lines = metrics.read(whole)
  assert [x['step'] for x in lines] == Tracker.steps == [2, 4, 6, 8, 10]
  assert [x['step'] for x in lines if 'test_loss' in x] == [4, 8, 10]
  with checkpoint.Checkpoints(f'{whole}/checkpoints') as checkpoints:
    assert checkpoints.latest_step() == 10 and checkpoints.readers(6)
  assert len((tmp_path / 'whole' / 'sample.txt').read_text()) == 6 + 2

  # The exported model has the logged loss, on `eval_batches` batches.
  trainer.export(whole, tmp_path / 'out')
  params = safetensors.load_file(tmp_path / 'out' / 'model.safetensors')
  data = build.without_cluster(config_of('spmd').to_dict())[0].task.data
  chosen = np.arange(12) * len(data.test_inputs) // 12
  loss = tiny.loss(params, data.test_inputs[chosen], data.test_targets[chosen])
  assert summary['test_loss'] == pytest.approx(float(loss), rel=1e-5)

  # SIGTERM saves between two checkpoints, and the run resumes to the same bits.
  monkeypatch.setattr(Tracker, 'signals_at', 2)
  with pytest.raises(errors.StoppedError):
    trainer.run(config, resumed)
  with checkpoint.Checkpoints(f'{resumed}/checkpoints') as checkpoints:
    stopped = checkpoints.latest_step()
  assert 2 <= stopped <= 4
  Tracker.steps.clear()
  assert trainer.run(config, resumed)['test_loss'] == summary['test_loss']
  assert Tracker.steps == [x for x in (4, 6, 8, 10) if x > stopped]
  models = map(trainer.load_params, (whole, resumed))
  jax.tree.map(np.testing.assert_array_equal, *models)


@pytest.mark.slow
@pytest.mark.parametrize('engine', schema.FIELDS['keep_every'].engines)
def test_an_engine_keeps_the_checkpoints_that_it_is_told_to(engine, tmp_path):
  kept = {'keep_checkpoints': 1, 'keep_every': 4, 'checkpoint_minutes': 60.0}
  trainer.run(config_of(engine, **kept), tmp_path)
  assert sorted(map(int, os.listdir(tmp_path / 'checkpoints'))) == [4, 8, 10]


def unsupported(fields):
  return [
    (engine, name)
    for engine in ENGINES
    for name in fields
    # With these, a run on Ray takes the other engine.
    if (engine, name) not in {('sites', 'cluster'), ('sites', 'policy')}
    if engine not in schema.FIELDS[name].engines
  ]


@pytest.mark.parametrize(('engine', 'name'), unsupported(OTHER))
def test_a_field_that_an_engine_cannot_follow_raises(engine, name, tmp_path):
  config = config_of(engine, **{name: OTHER[name]})
  with pytest.raises(errors.ConfigError, match=rf'config\.{name}\b'):
    trainer.run(config, tmp_path / 'run')
  assert not (tmp_path / 'run').exists()


@pytest.mark.parametrize(('engine', 'name'), unsupported(HARMLESS))
def test_a_field_without_effect_warns(engine, name, caplog):
  settings = config_of(engine, **{name: HARMLESS[name]}).to_dict()
  fields.require_engine(settings, engine)
  with caplog.at_level(logging.WARNING):
    fields.warn_of_unused(settings, engine)
  assert caplog.messages == [
    f'config.{name} has no effect on the engine {engine}'
  ]


def test_a_server_does_not_resume_with_other_workers(tmp_path):
  small = {'dataset': {'name': 'tests.trainer.tiny:data'}, 'frozen': None}
  trainer.run(config_of('replay', **small, steps=2), tmp_path)
  with pytest.raises(errors.ConfigError, match='config.workers must be 2 to'):
    trainer.run(config_of('replay', **small, workers=4), tmp_path)


def own_loss(outputs, targets):
  return (outputs**2).mean(-1)


def own_metrics(outputs, targets):
  return {'hits': outputs.argmax(-1) == targets}


# A value that must change the metrics of a run
CHANGES = {
  'local_steps': 2,
  'seed': 1,
  'batch_size': 8,
  'clients': 3,
  'split': {'name': 'iid', 'seed': 5},
  'feed': {'name': 'global_order'},
  'loss': f'{__name__}:own_loss',
  'metrics': f'{__name__}:own_metrics',
  'label_smoothing': 0.5,
  'clip_norm': 1e-3,
  'no_decay': 'kernel',
  'frozen': 'kernel',
  'eval_batches': 5,
  'validation': True,
  # These lack what they act on.
  'clip_mean_norm': 1e-3,
  'sample_tokens': 5,
  'log_attention_logit': True,
  'per_shard': True,
  'offload': True,
  'whole_rounds': True,
  'sharding': {'name': 'planned'},
  'accumulation': 3,
  'initial_weights': 'missing',
}


def test_each_field_is_tried():
  # `test_every_generic_field` sets these, and a resume reads the last.
  others = 'workers runtime steps log_every eval_every checkpoint_every dataset model algorithm'
  others += ' tracker pipelines new_schedule new_code local_statistics'
  assert {*others.split(), *CHANGES, *OTHER, *HARMLESS} == set(schema.FIELDS)


@pytest.mark.sampled
@pytest.mark.parametrize('engine', ENGINES)
def test_a_field_has_an_effect_or_says_that_it_has_none(
  engine, tmp_path, caplog
):
  def result(folder, **change):
    small = {'dataset': {'name': 'tests.trainer.tiny:data'}, 'steps': 4}
    small |= {'frozen': None, 'sample_tokens': 0, 'eval_batches': None}
    try:
      summary = trainer.run(
        config_of(engine, **small | change), tmp_path / folder
      )
    except (errors.ConfigError, ValueError) as error:
      assert change, error
      return None
    return {k: x for k, x in summary.items() if k.startswith('test_')}

  plain = result('plain')
  found = {name: result(name, **{name: x}) for name, x in CHANGES.items()}
  same = [name for name, x in found.items() if x == plain]
  assert not [x for x in same if f'config.{x} has no effect' not in caplog.text]
  assert found['loss'] and 'test_hits' in found['metrics']
