"""The language models that a config can name."""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import pathlib
from typing import Any, cast

import jax
from absl import logging
from flax import nnx

from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _layers, _model
from jax_dsgd.trainer.models.language import (
  adapters,
  config_json,
  decoder,
  head,
  tensors,
)
from jax_dsgd.trainer.models.language.settings import Architecture, Options

_OPTIONS = tuple(
  x.name for x in dataclasses.fields(Options) if x.name != 'document_mask'
)
# The fields of `Architecture` that a user can set.
_FIELDS = {
  'gpt2': (*config_json.FIELDS['gpt2'], 'bias', 'qk_norm'),
  'llama': (*config_json.FIELDS['llama'], 'qk_norm'),
}


def gpt2(
  dataset: datasets.Dataset, *, source: str = '', **options: Any
) -> _model.Model:
  """Returns GPT-2: learned positions, LayerNorm, GELU and a tied output layer.

  Args:
    dataset: tokens [N, T] with one target each.
    source: a Hugging Face name or a folder; '' to train from scratch.
    **options: those of `pretrained`. From scratch also `width`, `depth`, `heads`,
      `mlp_width`, `bias`, `tied`, `norm_epsilon` and `qk_norm`, and `vocabulary`
      and `context`, which default to those of the data set.

  Returns:
    The model. Each parameter of the blocks has a first axis of size `depth`.

  Raises:
    ValueError: as `pretrained` does.

  >>> model = gpt2(datasets.shakespeare(roles=1), width=16, depth=3)
  >>> params = jax.eval_shape(model.init, jax.random.key(0))
  >>> params['blocks']['mlp_in']['kernel'].shape
  (3, 16, 64)
  """
  return build('gpt2', dataset, source, options)[0]


def llama(
  dataset: datasets.Dataset, *, source: str = '', **options: Any
) -> _model.Model:
  """Returns Llama: RoPE, grouped-query attention, RMSNorm, SwiGLU and no biases.

  Args:
    dataset: tokens [N, T] with one target each.
    source: a Hugging Face name or a folder; '' to train from scratch.
    **options: those of `gpt2` except `bias`. From scratch also `kv_heads`,
      `head_width` and `rope_theta`.

  Returns:
    The model. Each parameter of the blocks has a first axis of size `depth`.

  Raises:
    ValueError: as `pretrained` does.

  >>> model = llama(datasets.shakespeare(roles=1), width=32, heads=4, kv_heads=1)
  >>> params = jax.eval_shape(model.init, jax.random.key(0))
  >>> params['blocks']['key']['kernel'].shape
  (2, 32, 8)
  """
  return build('llama', dataset, source, options)[0]


def pretrained(
  dataset: datasets.Dataset, *, source: str, **options: Any
) -> _model.Model:
  """Returns a pretrained GPT-2, Llama, Qwen2 or Qwen3, as its config.json says.

  Args:
    dataset: tokens [N, T] of the model's tokenizer, with one target each.
    source: a Hugging Face name, or a folder with config.json and safetensors.
    **options: `revision`, a branch, tag or commit on the Hub; and `dtype`, `remat`,
      `fused_attention`, `dropout`, `lora_rank`, `lora_alpha` and `lora_tokens`, see
      `settings.Options`.

  Returns:
    The model. `init` returns random parameters, which `weights` replaces. The
    weights are downloaded and checked when `weights` is first used.

  Raises:
    ValueError: an unknown or invalid option, an unsupported config.json, or a
      vocabulary or context smaller than that of the data set.
    OSError: the source cannot be found.
  """
  return build('pretrained', dataset, source, options)[0]


def build(
  name: str, dataset: datasets.Dataset, source: str, arguments: dict[str, Any]
) -> tuple[_model.Model, decoder.Decoder]:
  """Checks the arguments of the constructor `name`; returns its model and its abstract module."""
  length = _layers.sequence_length(name, dataset)
  fields = dict(arguments)
  revision = fields.pop('revision', '')
  # A run passes the source's settings that its workdir has stored, as JSON.
  stored = fields.pop('stored', None)
  untrained = fields.pop('untrained', ())  # See `untrained.ends`
  given = {key: fields.pop(key) for key in _OPTIONS if key in fields}
  tokenizer = getattr(dataset, 'tokenizer', None)
  eos = getattr(tokenizer, 'eos', None)
  ends = getattr(dataset, 'ends', None) or ([] if eos is None else [eos])
  try:
    for key in fields:
      known = ('source', 'revision', *_OPTIONS, *_FIELDS.get(name, ()))
      checks.choice('an option', key, known)
    if source == '' and name in _FIELDS and not revision:
      defaults = {
        'vocabulary': dataset.outputs,
        'context': length,
        'bias': name == 'gpt2',
      }
      arch = Architecture(family=name, **(defaults | fields))
      found = config_json.Source('', '', config_json.describe(arch, eos), {})
    else:
      found = _source(source, revision, stored)
      arch = _architecture(name, found, fields)
    _require_fit(arch, dataset.outputs, length)
    tokens = given.pop('lora_tokens', None)
    if tokens is None:
      # The rows of a token that ended nothing so far are hardly trained.
      is_old = getattr(dataset, 'ends', ()) is None  # See `Corpus.ends`
      is_adapted = given.get('lora_rank') and source and not is_old
      trained = set(found.ends) - set(untrained)
      tokens = [x for x in ends if is_adapted and x not in trained]
    options = Options(
      **given,
      lora_tokens=_ids(tokens, getattr(tokenizer, 'vocabulary', {}), arch),
      document_mask=getattr(dataset, 'document_mask', False),
    )
  except ValueError as error:
    raise ValueError(f'{name}: {error}') from error
  abstract = nnx.eval_shape(lambda: decoder.Decoder(arch, options, nnx.Rngs(0)))
  model = _functions(abstract, found)._replace(
    flops=arch.flops(length),
    export=functools.partial(_export, arch, options, found, ends),
  )
  if options.lora_rank and source:
    write = functools.partial(adapters.write, arch, options, found)
    model = model._replace(export_adapter=write)
  return model, abstract


