"""Meta-training on tiny tasks, with one on each of eight devices."""

import dataclasses
import json
import pathlib
import shutil

import jax
import numpy as np
import pytest

from experiments import records
from experiments.meta import compare, rounds, tasks, train, tuning
from jax_dsgd import learned
from jax_dsgd.trainer.config import errors, loading
from jax_dsgd.trainer.data import synthetic
from jax_dsgd.trainer.results import metrics

CONFIG = str(pathlib.Path(__file__).parents[3] / 'configs' / 'lopt_a.py')


def broken_if_odd(seed):
  """Quadratics whose losses are not numbers, for every second seed."""
  data = synthetic.quadratics(clients=1, dimension=4, examples=8, seed=seed)
  targets = data.targets * np.float32(np.nan if seed % 2 else 1)
  return dataclasses.replace(data, targets=targets)


@pytest.mark.slow
def test_continues_and_drops_what_is_not_finite(tmp_path):
  config = loading.load(CONFIG).get_config('smoke')
  name = f'{broken_if_odd.__module__}:{broken_if_odd.__name__}'
  config.tasks.quadratics.dataset = {'name': name}
  config.update(step_scale=0.03, size_scale=0.1, log_offset=0.1)
  summary = train.run(config, str(tmp_path))
  assert summary['steps'] == 4
  assert 0 < summary['dropped'] < 4 * 8  # of eight pairs in each step
  assert summary['loss'] > 0
  assert (tmp_path / 'report.png').is_file()
  theta = np.load(tmp_path / 'theta.npz')
  assert all(np.isfinite(x).all() for x in theta.values())
  assert theta['scales'].tolist() == [config.step_scale, config.size_scale]
  assert train.run(config, str(tmp_path)) == summary

  # As if it had been stopped after its second step.
  (tmp_path / metrics.SUMMARY).unlink()
  shutil.rmtree(tmp_path / 'checkpoints' / '4')
  again = train.run(config, str(tmp_path))
  assert again['loss_quadratics'] == summary['loss_quadratics']
  assert [line['step'] for line in metrics.read(str(tmp_path))] == [2, 4]
  for name, x in np.load(tmp_path / 'theta.npz').items():
    np.testing.assert_array_equal(x, theta[name])


def test_comparison_tries_every_setting():
  """On one example, whose batches are all equal: local SGD is then SGD."""
  spec = {
    'dataset': {
      'name': 'quadratics',
      'clients': 1,
      'dimension': 2,
      'examples': 1,
    },
    'model': {'name': 'linear'},
    'learning_rate': 0.5,
    'batch_size': 3,
  }
  family = rounds.family(spec, seeds=[5, 6], models=2)
  settings = {'workers': 2, 'period': 2, 'rounds': 3, 'seeds': 2}
  method = {'name': 'local_sgd', 'learning_rate': (0.1, 0.2)}
  result = compare.measure(settings, family, method)
  assert result.settings == ['learning_rate 0.1', 'learning_rate 0.2']
  assert result.link_bytes == 8
  for i, rate in enumerate((0.1, 0.2)):
    for seed in range(2):
      a = family.data.inputs[seed, 0]
      b = family.data.targets[seed, 0]
      x = np.ravel(jax.tree.leaves(family.data.models)[0][seed])
      losses = []
      for _ in range(6):
        losses.append(0.5 * (a @ x - b) ** 2)
        x = x - rate * a * (a @ x - b)
      expected = np.reshape(losses, (3, 2)).mean(1)
      np.testing.assert_allclose(result.losses[i, seed], expected, rtol=1e-5)


@pytest.mark.slow
def test_images_and_text_are_tasks_too():
  """Their meta-step is traced, not run."""
  settings = loading.load(CONFIG).get_config('images_and_text').to_dict()
  for task in ('clothes', 'convolutions'):
    settings['tasks'][task]['dataset'] = {'name': 'digits'}
  made = train.program(settings)
  state = jax.eval_shape(made.init, made.data)
  new_state, losses = jax.eval_shape(made.advance, state, made.data, 0, 1)
  assert new_state == state
  assert losses.keys() == {'clothes', 'convolutions', 'characters'}


@pytest.mark.parametrize('method', ['lopt_a', 'lagg_a'])
@pytest.mark.parametrize('suffix', ['', '_v2', '_fashion'])
def test_shipped_weights_have_the_config_of_their_variant(method, suffix):
  """So a released workdir also resumes with its command."""
  settings = loading.load(CONFIG).get_config(method + suffix).to_dict()
  folder = records.ROOT / 'jax_dsgd' / 'learned' / 'trained' / (method + suffix)
  stored = (folder / 'config.json').read_text()
  stored = stored.replace('experiments.meta_tasks:', 'experiments.meta.tasks:')
  assert json.loads(json.dumps(settings)) == json.loads(stored)


