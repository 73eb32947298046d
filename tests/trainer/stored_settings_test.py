"""Stored configs and sweeps keep their settings when defaults and names change."""

import inspect
import json

import pytest

from jax_dsgd import algorithms, trainer
from jax_dsgd.trainer import sweeps
from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.results import metrics

SGD = {'name': 'sgd', 'learning_rate': 0.1}


def in_a_group(algorithm):
  return {'name': 'partition', 'leaves': {'own': '*'}, 'own': algorithm}


def settings_with(algorithm):
  return trainer.load_config('digits', {'algorithm': algorithm}).to_dict()


def read_both_ways(folder):
  """Returns the stored algorithm, which a workdir and `--config` must agree on."""
  loaded = trainer.load_config(folder / 'config.json').to_dict()['algorithm']
  assert metrics.read_config(str(folder))['algorithm'] == loaded
  return loaded


@pytest.mark.parametrize('prefix', ['', 'jax_dsgd.algorithms:'])
@pytest.mark.parametrize('name', ['lopt_a', 'lagg_a'])
def test_a_stored_run_without_theta_keeps_the_earlier_default(
  name, prefix, tmp_path
):
  settings = settings_with(in_a_group({'name': prefix + name}))
  (tmp_path / 'config.json').write_text(json.dumps(settings))
  assert read_both_ways(tmp_path)['own']['theta'] == name
  with pytest.raises(trainer.ConfigError, match=f"theta must be '?{name}\\b"):
    metrics.finished(str(tmp_path), settings)

  settings['algorithm']['own']['theta'] = name
  assert metrics.finished(str(tmp_path), settings) is None


@pytest.mark.parametrize('name', ['lopt_a', 'lagg_a'])
def test_a_new_run_stores_the_theta_that_it_uses(name, tmp_path):
  theta = inspect.signature(getattr(algorithms, name)).parameters['theta']
  settings = settings_with(in_a_group({'name': name}))
  metrics.save_config(str(tmp_path), settings)
  assert read_both_ways(tmp_path)['own']['theta'] == theta.default
  assert metrics.finished(str(tmp_path), settings) is None


@pytest.mark.parametrize(
  'recipe',
  [
    {'name': 'compressed_updates'},
    {'name': 'jax_dsgd.algorithms:sparse_updates'},
    {'name': 'majority_vote', 'learning_rate': 0.1},
    {'name': 'gossip', 'topology': {'name': 'ring'}},
  ],
  ids=lambda x: x['name'],
)
def test_only_a_stored_config_names_a_retired_recipe(recipe, tmp_path):
  def construct(algorithm):
    context = {'axis_name': 'workers', 'n': 4}
    return names.construct('algorithm', algorithm, field='x', context=context)

  settings = settings_with(in_a_group(recipe | {'inner': SGD}))
  (tmp_path / 'config.json').write_text(json.dumps(settings))
  assert construct(read_both_ways(tmp_path)['own']).update
  with pytest.raises(trainer.ConfigError):
    construct(settings['algorithm']['own'])


def test_the_method_gossip_is_not_taken_for_the_recipe(tmp_path):
  method = {'name': 'gossip', 'optimizer': SGD}
  metrics.save_config(str(tmp_path), settings_with(method))
  assert read_both_ways(tmp_path) == method


@pytest.mark.parametrize('trial', ['', ',lr=0.01'])
@pytest.mark.parametrize(
  ('config', 'number', 'earlier'),
  [
    ('local_updates', 7, '08_variant=sign_momentum_tuned'),
    ('async_local_sgd', 1, '01_variant=naive_grace'),
    ('async_local_sgd', 6, '06_variant=delayed_dylu_40_grace'),
  ],
)
def test_a_sweep_finds_the_folder_of_a_renamed_variant(
  config, number, earlier, trial, tmp_path
):
  run = sweeps.settings(config)[number]
  run = run._replace(name=run.name.replace('/', f'{trial}/'))
  assert run.folder(str(tmp_path)) == str(tmp_path / run.name)
  (tmp_path / f'{earlier}{trial}').mkdir()
  assert run.folder(str(tmp_path)) == f'{tmp_path}/{earlier}{trial}/seed=0'
  (tmp_path / run.name).mkdir(parents=True)
  assert run.folder(str(tmp_path)) == str(tmp_path / run.name)