def _source(name: str, revision: str, stored: str | None) -> config_json.Source:
  if not name or not isinstance(name, str | os.PathLike):
    raise ValueError(
      f'source must be a Hugging Face name or a folder, got {name!r}'
    )
  if stored is None:
    return config_json.resolve(os.fspath(name), revision)
  return config_json.Source(os.fspath(name), revision, **json.loads(stored))


def _architecture(
  name: str, source: config_json.Source, fields: dict[str, Any]
) -> Architecture:
  """Reads a config.json, which must agree with the constructor and its arguments."""
  arch = config_json.read(source)
  if name not in ('pretrained', arch.family):
    raise ValueError(
      f"{source.name!r} is a {arch.family} model; use {arch.family!r} or 'pretrained'"
    )
  for key, value in fields.items():
    if value != getattr(arch, key):
      raise ValueError(
        f'{key} must be {getattr(arch, key)} as in {source.name!r}, or not set, got {value!r}'
      )
  return arch


def _ids(
  tokens: Any, vocabulary: dict[str, int], arch: Architecture
) -> tuple[int, ...]:
  """Returns the sorted ids of `lora_tokens`."""
  listed = tokens if isinstance(tokens, list | tuple) else [tokens]
  ids = [vocabulary.get(x) if isinstance(x, str) else x for x in listed]
  if not all(type(x) is int and 0 <= x < arch.vocabulary for x in ids):
    raise ValueError(
      f'lora_tokens must be tokens of the tokenizer, or their ids, got {tokens!r}'
    )
  return tuple(sorted(set(cast(list[int], ids))))


def _definition(arch: Architecture, options: Options) -> dict[str, Any]:
  """Returns `Model.definition`. A longer context changes nothing at earlier positions."""
  definition = dataclasses.asdict(arch)
  del definition['context'], definition['vocabulary']
  if not arch.qkv_bias:
    del definition['qkv_bias']  # Stored definitions lack it.
  if options.lora_rank:
    definition['lora_alpha'] = options.lora_alpha or options.lora_rank
  if options.lora_tokens:
    definition['lora_tokens'] = options.lora_tokens
  return json.loads(json.dumps(definition))


def _export(
  arch: Architecture,
  options: Options,
  source: config_json.Source,
  ends: list[int],
  params: PyTree,
  folder: pathlib.Path,
) -> None:
  folder.mkdir(parents=True, exist_ok=True)
  if arch.qk_norm and not source.name:
    logging.warning(
      'the %s of transformers has no qk_norm, so this export is plain safetensors '
      'without config.json; load it with config.initial_weights',
      arch.family,
    )
    tensors.write_plain(params, folder, _definition(arch, options))
    return
  tensors.write(
    arch,
    params,
    folder,
    lora_scale=options.lora_scale,
    lora_tokens=options.lora_tokens,
  )
  config_json.write(ends, source, folder)


def _require_fit(arch: Architecture, vocabulary: int, length: int) -> None:
  if vocabulary > arch.vocabulary:
    raise ValueError(
      f"the data set's vocabulary must be at most the model's {arch.vocabulary} tokens, "
      f'got {vocabulary}'
    )
  if length > arch.context:
    raise ValueError(
      f"the data set's sequence_length must be at most the model's context of {arch.context}, "
      f'got {length}'
    )


def _functions(
  abstract: decoder.Decoder, source: config_json.Source
) -> _model.Model:
  """Returns a decoder as pure functions."""
  arch = abstract.arch
  options = abstract.options
  graphdef, state = nnx.split(abstract)
  shapes = nnx.to_pure_dict(state)

  def init(key):
    module = decoder.Decoder(arch, options, nnx.Rngs(key))
    return nnx.to_pure_dict(nnx.state(module))

  def module_of(params):
    params = jax.tree.map(jax.numpy.asarray, params)
    return nnx.merge(graphdef, nnx.State(params), copy=True)

  def decode(params, inputs, key=None):
    return module_of(params)(inputs, key)

  def apply(params, inputs):
    return head.logits(*decode(params, inputs))

  def train(params, inputs, batch_stats, key):
    return head.logits(*decode(params, inputs, key)), batch_stats

  def token_losses(params, inputs, targets, *, smoothing=0.0, key=None):
    return head.cross_entropy(*decode(params, inputs, key), targets, smoothing)

  def max_attention_logits(params, inputs):
    return module_of(params).max_attention_logits(inputs)

  weights = tensors.Pretrained(source.name, arch, shapes, source.commit)
  adapted = ('*/lora_a', '*/lora_b') + ('*/lora_rows',) * bool(
    options.lora_tokens
  )
  dtype = options.dtype
  if source.name:
    dtype = source.config.get('dtype') or source.config.get('torch_dtype')
  return _model.Model(
    init=init,
    apply=apply,
    train=train if options.dropout else None,
    weights=weights if source.name else None,
    trainable=adapted if options.lora_rank else ('*',),
    token_losses=token_losses,
    max_attention_logits=max_attention_logits,
    masks_documents=options.document_mask,
    definition=_definition(arch, options),
    narrow=('*/kernel', '*/embedding') if dtype == 'bfloat16' else (),
  )
