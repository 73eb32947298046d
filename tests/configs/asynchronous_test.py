"""The config `asynchronous`, with emulated actors in place of Ray."""

import sys

import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer import training
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.engines import on_ray

METHODS = ('async_sgd', 'async_local_sgd', 'decoupled_diloco', 'dap_sgd', 'dgs')


def config(overrides=None):
  return trainer.load_config('asynchronous:smoke', overrides)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('method', METHODS)
def test_each_method_trains_and_replays(method, tmp_path, emulated_ray):
  config = trainer.load_config(f'asynchronous:{method}_smoke')
  assert trainer.run(config, tmp_path)['step'] == 12
  assert training.check_replay(config, str(tmp_path)).endswith('bit for bit')


@pytest.mark.parametrize(
  ('overrides', 'message'),
  [
    ({'cluster.law.seconds': -1.0}, '^config.cluster.law: .*got -1.0$'),
    ({'local_steps': 0}, '^config.local_steps must be'),
    ({'workers': 0}, '^config.workers must be'),
    (
      {'algorithm.name': 'dsg'},
      "^config.algorithm.name must be .*'dgs'.* got 'dsg'",
    ),
    ({'algorithm.fraction': 2.0}, '^config.algorithm: .*2'),
    (
      {'dataset.name': 'digit'},
      "^config.dataset.name must be .*got 'digit' .*'digits'",
    ),
  ],
)
def test_a_wrong_config_raises_before_anything_starts(
  overrides, message, tmp_path, emulated_ray
):
  with pytest.raises(trainer.ConfigError, match=message):
    trainer.run(config(overrides), tmp_path / 'run')
  assert not (tmp_path / 'run').exists()


def test_a_config_for_another_runtime_raises(tmp_path):
  with pytest.raises(trainer.ConfigError, match="config.runtime must be 'ray'"):
    on_ray.run(base.get_base(), str(tmp_path))


def test_without_ray_the_extra_is_named(tmp_path, monkeypatch):
  monkeypatch.setitem(sys.modules, 'ray', None)
  message = r"^ray is not installed: pip install 'jax-dsgd\[async\]"
  with pytest.raises(trainer.ConfigError, match=message):
    trainer.run(config(), tmp_path)


def test_an_unfinished_run_has_nothing_to_replay(tmp_path):
  with pytest.raises(trainer.ConfigError, match='must hold a finished run'):
    training.check_replay(config(), str(tmp_path))


@pytest.mark.slow
def test_a_model_that_is_not_finite_is_not_saved(tmp_path, emulated_ray):
  diverging = config({'algorithm.learning_rate': 1e30, 'log_every': 12})
  with pytest.raises(FloatingPointError, match='not finite'):
    trainer.run(diverging, tmp_path)
  assert not list(tmp_path.glob('checkpoints/*'))
