"""The largest attention logit and QK-norm, in the models and on every engine."""

import logging

import jax
import numpy as np
import pytest

from jax_dsgd import trainer
from jax_dsgd._internal import matrices
from jax_dsgd.trainer import models
from jax_dsgd.trainer.assembly import build, tasks
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.engines import spmd
from jax_dsgd.trainer.models.language import attention
from jax_dsgd.trainer.tasks import evaluation, task
from tests.trainer import tiny
from tests.trainer.models.language.recorded import DATA, TOKENS

NAME = 'max_attention_logit'
SMALL = {'width': 8, 'heads': 2}
LLAMA = {'name': 'llama', 'kv_heads': 1, 'mlp_width': 8, **SMALL}
PIPELINES = {'machines': ((0, 1),), 'layers': ((1, 1),), 'micro_batches': (2,)}


def shapes_of(model):
  return jax.eval_shape(model.init, jax.random.key(0))


def random_like(shapes):
  rng = np.random.default_rng(0)
  return jax.tree.map(
    lambda x: rng.normal(size=x.shape).astype(x.dtype), shapes
  )


def numpy_max_logits(query, key):
  """From all T x T scores, with a copy of the keys for each head."""
  query, key = np.asarray(query, float), np.asarray(key, float)
  key = key.repeat(query.shape[2] // key.shape[2], axis=2)
  scores = np.einsum('bthd,bshd->bhts', query, key) / query.shape[3] ** 0.5
  return np.where(np.tri(query.shape[1]), scores, -np.inf).max((1, 3))


@pytest.fixture
def attended(monkeypatch):
  """`attended(function, *args)` returns the queries and keys that each layer attends with."""
  attend = jax.nn.dot_product_attention

  def run(function, *args):
    layers = []

    def spy(query, key, value, **options):
      jax.debug.callback(lambda *x: layers.append(x), query, key, ordered=True)
      return attend(query, key, value, **options)

    with monkeypatch.context() as patch:
      patch.setattr(jax.nn, 'dot_product_attention', spy)
      jax.jit(lambda *x: function(*x))(*args)
      jax.effects_barrier()
    return layers

  return run


def test_max_logits_in_chunks_are_those_of_all_scores(monkeypatch):
  monkeypatch.setattr(attention, '_QUERIES', 3)
  rng = np.random.default_rng(0)
  query, key = (rng.normal(size=(2, 8, heads, 4)) for heads in (6, 2))
  query[0], key[0] = abs(query[0]), -abs(key[0])  # Only negative logits.
  expected = numpy_max_logits(query, key)
  found = jax.jit(lambda *x: attention.max_logits(*x))(query, key)
  np.testing.assert_allclose(found, expected, atol=1e-5)


def test_max_logits_do_not_hold_all_scores():
  x = jax.ShapeDtypeStruct((1, 4096, 1, 8), 'float32')
  memory = jax.jit(attention.max_logits).lower(x, x).compile().memory_analysis()
  assert memory.temp_size_in_bytes < 0.2 * 4 * 4096**2


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'options'),
  [
    ('llama', {'kv_heads': 1, 'lora_rank': 2, 'qk_norm': True}),
    ('gpt2', {'dropout': 0.5, 'remat': True}),
    ('transformer', {}),
    ('large_transformer', {}),
    ('pipelined_transformer', {}),
    ('pipelined_decoder', {'family': 'gpt2', 'qk_norm': True}),
  ],
)
def test_a_model_reports_the_logits_that_it_attends_with(
  name, options, attended
):
  numbered = name == 'pipelined_transformer'
  data = datasets.shakespeare(sequence_length=8, roles=1, numbered=numbered)
  model = getattr(models, name)(data, **SMALL, **options)
  arguments = random_like(shapes_of(model)), data.inputs[:3]
  stats = [model.init_stats()] if model.init_stats else []
  layers = attended(model.apply, *arguments, *stats)
  assert len(layers) == 2
  np.testing.assert_allclose(
    jax.jit(model.max_attention_logits)(*arguments),
    np.max([numpy_max_logits(*x) for x in layers], axis=0),
    rtol=0.03 if name == 'large_transformer' else 1e-4,
  )


def test_qk_norm_scales_each_head_before_rope(attended):
  model = models.llama(DATA, kv_heads=1, depth=1, qk_norm=True, **SMALL)
  params = random_like(shapes_of(model))
  block = jax.tree.map(lambda x: x[0], params['blocks'])

  def norm(x, name):
    rms = np.sqrt(np.mean(x**2, -1, keepdims=True) + 1e-5)
    return x / rms * block[name]['scale']

  x = norm(params['embed']['embedding'][TOKENS], 'norm_0')
  turns = np.exp(1j * np.outer(np.arange(8), [1, 0.01]))[:, None]
  (layer,) = attended(model.apply, params, TOKENS)
  for name, found in zip(('query', 'key'), layer, strict=True):
    heads = (x @ block[name]['kernel']).reshape(1, 8, -1, 4)
    heads = norm(heads, f'{name}_norm')
    rotated = (heads[..., :2] + 1j * heads[..., 2:]) * turns
    expected = np.concatenate([rotated.real, rotated.imag], -1)
    np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.parametrize('make', [models.gpt2, models.llama])
def test_qk_norm_adds_two_vectors_per_layer(make):
  plain = matrices.layout(shapes_of(make(DATA)))
  views = matrices.layout(shapes_of(make(DATA, qk_norm=True)))
  for name in ('query', 'key'):
    assert views.pop(f'blocks/{name}_norm/scale').folded == (2, 1, 16)
  assert views == plain


