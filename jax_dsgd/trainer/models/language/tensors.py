"""Reads and writes a decoder's parameters as the safetensors of transformers."""

from __future__ import annotations

import functools
import json
import pathlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from flax import traverse_util

from jax_dsgd._internal import checks, paths
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.data import hub
from jax_dsgd.trainer.models.language import config_json
from jax_dsgd.trainer.models.language.settings import Architecture

# A module of the decoder -> that of transformers; {} is the number of a block.
MODULES = {
  'gpt2': {
    'embed': 'transformer.wte',
    'positions': 'transformer.wpe',
    'blocks/norm_0': 'transformer.h.{}.ln_1',
    'blocks/query_key_value': 'transformer.h.{}.attn.c_attn',
    'blocks/attention_out': 'transformer.h.{}.attn.c_proj',
    'blocks/norm_1': 'transformer.h.{}.ln_2',
    'blocks/mlp_in': 'transformer.h.{}.mlp.c_fc',
    'blocks/mlp_out': 'transformer.h.{}.mlp.c_proj',
    'norm': 'transformer.ln_f',
    'head': 'lm_head',
  },
  'llama': {
    'embed': 'model.embed_tokens',
    'blocks/norm_0': 'model.layers.{}.input_layernorm',
    'blocks/query': 'model.layers.{}.self_attn.q_proj',
    'blocks/key': 'model.layers.{}.self_attn.k_proj',
    'blocks/query_norm': 'model.layers.{}.self_attn.q_norm',
    'blocks/key_norm': 'model.layers.{}.self_attn.k_norm',
    'blocks/value': 'model.layers.{}.self_attn.v_proj',
    'blocks/attention_out': 'model.layers.{}.self_attn.o_proj',
    'blocks/norm_1': 'model.layers.{}.post_attention_layernorm',
    'blocks/mlp_gate': 'model.layers.{}.mlp.gate_proj',
    'blocks/mlp_in': 'model.layers.{}.mlp.up_proj',
    'blocks/mlp_out': 'model.layers.{}.mlp.down_proj',
    'norm': 'model.norm',
    'head': 'lm_head',
  },
}
# Constants that earlier versions of transformers stored.
_BUFFERS = ('.attn.bias', '.attn.masked_bias', 'rotary_emb.inv_freq')
ADAPTER_CONFIG = 'adapter_config.json'
_FILE = 'model.safetensors'
_INDEX = 'model.safetensors.index.json'
_HEAD = 'lm_head.weight'

_Place = tuple[pathlib.Path, str]  # a file, and the name of a tensor in it


def _views(
  arch: Architecture, name: str, leaf: np.ndarray
) -> dict[str, np.ndarray]:
  """Returns the tensors of transformers that a leaf consists of, as views of it."""
  module, _, kind = name.rpartition('/')
  suffix = 'bias' if kind == 'bias' else 'weight'
  pattern = f'{MODULES[arch.family][module]}.{suffix}'
  if not module.startswith('blocks/'):
    return {pattern: leaf}
  # Llama stores [outputs, inputs], and GPT-2 [inputs, outputs].
  return {
    pattern.format(i): x.T if arch.is_llama else x for i, x in enumerate(leaf)
  }


class Pretrained(Mapping[str, Callable[[], np.ndarray]]):
  """The `weights` of a model. The first use downloads and checks the files."""

  def __init__(
    self, source: str, arch: Architecture, shapes: PyTree, commit: str = ''
  ):
    self._source = source
    self._commit = commit
    self._arch = arch
    self._shapes = {
      name: x.shape
      for name, x in _by_name(shapes).items()
      if '/lora_' not in name
    }

  def __getitem__(self, name: str) -> Callable[[], np.ndarray]:
    return self._readers[name]

  def __iter__(self) -> Iterator[str]:
    return iter(self._readers)

  def __len__(self) -> int:
    return len(self._readers)

  @functools.cached_property
  def _readers(self) -> dict[str, Callable[[], np.ndarray]]:
    try:
      places = _places(self._source, self._commit, self._arch)
      self._check(places)
    except ValueError as error:
      raise ValueError(f'weights of {self._source!r}: {error}') from error
    return {
      name: functools.partial(self._read, name, places) for name in self._shapes
    }

  def _check(self, places: dict[str, _Place]) -> None:
    """Raises `ValueError` unless the files hold exactly the architecture's tensors."""
    expected = {}
    for name, shape in self._shapes.items():
      expected |= _views(self._arch, name, np.broadcast_to(0, shape))
    if missing := expected.keys() - places.keys():
      raise ValueError(f'the tensor {min(missing)} is missing')
    if unused := places.keys() - expected.keys():
      raise ValueError(
        f'the tensor {min(unused)} is no part of the architecture in config.json'
      )
    for name, (path, key) in places.items():
      with _open(path) as file:
        stored = file.get_slice(key)
        dtype = stored.get_dtype()
        shape = tuple(stored.get_shape())
      checks.choice(f'the dtype of {key}', dtype, ('BF16', 'F16', 'F32', 'F64'))
      if shape != expected[name].shape:
        raise ValueError(
          f'{key} must have the shape {expected[name].shape} of config.json, got {shape}'
        )

  def _read(self, name: str, places: dict[str, _Place]) -> np.ndarray:
    leaf = np.empty(self._shapes[name], np.float32)
    for tensor, view in _views(self._arch, name, leaf).items():
      view[...] = _tensor(*places[tensor])
    return leaf


