"""GPT-2 and Llama as the parts of a pipeline."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from jax_dsgd import parallel
from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model
from jax_dsgd.trainer.models.language import decoder, families, head

FAMILIES = ('gpt2', 'llama', 'pretrained')


class StagedDecoder(NamedTuple):
  """A language model, whole and in parts.

  Attributes:
    model: the whole model, which initializes, loads and exports parameters.
    parts: the same for a pipeline. A batch is `(tokens, targets)`, each [B, T].
      The result is the mean cross entropy over all B T positions. A masked
      target adds 0, so each target has the same weight in every micro-batch.
    to_parts: regroups the parameters of `model` into those of `parts`. A tied
      embedding is `'shared'`.
    from_parts: the inverse of `to_parts`.
    logits: `(params['last'], x, *, shared=None) -> logits` [B, T, vocabulary].
    max_attention_logits: `(params of one layer, its input) -> [B, T]`, the largest
      attention logit of each position.
  """

  model: _model.Model
  parts: parallel.StagedModel
  to_parts: Callable[[PyTree], PyTree]
  from_parts: Callable[[PyTree], PyTree]
  logits: Callable[..., jax.Array]
  max_attention_logits: Callable[..., jax.Array] | None = None


def staged_decoder(
  dataset: datasets.Dataset, *, family: str, source: str = '', **options: Any
) -> StagedDecoder:
  """Returns GPT-2 or Llama as a `parallel.StagedModel`.

  Args:
    dataset: tokens [N, T] with one target each.
    family: the constructor, 'gpt2', 'llama' or 'pretrained'.
    source: a Hugging Face name or a folder; '' to train from scratch.
    **options: those of the constructor.

  Raises:
    ValueError: another family, and as the constructor does.

  >>> staged = staged_decoder(datasets.shakespeare(roles=1), family='gpt2', width=16)
  >>> params = staged.to_parts(jax.eval_shape(staged.model.init, jax.random.key(0)))
  >>> {part: list(params[part]) for part in ('first', 'last', 'shared')}
  {'first': ['positions'], 'last': ['norm'], 'shared': ['embed']}
  """
  checks.choice('family', family, FAMILIES)
  model, abstract = families.build(family, dataset, source, options)
  is_tied = abstract.arch.tied
  modules = {
    'first': ('positions',) if is_tied else ('embed', 'positions'),
    'last': ('norm', 'head'),
  }
  if is_tied:
    modules['shared'] = ('embed',)

  def to_parts(params):
    groups = {
      part: {name: params[name] for name in names if name in params}
      for part, names in modules.items()
    }
    return {**groups, 'layers': params['blocks']}

  def from_parts(params):
    outer = {name: x for part in modules for name, x in params[part].items()}
    return {**outer, 'blocks': params['layers']}

  def max_attention_logits(params, x):
    graphdef, _ = nnx.split(abstract.blocks)
    block = nnx.merge(graphdef, nnx.State(params), copy=True)
    return block.max_attention_logits(*_split(x))

  parts, logits = _parts(abstract)
  return StagedDecoder(
    model=model,
    parts=parts,
    to_parts=to_parts,
    from_parts=from_parts,
    logits=logits,
    max_attention_logits=max_attention_logits,
  )


def _split(carry: Any) -> tuple[jax.Array, jax.Array | None]:
  """Returns the activations, and the starts of documents, which may travel with them."""
  return carry if isinstance(carry, tuple) else (carry, None)


def _parts(
  abstract: decoder.Decoder,
) -> tuple[parallel.StagedModel, Callable[..., jax.Array]]:
  """Returns the parts of a decoder, and a last part that returns logits."""
  graphdef, state = nnx.split(abstract)
  block_graphdef, _ = nnx.split(abstract.blocks)
  shapes = nnx.to_pure_dict(state)
  options = abstract.options

  def module(params, shared):
    """Returns the decoder. The parameters of other parts stay abstract."""
    own = jax.tree.map(jnp.asarray, {**params, **(shared or {})})
    return nnx.merge(graphdef, nnx.State({**shapes, **own}), copy=True)

  def first(params, batch, *, shared=None, key=None):
    tokens, _ = batch
    key = key if options.dropout else None
    whole = module(params, shared)
    x = whole.embed_tokens(tokens, key)
    starts = whole.starts(tokens)
    return x if starts is None else (x, starts.astype(jnp.float32))

  def layer(params, x, *, key=None):
    block = nnx.merge(block_graphdef, nnx.State(params), copy=True)
    x, starts = _split(x)
    x = block(x, key if options.dropout else None, starts)
    return x if starts is None else (x, starts)

  def last(params, x, batch, *, shared=None, key=None):
    _, targets = batch
    hidden = module(params, shared).output(_split(x)[0])
    losses = head.cross_entropy(*hidden, targets)
    return jnp.mean(jnp.where(targets == datasets.MASKED, 0, losses))

  def logits(params, x, *, shared=None):
    return head.logits(*module(params, shared).output(_split(x)[0]))

  policies = jax.checkpoint_policies
  policy = (
    policies.nothing_saveable if options.remat else policies.everything_saveable
  )
  return parallel.StagedModel(first, layer, last, policy), logits
