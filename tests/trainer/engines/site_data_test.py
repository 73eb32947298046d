"""Sites that read their own files."""

import json
import pathlib

import numpy as np
import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer import training
from jax_dsgd.trainer.config import base, errors, loading
from jax_dsgd.trainer.engines import learner
from tests.trainer.engines.sites_test import with_outages

pytestmark = pytest.mark.usefixtures('emulated_ray')


def write(name, header, rows):
  pathlib.Path(name).write_text(header + rows * 20)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  monkeypatch.setenv('JAX_DSGD_CACHE', str(tmp_path / 'cache'))
  # The sample has the opposite rule, and each site has one class.
  write('sample.csv', 'u,v,y\n', '0,4,yes\n4,0,no\n')
  write('0.csv', 'u,v,y\n', '0,4,no\n1,3,no\n')
  write('1.csv', 'v,u,y\n', '0,4,yes\n1,3,yes\n')


def config(**fields):
  built = base.get_base()
  usual = {
    'runtime': 'ray',
    'workers': 2,
    'batch_size': 8,
    'steps': 20,
    'model': {'name': 'linear'},
    'algorithm': {'name': 'allreduce_sgd', 'learning_rate': 1.0},
    'dataset': {'name': 'arrays', 'path': 'sample.csv'},
    'site_data': ('0.csv', '1.csv'),
  }
  loading.override(built, usual | fields)
  return built


@pytest.mark.slow
def test_a_run_learns_from_the_sites_and_records_their_data(
  monkeypatch, caplog
):
  with_outages(monkeypatch, [(1, 0, 4)])
  assert trainer.run(config(min_sites=1), 'run')['accuracy_worst'] == 1
  assert np.all(
    trainer.load_params('run')['layer_0']['kernel'].argmax(1) == [1, 0]
  )
  record = json.loads(pathlib.Path('run/jax_dsgd_inputs.json').read_text())
  assert len({*record['sites'].values()}) == 2
  assert 'bit for bit' in training.check_replay(config(min_sites=1), 'run')

  with_outages(monkeypatch, [])
  with pytest.raises(
    errors.ConfigError, match='site_data must be .* to resume'
  ):
    trainer.run(config(steps=22, site_data=None), 'run')
  pathlib.Path('1.csv').rename('moved.csv')
  moved = config(steps=22, site_data=('0.csv', 'moved.csv'))
  assert trainer.run(moved, 'run')['members'] == 2

  # Other data end a resume, and keep a late site out.
  write('1.csv', 'v,u,y\n', '0,5,yes\n')
  with pytest.raises(errors.ConfigError, match=r'\[1\] must not change'):
    trainer.run(config(steps=30), 'run')
  with_outages(monkeypatch, [(1, 0, 24)])
  assert trainer.run(config(steps=30, min_sites=1), 'run')['members'] == 1
  assert 'site 1 cannot join this run: the fingerprint' in caplog.text


def test_a_run_does_not_finish_without_the_data_of_a_site(monkeypatch):
  with_outages(monkeypatch, [(1, 4, np.inf)])
  with pytest.raises(errors.ConfigError, match='only 1 of at least 2 sites'):
    trainer.run(config(), 'run')
  with_outages(monkeypatch, [])
  assert trainer.run(config(), 'run')['accuracy_worst'] == 1


@pytest.mark.parametrize('balance', [None, 2])
def test_a_site_needs_only_its_own_text(balance):
  write('sample.txt', '', 'sample')
  write('own.txt', '', 'zzzzzz')
  settings = config(
    dataset={'name': 'text', 'path': 'sample.txt', 'sequence_length': 4},
    model={'name': 'transformer', 'width': 8, 'depth': 1, 'heads': 1},
    site_data=('elsewhere.txt', 'own.txt'),
    balance=balance,
  )
  site = learner.of_config(settings.to_dict()).on_site(1)
  (inputs, _), _ = site.read(1, 3, (0, 1))
  assert inputs.tolist() == [[ord('z')] * 4] * (2 if balance else 4)
  assert site.takes_over is False


@pytest.mark.parametrize('feed', ['own_parts', 'global_order'])
def test_a_site_goes_on_in_its_epoch_after_a_change_of_workers(feed):
  rows = ''.join(f'{i * 7 % 40 / 3},0,no\n' for i in range(40))
  pathlib.Path('0.csv').write_text('u,v,y\n' + rows)

  def read(workers, steps, history=None):
    paths = ('0.csv', 'a', 'b', 'c')[:workers]
    settings = config(workers=workers, site_data=paths, feed={'name': feed})
    site = learner.of_config(settings.to_dict(), history).on_site(0)
    return np.vstack([site.read(0, i, (0,))[0][0] for i in steps]).tolist()

  later = read(4, range(3, 9), [[0, 8, 2], [3, 8, 4]])
  assert later == read(2, range(3, 6))


DLRM = {
  'model': {'name': 'dlrm', 'numbers': 1},
  'dataset': {'name': 'arrays', 'path': 'sample.csv', 'standardize': False},
  'site_data': ('large.csv', 'large.csv'),
}


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    ({'site_data': ('0.csv',)}, 'a path for each of 2 sites'),
    ({'site_data': ('0.csv', 'no.csv')}, r'site_data\[1\].*no.csv'),
    ({'site_data': ('0.csv', '0.csv')}, r'\[1\] must differ'),
    ({'takeover': True}, 'must be None with config.takeover'),
    ({'feed': {'name': 'drawn_clients', 'period': 2}}, 'weights the workers'),
    (DLRM, 'largest ids'),
  ],
)
def test_a_wrong_setup_is_one_line(fields, message):
  write('large.csv', 'u,v,y\n', '0,5,yes\n')
  with pytest.raises(errors.ConfigError, match=message) as error:
    trainer.run(config(**fields), 'run')
  assert '\n' not in str(error.value) and not pathlib.Path('run').exists()
