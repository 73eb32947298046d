"""The language models that a config can name."""

from __future__ import annotations

import dataclasses
import os
from typing import Any

import jax
from absl import logging
from flax import nnx

from jax_dsgd import checks
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _layers, _model
from jax_dsgd.trainer.models.language import config_json, decoder, head, tensors
from jax_dsgd.trainer.models.language.settings import Architecture, Options

_OPTIONS = tuple(field.name for field in dataclasses.fields(Options))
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
  """Returns a pretrained GPT-2 or Llama, whichever its config.json describes.

  Args:
    dataset: tokens [N, T] of the model's tokenizer, with one target each.
    source: a Hugging Face name, or a folder with config.json and safetensors.
    **options: `dtype`, `remat`, `fused_attention`, `dropout`, `lora_rank` and
      `lora_alpha`; see `settings.Options`.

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
  fields = {key: x for key, x in arguments.items() if key not in _OPTIONS}
  try:
    for key in fields:
      checks.choice(
        'an option', key, ('source', *_OPTIONS, *_FIELDS.get(name, ()))
      )
    options = Options(
      **{key: x for key, x in arguments.items() if key in _OPTIONS}
    )
    if source == '' and name in _FIELDS:
      defaults = {
        'vocabulary': dataset.outputs,
        'context': length,
        'bias': name == 'gpt2',
      }
      arch = Architecture(family=name, **(defaults | fields))
      tokenizer = getattr(dataset, 'tokenizer', None)
      config = config_json.describe(arch, getattr(tokenizer, 'eos', None))
    else:
      arch, config = _read(name, source, fields)
    _require_fit(arch, dataset.outputs, length)
  except ValueError as error:
    raise ValueError(f'{name}: {error}') from error
  abstract = nnx.eval_shape(lambda: decoder.Decoder(arch, options, nnx.Rngs(0)))
  model = _functions(abstract, config, os.fspath(source))
  return model._replace(flops=arch.flops(length)), abstract


def _read(
  name: str, source: str, fields: dict[str, Any]
) -> tuple[Architecture, dict[str, Any]]:
  """Reads a config.json, which must agree with the constructor and its arguments."""
  if not source or not isinstance(source, str | os.PathLike):
    raise ValueError(
      f'source must be a Hugging Face name or a folder, got {source!r}'
    )
  source = os.fspath(source)
  arch, config = config_json.read(source)
  if name not in ('pretrained', arch.family):
    raise ValueError(
      f"{source!r} is a {arch.family} model; use {arch.family!r} or 'pretrained'"
    )
  for key, value in fields.items():
    if value != getattr(arch, key):
      raise ValueError(
        f'{key} must be {getattr(arch, key)} as in {source!r}, or not set, got {value!r}'
      )
  return arch, config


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
  abstract: decoder.Decoder, config: dict[str, Any], source: str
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

  def export(params, folder):
    folder.mkdir(parents=True, exist_ok=True)
    if arch.qk_norm:
      logging.warning(
        'the %s of transformers has no qk_norm, so this export is plain safetensors '
        'without config.json; load it with config.initial_weights',
        arch.family,
      )
      tensors.write_plain(params, folder)
      return
    tensors.write(arch, params, folder, lora_scale=options.lora_scale)
    config_json.write(config, folder)

  return _model.Model(
    init=init,
    apply=apply,
    train=train if options.dropout else None,
    weights=tensors.Pretrained(source, arch, shapes) if source else None,
    trainable=('*/lora_a', '*/lora_b') if options.lora_rank else ('*',),
    token_losses=token_losses,
    export=export,
    max_attention_logits=max_attention_logits,
  )
