"""Writes the LoRA adapters of a decoder in the format of peft."""

from __future__ import annotations

import os
import pathlib

import numpy as np

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import hub
from jax_dsgd.trainer.models.language import config_json, tensors
from jax_dsgd.trainer.models.language.settings import Architecture, Options


def write(
  arch: Architecture,
  options: Options,
  source: config_json.Source,
  params: PyTree,
  folder: pathlib.Path,
) -> None:
  """Writes a new folder that `peft.PeftModel.from_pretrained` adds to the source."""
  import safetensors.numpy

  modules = tensors.MODULES[arch.family]
  arrays = {}
  targets = []
  for name, block in params['blocks'].items():
    if 'lora_a' in block:
      pattern = modules[f'blocks/{name}']
      targets.append(pattern.partition('{}.')[2])
      for i in range(arch.depth):
        arrays[f'{pattern.format(i)}.lora_A.weight'] = block['lora_a'][i].T
        arrays[f'{pattern.format(i)}.lora_B.weight'] = block['lora_b'][i].T

  tokens = list(options.lora_tokens)
  tables = [x for x in ('embed', 'head') if tokens and x in params]
  for name in tables:
    # Despite the name, peft stores whole rows.
    rows = (
      params[name]['embedding'][np.array(tokens)] + params[name]['lora_rows']
    )
    arrays[f'{modules[name]}.token_adapter.trainable_tokens_delta'] = rows

  base = source.name
  if hub.is_folder(base):
    base = os.path.abspath(os.path.expanduser(base))
  config = {
    'peft_type': 'LORA',
    'task_type': 'CAUSAL_LM',
    'base_model_name_or_path': base,
    'revision': source.commit or None,
    'r': options.lora_rank,
    'lora_alpha': options.lora_alpha or options.lora_rank,
    'target_modules': sorted(targets),
    'fan_in_fan_out': not arch.is_llama,
    'inference_mode': True,
  }
  if tables:
    config['trainable_token_indices'] = {modules[x]: tokens for x in tables}
  folder.mkdir(parents=True)
  config_json.save(config, folder / tensors.ADAPTER_CONFIG)
  safetensors.numpy.save_file(
    {
      f'base_model.model.{name}': np.ascontiguousarray(x, np.float32)
      for name, x in arrays.items()
    },
    folder / 'adapter_model.safetensors',
    metadata={'format': 'pt'},
  )
