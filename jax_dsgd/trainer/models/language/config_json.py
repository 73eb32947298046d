"""Translates between an architecture and the config.json of transformers."""

from __future__ import annotations

import json
import pathlib
from collections.abc import Sequence
from typing import Any, NamedTuple

from jax_dsgd._internal import checks, paths
from jax_dsgd.trainer.data import hub
from jax_dsgd.trainer.models.language.settings import Architecture, RopeScaling

_GENERATION = 'generation_config.json'
_CLASSES = {
  'gpt2': 'GPT2LMHeadModel',
  'llama': 'LlamaForCausalLM',
  'qwen2': 'Qwen2ForCausalLM',
  'qwen3': 'Qwen3ForCausalLM',
}
# The defaults of transformers in which Qwen differs from Llama
_QWEN = {
  'vocab_size': 151936,
  'max_position_embeddings': 32768,
  'num_key_value_heads': 32,
  'intermediate_size': 22016,
}
# Field of an architecture -> its key, and the default of transformers.
FIELDS: dict[str, dict[str, tuple[str, Any]]] = {
  'gpt2': {
    'vocabulary': ('vocab_size', 50257),
    'context': ('n_positions', 1024),
    'width': ('n_embd', 768),
    'depth': ('n_layer', 12),
    'heads': ('n_head', 12),
    'mlp_width': ('n_inner', 0),
    'tied': ('tie_word_embeddings', True),
    'norm_epsilon': ('layer_norm_epsilon', 1e-5),
  },
  'llama': {
    'vocabulary': ('vocab_size', 32000),
    'context': ('max_position_embeddings', 2048),
    'width': ('hidden_size', 4096),
    'depth': ('num_hidden_layers', 32),
    'heads': ('num_attention_heads', 32),
    'kv_heads': ('num_key_value_heads', 0),
    'head_width': ('head_dim', 0),
    'mlp_width': ('intermediate_size', 11008),
    'tied': ('tie_word_embeddings', False),
    'norm_epsilon': ('rms_norm_eps', 1e-6),
    'rope_theta': ('rope_theta', 10_000.0),
  },
}
# Settings that change the logits -> the values that the decoder implements.
_IMPLEMENTED: dict[str, tuple[Any, ...]] = {
  'activation_function': ('gelu_new', 'gelu_pytorch_tanh', 'gelu_fast'),
  'add_cross_attention': (False,),
  'attention_bias': (False,),
  'auto_map': (None, {}),  # the model has code of its own
  'hidden_act': ('silu', 'swish'),
  'is_causal': (True,),
  'mlp_bias': (False,),
  'partial_rotary_factor': (1.0, None),
  'per_layer_config': (None, {}),
  'pruned_heads': (None, {}),
  'quantization_config': (None,),
  'rope_interleaved': (False,),
  'scale_attn_by_inverse_layer_idx': (False,),
  'scale_attn_weights': (True,),
  'sliding_window': (None,),
  'use_mrope': (False,),
  'use_sliding_window': (False,),
  'transformers_weights': (None,),  # names another file of weights
}


class Source(NamedTuple):
  """A pretrained model at one commit, without its weights.

  Attributes:
    name: a Hugging Face name or a folder; '' for a model from scratch.
    commit: '' for a folder.
    config: the content of config.json.
    generation: that of generation_config.json, if there is one.
  """

  name: str
  commit: str
  config: dict[str, Any]
  generation: dict[str, Any]

  @property
  def ends(self) -> list[int]:
    """The ids at which its generation stops."""
    found = (self.config | self.generation).get('eos_token_id')
    if found is None:
      return []
    return found if isinstance(found, list) else [found]


def load(path: pathlib.Path) -> dict[str, Any]:
  """Returns the object in a JSON file."""
  return checks.json_object(str(path), paths.with_data(path).read_bytes())


def resolve(name: str, revision: str = '') -> Source:
  """Reads the settings of a model, all at one commit; raises `OSError` if it is not found."""
  commit = hub.commit(name, revision)
  path = hub.file(name, 'config.json', commit)
  if path is None:
    raise FileNotFoundError(f'the model {name!r} has no config.json')
  generation = hub.file(name, _GENERATION, commit)
  return Source(
    name, commit, load(path), load(generation) if generation else {}
  )


