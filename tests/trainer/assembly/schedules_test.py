"""A run can be prolonged, and never trains at a learning rate of 0 in silence."""

import numpy as np
import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import schedules
from jax_dsgd.trainer.results import metrics
from tests.trainer import tiny

COSINE = {'name': 'cosine_decay_schedule', 'init_value': 0.5}


def train(workdir, rate, steps, **fields):
  algorithm = {'name': 'allreduce_sgd', 'learning_rate': rate}
  trainer.run(tiny.config(algorithm=algorithm, steps=steps, **fields), workdir)
  return trainer.load_params(workdir)['bias']


@pytest.mark.slow
def test_a_new_schedule_must_be_asked_for(tmp_path, caplog):
  short, long = (COSINE | {'decay_steps': x} for x in (3, 9))
  first = train(tmp_path, short, 3)
  assert 'is 0' not in caplog.text
  np.testing.assert_array_equal(train(tmp_path, short, 6), first)
  assert (
    'config.algorithm.learning_rate is 0 from step 3 of 6 on' in caplog.text
  )
  with pytest.raises(
    trainer.ConfigError, match='further with --config.new_schedule'
  ):
    train(tmp_path, long, 9)
  with pytest.raises(trainer.ConfigError, match='config.initial_weights'):
    train(tmp_path, 0.1, 9, new_schedule=True)
  with pytest.raises(trainer.ConfigError, match='config.seed must be 0'):
    train(tmp_path, long, 9, new_schedule=True, seed=1)
  last = train(tmp_path, long, 9, new_schedule=True)
  assert (
    last != first
  ).all() and 'changes from 0 to 0.125 at step 6' in caplog.text
  np.testing.assert_array_equal(train(tmp_path, long, 9), last)
  assert not metrics.read_config(str(tmp_path))['new_schedule']


@pytest.mark.slow
def test_a_schedule_without_a_length_follows_the_steps(tmp_path):
  for steps in (3, 6):
    explicit = COSINE | {'decay_steps': steps}
    np.testing.assert_array_equal(
      train(tmp_path / 'implicit', COSINE, steps),
      train(tmp_path / 'explicit', explicit, steps, new_schedule=True),
    )


def test_only_schedules_that_count_steps_follow_them():
  sgd = {'name': 'sgd', 'learning_rate': COSINE}
  rounds = {'name': 'fed_opt', 'learning_rate': dict(COSINE), 'outer': sgd}
  filled = schedules.following_steps({'algorithm': rounds, 'steps': 5})
  assert filled == rounds | {'learning_rate': COSINE | {'decay_steps': 5}}
  server = {'name': 'async_local_sgd', 'inner': sgd}
  assert schedules.following_steps({'algorithm': server, 'steps': 5}) == server


def test_a_long_decay_that_ends_with_the_run_does_not_warn(caplog):
  algorithm = {'name': 'allreduce_sgd', 'learning_rate': COSINE}
  schedules.warn({'algorithm': algorithm, 'steps': 10**6}, 0, None)
  assert not caplog.text


def test_a_step_without_a_target_is_no_part_of_the_logged_loss(tmp_path):
  algorithm = {'name': 'allreduce_sgd', 'learning_rate': 0.0}
  config = tiny.config(
    algorithm=algorithm, workers=1, batch_size=1, steps=48, log_every=48
  )
  summary = trainer.run(config, tmp_path)
  assert summary['loss'] == pytest.approx(summary['test_loss'], rel=0.15)