def test_lagg_a_starts_from_the_weights_of_lopt_a():
  settings = loading.load(CONFIG).get_config('lagg_a_v2').to_dict()
  kernel = train._first_theta(settings)['layer_0']['kernel']
  of_mean = learned.trained_theta('lopt_a_v2')['layer_0']['kernel']
  np.testing.assert_allclose(np.sum(kernel[:8], 0), of_mean[0], atol=1e-6)
  np.testing.assert_array_equal(kernel[8:], of_mean[1:])
  for wrong, message in (
    ({'start_from': 'lopt_a'}, 'must be those of config.start_from'),
    ({'start_from': 'lagg_a_v2', 'displacements': 1}, 'got weights for 8'),
  ):
    with pytest.raises(errors.ConfigError, match=message):
      train._first_theta(settings | wrong)


def test_search_leaves_the_grid_and_avoids_divergence():
  def loss(point):
    rate, momentum = point
    distance = np.log(rate / 5.6) ** 2 + np.log((1 - momentum) / 0.025) ** 2
    return np.nan if rate == 0.5 else distance

  grid = {'slow_rate': (0.5, 1.0), 'slow_momentum': (0.6, 0.8)}
  assert tuning.search(loss, grid) == pytest.approx((4 * 2**0.5, 0.975))


def test_images_shrink_as_by_bilinear_resizing():
  images = np.random.default_rng(0).uniform(-1, 1, (2, 28, 28, 1))
  expected = jax.image.resize(images, (2, 8, 8, 1), 'bilinear', antialias=False)
  np.testing.assert_allclose(
    2 * tasks._shrink(images) - 1, expected.reshape(2, 64), atol=1e-5
  )


@pytest.mark.slow
def test_published_losses_of_the_shipped_weights(tmp_path, monkeypatch):
  """Reruns two cells, and then resumes without training."""
  settings = loading.load(CONFIG).get_config('results').to_dict()
  settings['tasks'] = {'digits': settings['tasks']['digits']}
  weights = ('lopt_a', 'lopt_a_v2')
  settings['methods'] = {x: settings['methods'][x] for x in weights}
  results = compare.compare(settings, str(tmp_path))
  for name in weights:
    published = records.read('learned_mean').cell(name, 'digits')
    mean = np.mean(results['digits'][name]['mean'])
    assert mean == pytest.approx(np.mean(published), abs=np.std(published))

  monkeypatch.setattr(tuning, 'trainer', None)
  assert compare.compare(settings, str(tmp_path)) == results


OLD_DATASET = {'name': 'experiments.meta_tasks:small_fashion_mnist'}


def test_a_run_that_names_an_earlier_path_is_the_same_run(tmp_path):
  config = loading.load(CONFIG).get_config('lopt_a_fashion')
  stored = config.to_dict()
  (task,) = stored['tasks'].values()
  assert task['dataset']['name'] != OLD_DATASET['name']
  task['dataset'] |= OLD_DATASET
  metrics.save_config(str(tmp_path), stored)
  assert (
    metrics.finished(str(tmp_path), config.to_dict()) is None
  )  # It resumes.
  metrics.save(str(tmp_path), metrics.SUMMARY, {'steps': config.steps})
  assert train.run(config, str(tmp_path))['steps'] == config.steps


@pytest.mark.parametrize('module', ['meta_tasks', 'meta.tasks'])
def test_a_comparison_reuses_results_under_an_earlier_path(module, tmp_path):
  shared = {
    'workers': 2,
    'period': 2,
    'rounds': 5,
    'seeds': 1,
    'tuning_seeds': 1,
  }
  method = {'name': 'local_sgd'}
  key = [shared | {'dataset': OLD_DATASET}, method, 0]
  result = dict.fromkeys(['mean', 'final', 'test'], [1.0])
  result |= {'settings': ['', ''], 'link_bytes': 8}
  saved = {json.dumps(key, sort_keys=True): result}
  (tmp_path / 'results.json').write_text(json.dumps(saved))
  task = {'dataset': {'name': f'experiments.{module}:small_fashion_mnist'}}
  settings = shared | {'tasks': {'a': task}, 'methods': {'b': method}}
  assert compare.compare(settings, str(tmp_path)) == {'a': {'b': result}}
