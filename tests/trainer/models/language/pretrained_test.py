"""Loading and exporting, against logits that were recorded from transformers."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy
from flax import traverse_util

from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import hub
from tests.trainer.models.language import recorded
from tests.trainer.models.language.recorded import DATA, TOKENS


def load(source):
  model = models.pretrained(DATA, source=source)
  flat = {name: read() for name, read in model.weights.items()}
  return model, traverse_util.unflatten_dict(flat, sep='/')


@pytest.mark.parametrize('name', recorded.CONFIGS)
def test_logits_and_export_are_those_of_transformers(name, tmp_path):
  model, params = load(recorded.save(tmp_path, name, dtype='bfloat16'))
  logits = jax.jit(model.apply)(params, TOKENS)
  np.testing.assert_allclose(logits, recorded.logits(name), atol=2e-5)
  out = tmp_path / 'out'
  model.export(params, out)
  stored = safetensors.numpy.load_file(out / 'model.safetensors')
  np.testing.assert_equal(stored, recorded.tensors(name))
  config = json.loads((out / 'config.json').read_text())
  assert config == config | recorded.CONFIGS[name] | {'dtype': 'float32'}


def test_shards_of_bfloat16_are_read_as_float32(tmp_path, monkeypatch):
  _, expected = load(recorded.save(tmp_path, 'llama'))
  (tmp_path / 'model.safetensors').unlink()
  model = models.llama(DATA, source=tmp_path)  # reads only config.json
  with pytest.raises(ValueError, match=r'neither model\.safetensors nor'):
    len(model.weights)
  tensors = recorded.tensors('llama')
  for key, x in tensors.items():
    safetensors.numpy.save_file({key: x.astype(jnp.bfloat16)}, tmp_path / key)
  index = json.dumps({'weight_map': {key: key for key in tensors}})
  (tmp_path / 'model.safetensors.index.json').write_text(index)
  _, params = load(tmp_path)
  np.testing.assert_equal(params, expected)
  assert {x.dtype.name for x in jax.tree.leaves(params)} == {'float32'}

  def offline(source, name, revision):
    if not (tmp_path / name).exists():
      raise ConnectionError(name)
    return tmp_path / name

  with monkeypatch.context() as patch:
    patch.setattr(hub, 'file', offline)
    (tmp_path / 'generation_config.json').unlink(missing_ok=True)
    with pytest.raises(ConnectionError, match='generation_config'):
      load('cached/model')
    (tmp_path / 'generation_config.json').write_text('{}')
    np.testing.assert_equal(load('cached/model')[1], expected)
  (tmp_path / 'model.norm.weight').write_bytes(b'cut')
  with pytest.raises(ValueError, match='is damaged or incomplete'):
    len(model.weights)
  (tmp_path / 'model.norm.weight').unlink()
  with pytest.raises(ValueError, match=r'shard model\.norm\.weight is missing'):
    len(model.weights)


def test_names_without_prefix_buffers_and_a_tied_copy_are_read(tmp_path):
  _, expected = load(recorded.save(tmp_path, 'gpt2'))
  stored = {
    key.removeprefix('transformer.'): x
    for key, x in recorded.tensors('gpt2').items()
  }
  stored |= {
    'h.0.attn.bias': np.ones(3),
    'lm_head.weight': stored['wte.weight'],
  }
  _, params = load(recorded.save(tmp_path, 'gpt2', stored))
  np.testing.assert_equal(params, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('make', 'options'),
  [
    (models.gpt2, {'bias': False}),
    (models.llama, {'kv_heads': 2, 'tied': False, 'rope_theta': 30.0}),
  ],
)
def test_an_export_with_merged_adapters_has_the_same_logits(
  make, options, tmp_path
):
  model = make(DATA, width=16, lora_rank=2, lora_alpha=5, **options)
  rng = np.random.default_rng(0)
  params = jax.tree.map(
    lambda x: rng.normal(0, 0.4, x.shape).astype(np.float32),
    jax.eval_shape(model.init, jax.random.key(0)),
  )
  model.export(params, tmp_path)
  exported, merged = load(tmp_path)
  np.testing.assert_allclose(
    jax.jit(exported.apply)(merged, TOKENS[:, :5]),
    jax.jit(model.apply)(params, TOKENS)[:, :5],
    atol=2e-5,
  )


@pytest.mark.parametrize(
  ('name', 'settings', 'message'),
  [
    ('llama', {'model_type': 'bert'}, "model_type must be .*got 'bert'"),
    ('llama', {'hidden_act': 'gelu'}, "hidden_act must be 'silu'"),
    ('llama', {'attention_bias': True}, 'attention_bias must be False'),
    ('llama', {'quantization_config': {'bits': 4}}, 'quantization_config'),
    ('llama', {'rope_scaling': {'type': 'yarn'}}, "rope_type .*got 'yarn'"),
    ('llama', {'rope_scaling': {'type': 'llama3'}}, 'factor must be'),
    ('llama', {'rope_parameters': {'partial_rotary_factor': 0.5}}, 'of RoPE'),
    ('llama', {'tie_word_embeddings': False}, 'lm_head.weight is missing'),
    ('qwen2', {'use_sliding_window': True}, 'use_sliding_window must be False'),
    ('qwen3', {'layer_types': ['sliding_attention']}, 'each of layer_types'),
    ('qwen3', {'attention_bias': True}, 'attention_bias must be False'),
    ('llama3', {'tie_word_embeddings': True}, 'lm_head.weight must equal'),
    ('gpt2', {'activation_function': 'gelu'}, "must be 'gelu_new'"),
    ('gpt2', {'scale_attn_by_inverse_layer_idx': True}, 'must be False'),
    ('gpt2', {'n_layer': 1}, r'h\.1\..* is no part of the architecture'),
    ('gpt2', {'vocab_size': 12}, r'shape \(12, 16\) .*got \(11, 16\)'),
    ('gpt2', {'vocab_size': 10}, "the model's 10 tokens, got 11"),
    ('gpt2', {'n_positions': 7}, 'context of 7, got 8'),
  ],
)
def test_what_would_give_other_logits_raises(name, settings, message, tmp_path):
  with pytest.raises(ValueError, match=message) as raised:
    load(recorded.save(tmp_path, name, **settings))
  assert '\n' not in str(raised.value)


def test_quantized_tensors_raise(tmp_path):
  stored = recorded.tensors('llama') | {'model.norm.weight': np.ones(16, 'i1')}
  with pytest.raises(ValueError, match="got 'I8'"):
    load(recorded.save(tmp_path, 'llama', stored))


def test_arguments_must_agree_with_the_source(tmp_path):
  source = recorded.save(tmp_path, 'gpt2')
  with pytest.raises(ValueError, match='is a gpt2 model'):
    models.llama(DATA, source=source)
  with pytest.raises(ValueError, match='heads must be 2 as in'):
    models.gpt2(DATA, source=source, heads=4)
  with pytest.raises(ValueError, match='source must be a Hugging Face name'):
    models.pretrained(DATA, source='')
