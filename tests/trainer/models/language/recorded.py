"""Tiny random models, and their logits as transformers computes them.

Running this file with torch and transformers writes recorded.json.
"""

import json
import pathlib
import types
import zlib

import numpy as np
import safetensors.numpy

FILE = pathlib.Path(__file__).with_suffix('.json')
TOKENS = np.array([[3, 1, 4, 1, 5, 9, 2, 6]], np.int32)
DATA = types.SimpleNamespace(
  name='tiny', inputs=TOKENS, targets=TOKENS, outputs=11
)
_LLAMA = {
  'model_type': 'llama',
  'vocab_size': 11,
  'max_position_embeddings': 64,
  'hidden_size': 16,
  'num_hidden_layers': 2,
  'num_attention_heads': 4,
  'num_key_value_heads': 2,
  'intermediate_size': 24,
}
CONFIGS = {
  'gpt2': {
    'model_type': 'gpt2',
    'vocab_size': 11,
    'n_positions': 12,
    'n_embd': 16,
    'n_layer': 2,
    'n_head': 2,
    'layer_norm_epsilon': 0.01,
  },
  'llama': {
    **_LLAMA,
    'tie_word_embeddings': True,
    'rms_norm_eps': 0.01,
    'rope_parameters': {'rope_type': 'default', 'rope_theta': 50.0},
  },
  'qwen2': {
    **_LLAMA,
    'model_type': 'qwen2',
    'sliding_window': 2,
    'rope_theta': 1e6,
  },
  'qwen3': {
    **_LLAMA,
    'model_type': 'qwen3',
    'head_dim': 8,
    'tie_word_embeddings': True,
  },
  # Untied, with frequencies below, inside and above the band.
  'llama3': {
    **_LLAMA,
    'head_dim': 8,
    'rope_theta': 100.0,
    'rope_scaling': {
      'rope_type': 'llama3',
      'factor': 8.0,
      'low_freq_factor': 1.0,
      'high_freq_factor': 4.0,
      'original_max_position_embeddings': 32,
    },
  },
}


def _random(name, shape):
  """Returns values that bfloat16 holds exactly."""
  rng = np.random.RandomState(zlib.crc32(name.encode()))
  return rng.randint(-48, 49, shape).astype(np.float32) / 64


def tensors(name):
  shapes = json.loads(FILE.read_text())[name]['shapes']
  return {key: _random(key, shape) for key, shape in shapes.items()}


def logits(name):
  return np.array(json.loads(FILE.read_text())[name]['logits'])


def save(folder, name, stored=None, **settings):
  """Writes a model as transformers does, and returns its source."""
  (folder / 'config.json').write_text(json.dumps(CONFIGS[name] | settings))
  safetensors.numpy.save_file(
    stored or tensors(name), folder / 'model.safetensors'
  )
  return str(folder)


def _record():
  import torch
  import transformers

  record = {'transformers': transformers.__version__}
  for name, settings in CONFIGS.items():
    config = transformers.AutoConfig.for_model(**settings)
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    with torch.no_grad():
      for key, x in model.named_parameters():
        x.copy_(torch.tensor(_random(key, x.shape)))
      outputs = model(torch.tensor(TOKENS)).logits
    record[name] = {
      'shapes': {key: list(x.shape) for key, x in model.named_parameters()},
      'logits': outputs.double().numpy().round(6).tolist(),
    }
  FILE.write_text(json.dumps(record) + '\n')


if __name__ == '__main__':
  _record()
