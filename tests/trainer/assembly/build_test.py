import numpy as np
import pytest

from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import base, errors


def _config(**fields):
  config = base.get_base()
  with config.unlocked():
    for name, value in fields.items():
      config[name] = value
  return config


CHOCO = {
  'name': 'choco_sgd',
  'learning_rate': 0.1,
  'topology': {'name': 'ring'},
  'compressor': {'name': 'top_k', 'fraction': 0.1},
  'consensus_rate': 0.3,
}


def test_objects_are_those_of_the_config():
  built = build.experiment(
    _config(workers=4, batch_size=64, model={'name': 'mlp', 'hidden': (5,)})
  )
  assert built.workers.count == 4
  assert built.task.data.inputs.shape == (1438, 8, 8, 1)
  indices = built.feed.indices(0)
  assert indices.shape == (1, 4, 16)
  assert len(np.unique(indices)) == 64


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    (
      {'algorithm': {**CHOCO, 'compressor': {'name': 'top_k', 'fracton': 0.1}}},
      "^config.algorithm.compressor.fracton: an argument of top_k must be 'fraction' or 'k', "
      "got 'fracton'",
    ),
    (
      {'algorithm': {**CHOCO, 'topology': {'name': 'rng'}}},
      r"^config.algorithm.topology.name must be .*'complete', .* got 'rng' "
      r"\(did you mean 'ring'\?\)$",
    ),
    (
      {
        'algorithm': {
          **CHOCO,
          'topology': {'name': 'torus', 'rows': 2, 'columns': 3},
        }
      },
      r'^config.algorithm.topology must have config.workers=8 nodes, got .*torus.* with 6$',
    ),
    (
      {'algorithm': {**CHOCO, 'topology': 'ring'}},
      "^config.algorithm.topology must .*got 'ring'$",
    ),
    (
      {'algorithm': {k: v for k, v in CHOCO.items() if k != 'consensus_rate'}},
      r"^config.algorithm must set the argument 'consensus_rate' of choco_sgd$",
    ),
    (
      {
        'algorithm': {
          **CHOCO,
          'compressor': {'name': 'top_k', 'fraction': 20.0},
        }
      },
      r'^config.algorithm.compressor: .*fraction must be .*, got 20.0 .*0.05',
    ),
    (
      {'algorithm': {'name': 'allreduce', 'learning_rate': 0.1}},
      r"^config.algorithm.name must be .*got 'allreduce' \(did you mean 'allreduce_sgd'\?\)$",
    ),
    (
      {'algorithm': {'name': 'allreduce_sgd', 'learning_rate': 'fast'}},
      "^config.algorithm.learning_rate must .*got 'fast'$",
    ),
    (
      {'algorithm': {**CHOCO, 'axis_name': 'w'}},
      r"^config.algorithm.axis_name: an argument of choco_sgd must be .*got 'axis_name'",
    ),
    (
      {'algorithm': {'learning_rate': 0.1}},
      r"^config.algorithm must be \{'name'",
    ),
    (
      {'model': {'name': 'mlp', 'hiden': (3,)}},
      "^config.model.hiden: .*'hidden', 'embedding' or 'dropout', got 'hiden'",
    ),
    (
      {'model': {'name': 'transformer'}},
      r'^config.model: .*transformer.*tokens',
    ),
    (
      {'split': {'name': 'dirichlet', 'alpha': -1.0}},
      r'^config.split: .*alpha must be',
    ),
    (
      {
        'dataset': {'name': 'quadratics', 'clients': 4},
        'split': {'name': 'by_client'},
      },
      r'^config.split: .*4 .*8',
    ),
    ({'batch_size': 100}, r'^config.batch_size: .*100.*96'),
    (
      {'runtime': 'mash'},
      "^config.runtime must be 'emulate', 'mesh', .*, got 'mash'",
    ),
    ({'runtime': 'mesh', 'workers': 16}, r'^config.runtime: .*16'),
    ({'workers': 0}, r'^config.workers must be an integer >= 1, got 0$'),
    ({'log_every': 0}, r'^config.log_every must be '),
    ({'seed': -1}, r'^config.seed must be '),
    (
      {'log_evry': 5},
      "^a field of config must be .*got 'log_evry' .*'log_every'",
    ),
  ],
)
def test_wrong_configs_are_refused_by_field(fields, message):
  with pytest.raises(errors.ConfigError, match=message) as caught:
    build.experiment(_config(**fields))
  assert '\n' not in str(caught.value)


def test_missing_data_says_what_to_install(monkeypatch, tmp_path):
  monkeypatch.setattr(
    'jax_dsgd.trainer.data.datasets._FASHION_SYSTEM', str(tmp_path)
  )
  monkeypatch.setenv('HOME', str(tmp_path))
  monkeypatch.delenv('JAX_DSGD_DATA', raising=False)
  with pytest.raises(
    errors.ConfigError, match='^config.dataset: .*dataset-fashion-mnist'
  ) as caught:
    build.experiment(_config(dataset={'name': 'fashion_mnist'}))
  assert '\n' not in str(caught.value)


def test_a_field_that_is_gone_is_named():
  config = base.get_base()
  with config.unlocked():
    del config['split']
  with pytest.raises(
    errors.ConfigError, match="^config must have the field 'split'$"
  ):
    build.experiment(config)


def test_skip_nonfinite_wraps_the_whole_chain():
  import jax.numpy as jnp

  built = build.experiment(_config(skip_nonfinite=True))
  assert built.tx.init(jnp.zeros(2)).skipped == 0


def test_each_device_runs_the_algorithm_on_its_own_shard():
  import jax

  sharded = {'workers': 2, 'runtime': 'mesh', 'shards': 4, 'per_shard': True}
  algorithm = {'name': 'ef_sign_sgd', 'learning_rate': 0.1}
  built = build.experiment(_config(**sharded, algorithm=algorithm))
  params = jax.eval_shape(built.workers.replicate, built.shapes)
  state = jax.eval_shape(built.workers.spmd(built.tx.init), params)
  whole = built.shapes['layer_0']['kernel'].shape
  residual = state[-1].memory.residual['layer_0']['kernel']
  assert residual.shape[:2] == (2, 4)
  assert np.prod(residual.shape[2:]) == np.prod(whole) // 4


def test_a_method_that_cannot_run_on_shards_is_an_error_of_the_config():
  sharded = {'workers': 2, 'runtime': 'mesh', 'shards': 4, 'per_shard': True}
  algorithm = {
    'name': 'distributed_muon',
    'learning_rate': 0.1,
    'hidden': '*kernel',
  }
  with pytest.raises(errors.ConfigError, match='^config.per_shard: .*whole'):
    build.experiment(_config(**sharded, algorithm=algorithm))


def test_shards_need_a_mesh_that_has_some():
  with pytest.raises(
    errors.ConfigError, match='^config.per_shard: .*more axes'
  ):
    build.experiment(_config(per_shard=True))


def test_a_mesh_that_leaves_a_process_idle_is_refused(monkeypatch):
  monkeypatch.setattr('jax.process_count', lambda: 2)
  config = base.get_base()
  config.update(workers=2, runtime='mesh')
  with pytest.raises(errors.ConfigError, match='devices of all 2 processes'):
    build.experiment(config)
