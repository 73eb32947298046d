"""`config.start_from` continues a run under another method."""

import shutil

import numpy as np
import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.results import metrics, weights
from tests.trainer import tiny

RATE = {'name': 'cosine_decay_schedule', 'init_value': 0.1, 'decay_steps': 9}
ADAMW = tiny.ADAMW | {'learning_rate': RATE}


def run(workdir, name=None, optimizer=ADAMW, **fields):
  config = tiny.config(
    **{'clip_norm': 1.0, 'frozen': 'bias', 'steps': 7} | fields
  )
  config.algorithm = (
    {'name': name, 'optimizer': optimizer}
    if name
    else {'name': 'data_parallel', 'inner': optimizer}
  )
  return trainer.run(config, workdir)


@pytest.fixture(scope='module')
def dense(tmp_path_factory):
  folder = str(tmp_path_factory.mktemp('dense'))
  run(folder, steps=3)
  return folder


@pytest.mark.sampled
@pytest.mark.parametrize('name', base.CALLS)
def test_on_one_worker_two_switches_change_nothing(name, dense, tmp_path):
  first, second, third = (str(tmp_path / x) for x in 'abc')
  shutil.copytree(dense, first)
  run(second, name, workers=1, steps=5, start_from=first)
  run(third, start_from=second)
  run(first)
  assert [x['step'] for x in metrics.read(third)] == [7]
  found = weights.of_run(third)
  for leaf, read in weights.of_run(first).items():
    np.testing.assert_allclose(found[leaf](), read(), atol=1e-4)


@pytest.mark.slow
def test_on_shards_it_resumes_when_its_source_is_gone(dense, tmp_path):
  source = str(shutil.copytree(dense, tmp_path / 'source'))
  fields = {
    'start_from': source,
    'runtime': 'mesh',
    'shards': 2,
    'skip_nonfinite': True,
  }
  whole = run(tmp_path / 'whole', 'local_steps', **fields)
  run(tmp_path / 'parts', 'local_steps', steps=5, **fields)
  shutil.rmtree(source)
  assert (
    run(tmp_path / 'parts', 'local_steps', **fields)['test_loss']
    == whole['test_loss']
  )


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    ({'seed': 1}, 'config.seed must be 0'),
    ({'steps': 3}, 'config.steps must be > 3'),
    ({'optimizer': tiny.ADAMW}, 'of the same optimizer'),
    ({'frozen': None}, 'must have the leaf.*bias'),
    ({'model.width': 4}, 'config.start_from: leaf .* shape'),
    ({'start_from': 'nowhere'}, 'config.start_from: nowhere must'),
  ],
)
def test_a_run_that_does_not_fit_writes_nothing(
  fields, message, dense, tmp_path
):
  with pytest.raises(trainer.ConfigError, match=message):
    run(tmp_path / 'new', **{'start_from': dense} | fields)
  assert not (tmp_path / 'new').exists()
