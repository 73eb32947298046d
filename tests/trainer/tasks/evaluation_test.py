"""Evaluation: of the model that the config names, on its part of the test set, changing nothing."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import base, errors
from jax_dsgd.trainer.data import synthetic
from jax_dsgd.trainer.engines import spmd
from jax_dsgd.trainer.tasks import evaluation

BLOCKED = {
  'name': 'mm_psgd',
  'learning_rate': 0.5,
  'period': 2,
  'block': {'name': 'in_turn', 'rounds': 2, 'blocks': 2},
  'blocks': 2,
}


def _config(**fields):
  config = base.get_base()
  config.update(workers=3, batch_size=48, steps=16, log_every=8)
  config.model = {'name': 'linear', 'bias': True}
  config.feed = {'name': 'class_blocks', 'steps': 4, 'number': 2}
  with config.unlocked():
    for name, value in fields.items():
      config[name] = value
  return config


def _trained(**fields):
  experiment = build.experiment(_config(**fields))
  parts = spmd.program(experiment)
  rows, _ = parts.advance(parts.init(), parts.feed(0), 8)
  return experiment.task.data, rows, parts.evaluate(rows)


def _accuracy(params, dataset, members):
  layer = jax.tree.map(np.asarray, params)['layer_0']
  scores = (
    dataset.test_inputs[members].reshape(-1, 64) @ layer['kernel']
    + layer['bias']
  )
  return np.mean(scores.argmax(1) == dataset.test_targets[members])


def test_each_block_is_answered_by_its_model():
  dataset, rows, measures = _trained(
    algorithm=BLOCKED, evaluation={'name': 'block_models', 'blocks': 2}
  )
  halves = [
    np.flatnonzero((dataset.test_targets >= 5) == upper)
    for upper in (False, True)
  ]
  models = rows['state'].models
  for k, members in enumerate(halves):
    own = jax.tree.map(lambda x: x[0, k], models)  # noqa: B023
    expected = _accuracy(own, dataset, members)
    assert measures[f'accuracy_part{k}'] == pytest.approx(expected, abs=1e-6)
  whole = sum(measures[f'accuracy_part{k}'] * halves[k].size for k in range(2))
  assert measures['accuracy'] == pytest.approx(
    whole / dataset.test_targets.size
  )
  # Alike after a round
  assert measures['accuracy_worst'] == pytest.approx(measures['accuracy'])


def test_the_trained_model_is_measured_by_block():
  local = {'name': 'local_sgd', 'learning_rate': 0.5, 'period': 2}
  dataset, rows, by_block = _trained(
    algorithm=local, evaluation={'name': 'trained_model_by_block', 'blocks': 2}
  )
  _, _, whole = _trained(algorithm=local)
  assert by_block['accuracy'] == pytest.approx(whole['accuracy'])
  assert by_block['test_loss'] == pytest.approx(whole['test_loss'], rel=1e-5)
  assert not any('part' in name for name in whole)
  model = jax.tree.map(lambda x: x[0], rows['params'])
  upper = np.flatnonzero(dataset.test_targets >= 5)
  assert by_block['accuracy_part1'] == pytest.approx(
    _accuracy(model, dataset, upper), abs=1e-6
  )


def test_two_classes_have_a_normalized_entropy():
  """It is 1 for a model that knows the mean alone, and the worst one is the largest."""
  fields = {'dataset': {'name': 'logistic'}, 'feed': {'name': 'own_parts'}}
  parts = spmd.program(build.experiment(_config(**fields)))
  rows = parts.init()
  targets = synthetic.logistic().test_targets
  odds = np.log(targets.mean() / (1 - targets.mean()))
  biases = np.array([[0, odds], [0, odds], [0, odds + 3]], np.float32)
  rows['params']['layer_0']['bias'] = jnp.asarray(biases)
  measures = parts.evaluate(rows)
  assert measures['normalized_entropy_worst'] > 1.5
  rows['params']['layer_0']['bias'] = jnp.asarray(biases[[0, 0, 0]])
  assert parts.evaluate(rows)['normalized_entropy'] == pytest.approx(1)


def test_evaluation_changes_nothing():
  experiment = build.experiment(
    _config(algorithm=BLOCKED, evaluation={'name': 'block_models', 'blocks': 2})
  )
  parts = spmd.program(experiment)
  rows, _ = parts.advance(parts.init(), parts.feed(0), 8)
  before = jax.tree.map(np.array, rows)
  assert parts.evaluate(rows) == parts.evaluate(rows)
  jax.tree.map(
    np.testing.assert_array_equal, before, jax.tree.map(np.asarray, rows)
  )


@pytest.mark.parametrize('blocks', [2, 3])
def test_an_algorithm_without_such_models_is_refused(blocks):
  algorithm = (
    BLOCKED
    if blocks == 3
    else {'name': 'local_sgd', 'learning_rate': 0.5, 'period': 2}
  )
  config = _config(
    algorithm=algorithm, evaluation={'name': 'block_models', 'blocks': blocks}
  )
  with pytest.raises(
    errors.ConfigError, match=f'needs an algorithm that keeps {blocks} models'
  ):
    spmd.program(build.experiment(config))


@pytest.mark.slow
@pytest.mark.parametrize('most', [None, 20])
def test_streaming_counts_every_example_once(most, monkeypatch):
  monkeypatch.setattr(evaluation, '_CALL_BYTES', 8000)  # 4 batches of 7
  experiment = build.experiment(_config())
  task = experiment.task
  by_block = evaluation.trained_model_by_block(task.data, blocks=4)
  assert len({part.size for part in by_block.parts}) > 1
  rows = spmd.program(experiment).init()
  rows['params'] = optax.tree.random_like(jax.random.key(0), rows['params'])
  measures = evaluation.measure_function(
    by_block, workers=experiment.workers, task=task, batch_size=7, most=most
  )(rows)

  def loss(params, chosen):
    batch = (task.data.test_inputs[chosen], task.data.test_targets[chosen])
    return task.loss(params, batch, {}, None)[0]

  parts = by_block.parts
  if most:
    parts = [x[np.arange(most) * len(x) // most] for x in parts]
  averaged = jax.tree.map(lambda x: x.mean(0), rows['params'])
  for k, part in enumerate(parts):
    assert measures[f'test_loss_part{k}'] == pytest.approx(
      float(loss(averaged, part)), rel=1e-5
    )
  by_worker = jax.vmap(loss, (0, None))(rows['params'], np.concatenate(parts))
  assert measures['test_loss_worst'] == pytest.approx(
    float(by_worker.max()), rel=1e-5
  )