def read(source: Source) -> Architecture:
  """Returns the architecture of a pretrained model.

  Raises:
    ValueError: an architecture or a setting that the decoder does not implement.
  """
  try:
    return _architecture(source.config)
  except ValueError as error:
    raise ValueError(
      f'unsupported config.json of {source.name!r}: {error}'
    ) from error


def _architecture(config: dict[str, Any]) -> Architecture:
  checks.choice('model_type', config.get('model_type'), _CLASSES)
  family = kind = config['model_type']
  if kind.startswith('qwen'):
    # Qwen names a window even if it uses none.
    defaults = _QWEN | ({'head_dim': 128} if kind == 'qwen3' else {})
    family, config = 'llama', defaults | config | {'sliding_window': None}
    for layer in config.get('layer_types') or ():
      checks.choice('each of layer_types', layer, ('full_attention',))
  for key, values in _IMPLEMENTED.items():
    if config.get(key, values[0]) not in values:
      raise ValueError(
        f'{key} must be {values[0]!r}, got {checks.brief(config[key])}'
      )
  fields = {
    field: default if config.get(key) is None else config[key]
    for field, (key, default) in FIELDS[family].items()
  }
  if family == 'llama':
    fields |= {'qkv_bias': kind == 'qwen2', 'qk_norm': kind == 'qwen3'}
    return Architecture(family=family, **(fields | _rope(config)))
  # In transformers, Llama's names of these four override those of GPT-2.
  for field in ('context', 'width', 'depth', 'heads'):
    fields[field] = config.get(FIELDS['llama'][field][0], fields[field])
  return Architecture(family=family, bias=True, **fields)


def _rope(config: dict[str, Any]) -> dict[str, Any]:
  """Returns the fields of RoPE, in the format of transformers 4 or 5."""
  rope = config.get('rope_scaling') or config.get('rope_parameters') or {}
  checks.instance('rope_scaling', rope, dict, 'a JSON object')
  kind = rope.get('rope_type', rope.get('type', 'default'))
  checks.choice('rope_type', kind, ('default', 'llama3'))
  known = ('rope_type', 'type', 'rope_theta', *RopeScaling._fields)
  for key, value in rope.items():
    if (key, value) != ('partial_rotary_factor', 1):
      checks.choice('a parameter of RoPE', key, known)

  fields = {'rope_theta': rope['rope_theta']} if 'rope_theta' in rope else {}
  if kind == 'llama3':
    # transformers prefers this one at the top level.
    original = 'original_max_position_embeddings'
    rope = rope | {original: config.get(original, rope.get(original))}
    scaling = RopeScaling(
      *(
        checks.number(key, rope.get(key), above=0)
        for key in RopeScaling._fields
      )
    )
    checks.number(
      'high_freq_factor',
      scaling.high_freq_factor,
      above=scaling.low_freq_factor,
    )
    fields['rope_scaling'] = scaling
  return fields


def describe(arch: Architecture, eos: int | None) -> dict[str, Any]:
  """Returns the config.json of a model that is trained from scratch."""
  config = {
    key: getattr(arch, field) for field, (key, _) in FIELDS[arch.family].items()
  }
  return config | {
    'model_type': arch.family,
    'bos_token_id': eos,
    'eos_token_id': eos,
  }


def write(ends: Sequence[int], source: Source, folder: pathlib.Path) -> None:
  """Writes config.json and generation_config.json of a model that also stops at `ends`."""
  ids = list(dict.fromkeys([*ends, *source.ends]))
  stop = {'eos_token_id': ids if ids[1:] else next(iter(ids), None)}
  # transformers would round the weights to the dtype of the pretrained model.
  config = source.config | {
    'architectures': [_CLASSES[source.config['model_type']]],
    'dtype': 'float32',
    'torch_dtype': 'float32',
  }
  save(config | stop, folder / 'config.json')
  # Without the file, transformers takes these settings from config.json.
  if source.generation:
    save(source.generation | stop, folder / _GENERATION)


def save(value: dict[str, Any], path: pathlib.Path) -> None:
  """Writes a JSON file."""
  path.write_text(json.dumps(value, indent=2, sort_keys=True) + '\n')