def test_a_pretrained_model_takes_no_qk_norm(tmp_path):
  source = models.gpt2(DATA, **SMALL)
  source.export(random_like(shapes_of(source)), tmp_path)
  with pytest.raises(ValueError, match='qk_norm must be False as in'):
    models.gpt2(DATA, source=str(tmp_path), qk_norm=True)
  with pytest.raises(ValueError, match="an option must be .*got 'qk_norm'"):
    models.pretrained(DATA, source=str(tmp_path), qk_norm=True)


def config_of(model=LLAMA, **fields):
  """A run on padded sequences, with many test batches."""
  defaults = {'workers': 2, 'batch_size': 8, 'log_attention_logit': True}
  return tiny.config(model=model, **defaults | fields)


def expected_of(model, params):
  """The largest logit on the test set, whose padding follows all real targets."""
  data = tiny.data()
  logits = jax.jit(model.max_attention_logits)(params, data.test_inputs)
  return np.asarray(logits)[data.test_targets >= 0].max()


@pytest.mark.slow
def test_the_average_and_the_worst_of_different_workers():
  experiment = build.experiment(config_of({**LLAMA, 'depth': 1}))
  model = experiment.task.model
  params = random_like(
    jax.eval_shape(experiment.workers.replicate, experiment.shapes)
  )
  rows = {'params': params, 'state': {}, 'batch_stats': {}}
  measure = evaluation.measure_function(
    experiment.evaluation,
    workers=experiment.workers,
    task=experiment.task,
    batch_size=5,
  )
  found = measure(rows)
  average, *own = (
    expected_of(model, jax.tree.map(select, params))
    for select in (lambda x: x.mean(0), lambda x: x[0], lambda x: x[1])
  )
  assert found[NAME] == pytest.approx(average, rel=1e-5)
  assert found[f'{NAME}_worst'] == pytest.approx(max(own), rel=1e-5)


def test_a_prompt_counts_and_padding_does_not():
  logits = np.array([[3.0, 2.0, 4.0], [5.0, 5.0, 5.0]])
  targets = np.array([[-100, 1, -100], [1, 1, 1]])
  assert task.max_logit(logits, targets, np.array([1, 0])) == {NAME: 3}


GOSSIP = {'name': 'dsgd', 'learning_rate': 1.0, 'topology': {'name': 'ring'}}
SERVER = {
  'algorithm': {'name': 'async_sgd', 'learning_rate': 1.0},
  'cluster': {'name': 'uniform'},
  'policy': {'name': 'asp'},
}


@pytest.mark.slow
@pytest.mark.usefixtures('emulated_ray')
@pytest.mark.parametrize(
  ('model', 'fields'),
  [
    (LLAMA, {'runtime': 'mesh', 'workers': 4, 'algorithm': GOSSIP}),
    (
      {**LLAMA, 'lora_rank': 2, 'qk_norm': True},
      {'runtime': 'mesh', 'shards': 2},
    ),
    ({**LLAMA, 'qk_norm': True}, {'pipelines': PIPELINES}),
    ({'name': 'large_transformer', **SMALL}, {'pipelines': PIPELINES}),
    ({'name': 'gpt2', **SMALL}, {'runtime': 'ray', 'frozen': 'embed/*'}),
    ({'name': 'transformer', **SMALL}, SERVER),
  ],
  ids=['gossip', 'shards', 'pipelines', 'large', 'actors', 'server'],
)
def test_every_engine_logs_that_of_its_model(model, fields, tmp_path):
  config = config_of(model, **fields)
  summary = trainer.run(config, tmp_path)
  expected = expected_of(
    tasks.construct(config.to_dict(), 'model', dataset=tiny.data()),
    trainer.load_params(tmp_path),
  )
  error = 0.03 if model['name'] == 'large_transformer' else 1e-4
  assert summary[NAME] == pytest.approx(expected, rel=error)


@pytest.mark.slow
def test_logging_starts_on_resuming_and_changes_no_step(tmp_path, caplog):
  configs = [config_of(log_attention_logit=x) for x in (False, True)]
  steps = {spmd.trace(build.experiment(x)).lower().as_text() for x in configs}
  assert len(steps) == 1

  assert NAME not in trainer.run(configs[0], tmp_path)
  with caplog.at_level(logging.INFO, 'absl'):
    summary = trainer.run(config_of(steps=4), tmp_path)
  assert f'max attention logit {summary[NAME]:.3g}' in caplog.text


@pytest.mark.slow
def test_qk_norm_is_exported_as_plain_safetensors(tmp_path, caplog):
  model = {'name': 'gpt2', 'qk_norm': True, **SMALL}
  summary = trainer.run(config_of(model), tmp_path / 'run')
  scale = trainer.load_params(tmp_path / 'run')['blocks']['key_norm']['scale']
  assert (scale != 1).all()

  out = tmp_path / 'out'
  trainer.export(tmp_path / 'run', out)
  assert 'transformers has no qk_norm' in caplog.text
  assert [file.name for file in out.iterdir()] == ['model.safetensors']
  again = config_of(model, initial_weights=str(out))
  loss = trainer.run(again, tmp_path / 'again')['initial_test_loss']
  assert loss == pytest.approx(summary['test_loss'], rel=1e-6)


def test_a_model_without_attention_writes_nothing(tmp_path):
  with pytest.raises(trainer.ConfigError, match='reports no attention logits'):
    trainer.run(tiny.config(log_attention_logit=True), tmp_path / 'run')
  assert not (tmp_path / 'run').exists()
