"""A config takes the user's loss, metrics, targets and Linen model, and ends in a table."""

import io

import chex
import jax
import numpy as np
import optax
import pandas as pd
import pytest
from flax import linen as nn
from flax import nnx

from jax_dsgd import trainer
from jax_dsgd.trainer import models, sweeps
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data import arrays, readers
from jax_dsgd.trainer.results import papers, report
from tests.trainer import tiny

X = np.random.default_rng(0).standard_normal((205, 4), 'f4')
TARGETS = {
  'vectors': 2 * X[:, :3],
  'labels': X[:, :3] > 0,
  'classes': X.argmax(1),
}


def data(kind):
  return arrays.from_arrays(X, TARGETS[kind])


def distance(outputs, targets):
  return abs(outputs - targets).sum(1)


def mean_distance(outputs, targets):
  return distance(outputs, targets).mean()


def scores(outputs, targets):
  return {'signs': (outputs > 0) == (targets > 0)}


def narrow():
  return models.from_module(nn.Dense(3), outputs=3, inputs=X[:1])


def config_of(kind='vectors', **fields):
  given = {
    'dataset': {'name': f'{__name__}:data', 'kind': kind},
    'model': {'name': 'linear'},
    'steps': 60,
  }
  return tiny.config(**given | fields)


@pytest.mark.parametrize(
  ('kind', 'loss', 'referee'),
  [
    ('vectors', None, optax.l2_loss),
    ('vectors', f'{__name__}:distance', distance),
    ('labels', None, optax.sigmoid_binary_cross_entropy),
  ],
)
def test_the_loss_is_trained_and_the_metrics_are_means(
  kind, loss, referee, tmp_path
):
  config = config_of(
    kind, loss=loss, metrics=f'{__name__}:scores', accumulation=2
  )
  summary, task = trainer.run(config, tmp_path), build.experiment(config).task
  params = trainer.load_params(tmp_path)
  x, y = task.data.test_inputs, task.data.test_targets
  outputs = x @ params['layer_0']['kernel']
  expected = pytest.approx(float(referee(outputs, y).mean()), rel=1e-5)
  assert (
    summary['test_loss']
    == expected
    == float(task.loss(params, (x, y), {}, None)[0])
  )
  assert (
    0.85
    < summary['test_signs']
    == pytest.approx(scores(outputs, y)['signs'].mean())
  )


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    (
      {'loss': f'{__name__}:mean_distance'},
      'config.loss must return one value per example',
    ),
    ({'metrics': f'{__name__}:distance'}, 'config.metrics must return a dict'),
    ({'loss': 'huber'}, "config.loss must be 'package.module:function'"),
    (
      {'kind': 'classes', 'model': {'name': f'{__name__}:narrow'}},
      '4 outputs for the label 3',
    ),
  ],
)
def test_a_mistake_is_named_before_training(fields, message, tmp_path):
  with pytest.raises(trainer.ConfigError, match=message):
    trainer.run(config_of(**fields), tmp_path / 'run')
  assert not (tmp_path / 'run').exists()


def test_a_divergence_names_the_field_of_the_learning_rate(tmp_path):
  config = config_of(**{'algorithm.inner.learning_rate': 1e9})
  with pytest.raises(
    FloatingPointError, match='config.algorithm.inner.learning_rate'
  ):
    trainer.run(config, tmp_path)


def test_rounds_without_a_mean_are_refused_and_the_advice_ends_that():
  def rounds(outer):
    spec = {
      'name': 'local_steps',
      'inner': tiny.ADAMW,
      'period': 4,
      'outer': outer,
    }
    return build.experiment(config_of(algorithm=spec))

  with pytest.raises(errors.ConfigError, match='unsent.*mean_over'):
    rounds(sgd := {'name': 'sgd', 'learning_rate': 0.7})
  rounds({'name': 'chain', 'args': [{'name': 'mean_over'}, sgd]})


class Network(nn.Module):
  @nn.compact
  def __call__(self, x, train):
    x = nn.BatchNorm(not train)(nn.Dense(8)(x))
    return nn.Dense(3)(nn.Dropout(0.5, deterministic=not train)(x))