def output_rows(source: str, commit: str, arch: Architecture) -> np.ndarray:
  """Returns the output layer of a pretrained model, [vocabulary, width]."""
  name = f'{MODULES[arch.family]["embed"]}.weight' if arch.tied else _HEAD
  try:
    places = _places(source, commit, arch)
    if name not in places:
      raise ValueError(f'the tensor {name} is missing')
    return np.asarray(_tensor(*places[name]), np.float32)
  except ValueError as error:
    raise ValueError(f'weights of {source!r}: {error}') from error


def _places(source: str, commit: str, arch: Architecture) -> dict[str, _Place]:
  """Returns where each parameter of a pretrained model is stored."""
  embedding = f'{MODULES[arch.family]["embed"]}.weight'
  prefix = embedding.partition('.')[0] + '.'
  places = {}
  for path in _files(source, commit):
    with _open(path) as file:
      keys = file.keys()
    for key in keys:
      # A model that was saved without its output layer has no prefix.
      name = key if key.startswith((prefix, 'lm_head.')) else prefix + key
      if name in places:
        raise ValueError(f'the tensor {name} is stored twice')
      if not name.endswith(_BUFFERS):
        places[name] = (path, key)

  # A tied matrix may be stored under either of its names, or both.
  if arch.tied and (head := places.pop(_HEAD, None)):
    other = places.setdefault(embedding, head)
    if other != head and not np.array_equal(_tensor(*head), _tensor(*other)):
      raise ValueError(
        f'{_HEAD} must equal {embedding}, as config.json ties them'
      )
  return places


def _files(source: str, commit: str) -> Iterator[pathlib.Path]:
  """Yields the only file of weights, or the shards that an index lists."""
  if hub.is_folder(source) and hub.file(source, ADAPTER_CONFIG):
    raise ValueError(
      f'transformers would add the adapter of {ADAPTER_CONFIG}: merge it, or move it away'
    )
  try:
    if path := hub.file(source, _FILE, commit):
      yield path
      return
  except ConnectionError:
    # The shards may be cached without a record that this file does not exist.
    if not _has_index(source, commit):
      raise
  index = hub.file(source, _INDEX, commit)
  if index is None:
    raise ValueError(
      f'there is neither {_FILE} nor {_INDEX}; other formats are not read'
    )
  shards: Any = config_json.load(index).get('weight_map')
  checks.instance(f'weight_map in {index.name}', shards, dict, 'a JSON object')
  for name in sorted(set(map(str, shards.values()))):
    path = hub.file(source, name, commit)
    if path is None:
      raise ValueError(f'the shard {name} is missing')
    yield path


def _has_index(source: str, commit: str) -> bool:
  try:
    return hub.file(source, _INDEX, commit) is not None
  except ConnectionError:
    return False


def _open(path: pathlib.Path) -> Any:
  extras.require('lm')
  import safetensors

  try:
    return safetensors.safe_open(paths.with_data(path), framework='numpy')
  except safetensors.SafetensorError as error:
    raise ValueError(f'{path} is damaged or incomplete: {error}') from error


def _tensor(path: pathlib.Path, key: str) -> np.ndarray:
  with _open(path) as file:
    return file.get_tensor(key)


def _by_name(params: PyTree) -> dict[Any, Any]:
  return traverse_util.flatten_dict(params, sep='/')


def write_plain(
  params: PyTree, folder: pathlib.Path, definition: Mapping[str, Any]
) -> None:
  """Writes model.safetensors with the names of the leaves, and `Model.definition`."""
  extras.require_module('safetensors', 'experiments')
  import safetensors.numpy

  tensors = {
    name: np.ascontiguousarray(x) for name, x in _by_name(params).items()
  }
  metadata = {'definition': json.dumps(definition)}
  safetensors.numpy.save_file(tensors, folder / _FILE, metadata)


def write(
  arch: Architecture,
  params: PyTree,
  folder: pathlib.Path,
  *,
  lora_scale: float,
  lora_tokens: Sequence[int] = (),
) -> None:
  """Writes model.safetensors in float32, with LoRA adapters merged into their kernels."""
  extras.require('lm')
  import safetensors.numpy

  leaves = {
    name: np.asarray(x, np.float32) for name, x in _by_name(params).items()
  }
  tensors = {}
  for name, leaf in leaves.items():
    module, _, kind = name.rpartition('/')
    if kind.startswith('lora_'):
      continue
    if kind == 'kernel' and f'{module}/lora_a' in leaves:
      leaf = (
        leaf
        + lora_scale * leaves[f'{module}/lora_a'] @ leaves[f'{module}/lora_b']
      )
    if kind == 'embedding' and f'{module}/lora_rows' in leaves:
      leaf = leaf.copy()
      leaf[list(lora_tokens)] += leaves[f'{module}/lora_rows']
    views = _views(arch, name, leaf)
    # The GPT-2 of transformers always has biases.
    if not (arch.is_llama or arch.bias or kind == 'embedding'):
      zeros = np.zeros_like(leaf[:, 0] if kind == 'kernel' else leaf)
      views |= _views(arch, f'{module}/bias', zeros)
    # safetensors ignores strides.
    tensors |= {key: np.ascontiguousarray(x) for key, x in views.items()}
  safetensors.numpy.save_file(
    tensors, folder / _FILE, metadata={'format': 'pt'}
  )
