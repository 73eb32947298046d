"""Configs on actors, with emulated ones in place of Ray."""

import os
import signal

import chex
import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer import sweeps
from jax_dsgd.trainer.config import errors, loading
from jax_dsgd.trainer.engines import on_ray
from jax_dsgd.trainer.results import metrics, report
from tests.trainer import tiny

pytestmark = pytest.mark.usefixtures('emulated_ray')
SMALL = {'workers': 4, 'batch_size': 32, 'steps': 6}
ALL_REDUCE = {'name': 'allreduce_sgd', 'learning_rate': 0.1}


def config(name, fields):
  path, variant = loading.split(name)
  built = loading.read(loading.load(path), variant)
  loading.override(built, {'runtime': 'ray'} | fields)
  return built


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'fields'),
  [
    ('stragglers:fastest', SMALL | {'policy.k': 3, 'clip_norm': 0.1}),
    ('stragglers:ssp', SMALL | {'frozen': '*bias'}),
    ('fed_avg:smoke', {}),
  ],
)
def test_a_config_gives_the_model_of_the_compiled_engine(
  name, fields, tmp_path
):
  models = []
  for runtime in ('ray', 'emulate'):
    trainer.run(config(name, fields | {'runtime': runtime}), tmp_path / runtime)
    models.append(trainer.load_params(tmp_path / runtime))
  chex.assert_trees_all_close(*models, atol=2e-5, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('algorithm', 'policy'),
  [
    (ALL_REDUCE, {'name': 'bulk'}),
    (
      ALL_REDUCE,
      {'name': 'tree_code', 'branching': 4, 'depth': 1, 'stragglers': 1},
    ),
    ({'name': 'local_sgd', 'learning_rate': 0.1, 'period': 2}, None),
  ],
  ids=['bulk', 'tree_code', 'local_sgd'],
)
def test_workers_count_by_their_unmasked_targets(algorithm, policy, tmp_path):
  fields = {'algorithm': algorithm, 'steps': 4}
  trainer.run(tiny.config(**fields), tmp_path / 'emulate')
  on_actors = tiny.config(**fields, runtime='ray', policy=policy)
  on_ray.run(on_actors, str(tmp_path / 'ray'))
  models = (trainer.load_params(tmp_path / x) for x in ('ray', 'emulate'))
  chex.assert_trees_all_close(*models, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('name', 'fields'),
  [
    ('stragglers:partial_allreduce', SMALL | {'policy.size': 2}),
    (
      'stragglers:fastest',
      SMALL
      | {
        'policy': {
          'name': 'tree_code',
          'branching': 4,
          'depth': 1,
          'stragglers': 1,
        }
      },
    ),
    ('failures:smoke', {'workers': 2}),
  ],
)
def test_a_config_replays(name, fields, tmp_path):
  summary = trainer.run(config(name, fields), tmp_path)
  assert 'bit for bit' in on_ray.check(config(name, fields), str(tmp_path))
  assert summary['step'] == summary['steps'] and summary['test_loss'] > 0
  assert {'report.png', 'measured_cluster.yaml'} <= set(os.listdir(tmp_path))


@pytest.mark.slow
def test_a_sweep_compares_runs_by_measured_time(tmp_path):
  fields = SMALL | {'eval_every': 1}
  runs = [
    sweeps.Setting(f'{x}/seed=0', x, {}, config(f'stragglers:{x}', fields))
    for x in ('bsp', 'asp')
  ]
  sweeps.run(runs, str(tmp_path))
  table = (tmp_path / 'table.txt').read_text()
  assert 'to bsp' in table and 'sim.' not in table and 'nan' not in table
  folders = [run.folder(str(tmp_path)) for run in runs]
  assert 'not finite' not in report.table(folders)
  report.compare(folders, str(tmp_path / 'by_step.png'))


@pytest.mark.slow
def test_a_preempted_run_saves_and_resumes_only_on_ray(tmp_path, monkeypatch):
  fields = SMALL | {'log_every': 1}
  monkeypatch.setattr(
    metrics.Writer,
    '_show',
    lambda self, bar, step, values: (
      step == 2 and signal.raise_signal(signal.SIGTERM)
    ),
  )
  with pytest.raises(errors.StoppedError):
    trainer.run(config('stragglers:psp', fields), tmp_path)
  assert os.listdir(tmp_path / 'checkpoints') == ['3']
  with pytest.raises(errors.ConfigError, match="runtime must be 'ray'"):
    trainer.run(
      config('stragglers:psp', fields | {'runtime': 'emulate'}), tmp_path
    )
  trainer.run(config('stragglers:psp', fields), tmp_path)
  assert [x['step'] for x in metrics.read(str(tmp_path))] == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    ({'policy': {'name': 'asp'}}, 'does not fit the policy asp'),
    ({'local_steps': 2}, 'config.local_steps must be 1'),
    ({'resources': {'GPU': -1}}, 'config.resources.GPU must be'),
    ({'skip_nonfinite': True}, 'config.skip_nonfinite must be False'),
  ],
)
def test_a_wrong_config_writes_nothing(fields, message, tmp_path):
  with pytest.raises(errors.ConfigError, match=message):
    trainer.run(config('stragglers:fastest', SMALL | fields), tmp_path / 'run')
  assert not os.listdir(tmp_path)
