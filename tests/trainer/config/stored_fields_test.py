"""Stored configs with fields that the trainer does not accept are migrated on reading."""

import pytest

from jax_dsgd import clusters, simulation, trainer
from jax_dsgd.trainer.assembly import jobs
from jax_dsgd.trainer.results import metrics

BY_BLOCK = {'name': 'trained_model_by_block', 'blocks': 2}


def stored(workdir, name, **fields):
  """Stores a config, and returns it as both readers see it."""
  metrics.save_config(workdir, trainer.load_config(name).to_dict() | fields)
  read = metrics.read_config(workdir)
  assert trainer.load_config(workdir / 'config.json').to_dict() == read
  return read


def test_each_worker_keeps_its_delay_and_local_steps(tmp_path):
  old = {
    'workers': 2,
    'batch_size': 8,
    'checkpoint_every': 4,
    'method': {'name': 'async_sgd', 'learning_rate': 0.1},
    'delays': [0.25, 2.0],
    'local_steps': [4, 1],
    'patience': 7.0,
  }
  metrics.save_config(tmp_path, old)
  settings = trainer.load_config(tmp_path / 'config.json').to_dict()
  setup = jobs.setup(settings)
  assert (setup.job.batch_size, settings['timeout']) == (8, 7.0)
  trace = simulation.simulate_events(setup.cluster, setup.policy, until=2.5)
  assert trace.worker[trace.pushes].tolist() == [0, 0, 1]
  assert trace.steps[trace.pushes].tolist() == [4, 4, 1]


def test_pipelines_ignored_local_steps_and_accumulation(tmp_path):
  layout = {'machines': [[0]], 'layers': [[1]], 'micro_batches': [2]}
  fields = {'local_steps': 2, 'accumulation': 2}
  read = stored(tmp_path, 'digits', pipelines=layout, **fields)
  assert (read['local_steps'], read['accumulation']) == (1, 1)
  assert stored(tmp_path, 'digits', **fields).items() >= fields.items()


@pytest.mark.parametrize(
  ('files', 'expected'),
  [(['checkpoints/4'], 1), (['checkpoints/4', 'journal.npz'], 2), ([], 2)],
  ids=['sites', 'policy', 'unknown'],
)
def test_only_sites_ignored_local_steps(files, expected, tmp_path):
  (tmp_path / 'checkpoints').mkdir()
  for name in files:
    (tmp_path / name).touch()
  read = stored(tmp_path, 'digits', runtime='ray', local_steps=2)
  assert read['local_steps'] == expected


def test_only_a_simulated_server_ignored_evaluation(tmp_path):
  cluster, file = clusters.uniform(2), tmp_path / 'trace.npz'
  simulation.simulate_rounds(cluster, simulation.bulk(), rounds=2).save(file)
  read = stored(tmp_path, 'stragglers:fastest', evaluation=BY_BLOCK)
  assert read['evaluation'] == BY_BLOCK
  simulation.simulate_events(cluster, simulation.asp(), until=2).save(file)
  read = stored(tmp_path, 'stragglers:asp', evaluation=BY_BLOCK)
  assert read['evaluation'] == {'name': 'trained_model'}


def test_a_server_on_ray_follows_local_steps_without_a_policy(
  tmp_path, emulated_ray
):
  fields = {'cluster': None, 'policy': None, 'local_steps': 3, 'steps': 2}
  config = trainer.load_config('asynchronous:async_local_sgd_smoke', fields)
  trainer.run(config, tmp_path)
  trace = simulation.EventTrace.load(tmp_path / 'trace.npz')
  assert trace.steps[trace.pushes].tolist() == [3, 3]
  assert metrics.read_config(tmp_path)['local_steps'] == 3