def test_a_linen_model_has_its_own_statistics_and_dropout():
  model = models.from_module(Network(), outputs=3, inputs=X[:1])
  keys = jax.random.split(jax.random.key(0))
  params, stats = jax.jit(model.init)(keys[0]), model.init_stats()
  (first, new), (second, _) = (
    jax.jit(model.train)(params, X, stats, x) for x in keys
  )
  assert abs(first - second).max() > 0.1
  variables = {'params': params['linen'], 'batch_stats': stats['linen']}
  _, expected = Network().apply(variables, X, True, rngs=keys[0], mutable=True)
  chex.assert_trees_all_close(new['linen'], expected['batch_stats'], atol=1e-6)
  chex.assert_trees_all_close(
    model.apply(params, X, new), Network().apply(expected, X, False), atol=1e-5
  )
  for wrong in (Network(), lambda rngs: Network()):
    with pytest.raises(ValueError, match='Linen module'):
      models.from_module(wrong, outputs=3)


def test_a_module_that_the_user_has_bridged_works_too():
  model = models.from_module(
    lambda rngs: nnx.bridge.ToNNX(nn.Dense(3), rngs).lazy_init(X), outputs=3
  )
  params = model.init(jax.random.key(0))
  np.testing.assert_allclose(
    model.apply(params, X), X @ params['kernel'], atol=1e-5
  )


def test_prices_raise_unless_the_user_has_chosen(tmp_path):
  frame = pd.DataFrame(
    {'size': X[:, 0], 'price': np.int32(900 * np.exp(X[:, 0]))}
  )
  pd.concat([frame] * 5).to_csv(path := str(tmp_path / 'a.csv'), index=False)
  with pytest.raises(ValueError, match='classes.*regression=True'):
    readers.arrays(path)
  (sparse := tmp_path / 'a').write_text(
    ''.join(f'{x} 1:1\n' for x in frame.price)
  )
  with pytest.raises(ValueError, match='classes.*regression=True'):
    readers.libsvm(str(sparse))
  assert readers.libsvm(str(sparse), regression=False).outputs > 100
  assert readers.libsvm(str(sparse), version=1).outputs > 100
  assert readers.arrays(path, version=2).outputs > 100
  assert readers.arrays(path, regression=True).outputs == 1
  assert readers.arrays(path, regression=False).outputs > 100
  assert arrays.from_arrays(X, np.arange(205)).outputs == 205


def test_a_partition_named_dev_is_a_column_unless_it_is_a_split(tmp_path):
  def read(other):
    frame = pd.DataFrame(
      {'a': X[:, 0], 'env': np.where(X[:, 1] > 0, 'dev', other), 'y': X[:, 2]}
    )
    frame.to_parquet(tmp_path / other, partition_cols=['env'])
    return readers.arrays(str(tmp_path / other))

  assert read('prod').inputs.shape == (164, 3)
  with pytest.raises(ValueError, match='one split'):
    read('train')


@pytest.mark.parametrize('name', ['\t=1+1', '\r=1+1', '@sum'])
def test_a_name_is_no_formula(name):
  assert f"'{name}" in papers.as_csv([{'run': name}])


def test_tables_keep_digits_and_names():
  row = {
    'run': '=a_b & 5%',
    'loss': report.spread('', np.array([0.123456, 0.2])),
    'MB': report.megabytes(np.array([3830.0])),
  }
  read = pd.read_csv(io.StringIO(papers.as_csv([row]))).iloc[0].tolist()
  assert read[:4] == pytest.approx(
    ["'=a_b & 5%", 0.161728, 0.076544 / 2**0.5, 0.00383]
  )
  assert r'=a\_b \& 5\% & 0.16 $\pm$ 0.05 & 0.00383 \\' in papers.as_latex(
    [row]
  )


def test_a_sweep_writes_for_a_paper_and_keeps_the_users_files(tmp_path):
  (tmp_path / 'table.csv').write_text('mine')
  config = config_of(metrics=f'{__name__}:scores')
  sweeps.run(
    [sweeps.Setting(name='00_$a^$', variant=None, overrides={}, config=config)],
    str(tmp_path),
  )
  assert (tmp_path / 'table.csv').read_text() == 'mine'
  assert r'test\_signs' in (tmp_path / 'table.tex').read_text()
  assert (tmp_path / 'compare.pdf').exists()
