"""GPT-2 and Llama as pipelines in the trainer."""

from __future__ import annotations

import functools

import jax
import numpy as np
import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer import exporting, models
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import losses
from jax_dsgd.trainer.results import metrics

TEXT = datasets.shakespeare(sequence_length=8, roles=1)
SMALL = {'width': 8, 'heads': 2}


@pytest.mark.slow
def test_it_has_the_plain_gradient_and_recognizes_its_examples():
  model = models.pipelined_decoder(
    TEXT, family='llama', layers=(2, 1), micro_batches=2, bits=2, **SMALL
  )
  plain = models.llama(TEXT, depth=3, **SMALL)
  params = jax.jit(plain.init)(jax.random.key(0))

  @jax.jit
  @functools.partial(jax.value_and_grad, has_aux=True)
  def gradient(params, stats, inputs, targets):
    logits, stats = model.train(params, inputs, stats, jax.random.key(0))
    return losses.mean(logits, targets), stats

  def step(stats, rows):
    return gradient(params, stats, TEXT.inputs[rows], TEXT.targets[rows])

  def plain_loss(params):
    return plain.token_losses(params, TEXT.inputs[:4], TEXT.targets[:4]).mean()

  # The first visit is not compressed.
  (loss, stats), gradients = step(model.init_stats(), [0, 1, 2, 3])
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5),
    (loss, gradients),
    jax.jit(jax.value_and_grad(plain_loss))(params),
  )

  # In another order, each example finds its own reference, so 2 bits suffice.
  (again, new_stats), _ = step(stats, [3, 0, 2, 1])
  assert not new_stats['references'].in_full.any()
  np.testing.assert_allclose(again, loss, atol=1e-4)
  (_, new_stats), _ = step(stats, [3, 0, 2, 4])
  assert new_stats['references'].in_full.all()


@pytest.mark.slow
def test_a_pretrained_model_is_fine_tuned_on_a_mesh_and_exported(tmp_path):
  (tmp_path / 'my.txt').write_text(
    'the quick brown fox jumps over a dog.\n' * 5
  )
  fields = {
    'dataset.path': str(tmp_path / 'my.txt'),
    'dataset.test_fraction': 0.2,
    'dataset.tokenizer': 'bytes',
    'dataset.sequence_length': 8,
    'model.source': str(tmp_path / 'source'),
    'model.family': 'gpt2',
    'model.dropout': 0.1,
    'algorithm.inner.learning_rate': 0.01,
    'runtime': 'mesh',
    'workers': 2,
    'batch_size': 8,
    'steps': 8,
  }
  source = models.gpt2(TEXT, vocabulary=257, **SMALL)
  weights = jax.device_get(jax.jit(source.init)(jax.random.key(5)))
  source.export(weights, tmp_path / 'source')

  config = trainer.load_config('pipeline_finetune:smoke', fields)
  summary = trainer.run(config, tmp_path / 'run')
  first, *_ = metrics.read(str(tmp_path / 'run'))
  assert summary['test_loss'] < first['initial_test_loss'] - 0.02

  # The embedding is frozen, and the blocks are trained.
  exporting.export(tmp_path / 'run', tmp_path / 'out')
  tuned = models.pretrained(TEXT, source=str(tmp_path / 'out')).weights
  embedding = tuned['embed/embedding']()
  np.testing.assert_array_equal(embedding, weights['embed']['embedding'])
  kernels = tuned['blocks/mlp_in/kernel']()
  assert (kernels != weights['blocks']['mlp_in']['kernel']).any((1, 2)).all()


@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    ({'depth': 3}, r"layers must add up to the model's 3 blocks, got \(1, 1\)"),
    ({'layers': 2}, 'layers must be a tuple of integers'),
    ({'layers': (3, -1)}, r'layers\[1\] must be an integer >= 0'),
    ({'gradient_bits': 16}, 'gradient_bits must be 2, .* or 32, got 16'),
    ({'family': 'bert'}, "family must be 'gpt2', 'llama' or 'pretrained'"),
    ({'family': 'pretrained'}, 'source must be a Hugging Face name'),
  ],
)
def test_wrong_arguments_raise(arguments, message):
  with pytest.raises(ValueError, match=message):
    models.pipelined_decoder(TEXT, **{'family': 'gpt2', **arguments})
