"""`large_transformer` as the parts of a pipeline."""

from __future__ import annotations

import jax
import jax.numpy as jnp
from flax import nnx

from jax_dsgd import parallel
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model, losses
from jax_dsgd.trainer.models.language import staged
from jax_dsgd.trainer.models.transformer import LargeTransformer

_MODULES = {'first': ('embed', 'positions'), 'last': ('norm', 'head')}


def in_parts(model: _model.Model, heads: int) -> staged.StagedDecoder:
  """Returns a model of `large_transformer`, with the conventions of `staged_decoder`."""
  shapes = jax.eval_shape(model.init, jax.random.key(0))
  vocabulary, width = shapes['embed']['embedding'].shape
  depth = len(shapes['blocks']['mlp_in']['kernel'])
  sizes = vocabulary, len(shapes['positions']), width, depth, heads
  abstract = nnx.eval_shape(lambda: LargeTransformer(*sizes, rngs=nnx.Rngs(0)))

  def module(name, params):
    graphdef, _ = nnx.split(getattr(abstract, name))
    return nnx.merge(graphdef, nnx.State(params), copy=True)

  def call(name, params, x):
    return module(name, params)(x)

  def max_attention_logits(params, x):
    return module('blocks', params).max_attention_logits(x)

  def first(params, batch, key=None):
    tokens, _ = batch
    x = call('embed', params['embed'], tokens)
    x += params['positions'][None, : tokens.shape[1]]
    return x.astype(abstract.dtype)

  def logits(params, x, shared=None):
    return call('head', params['head'], call('norm', params['norm'], x))

  def last(params, x, batch, key=None):
    _, targets = batch
    real = jnp.mean(targets != datasets.MASKED)
    return real * losses.mean(logits(params, x), targets)

  def to_parts(params):
    ends = {
      part: {name: params[name] for name in names}
      for part, names in _MODULES.items()
    }
    return {**ends, 'layers': params['blocks']}

  return staged.StagedDecoder(
    model=model,
    parts=parallel.StagedModel(
      first=first,
      layer=lambda params, x, key=None: call('blocks', params, x),
      last=last,
      policy=jax.checkpoint_policies.nothing_saveable,
    ),
    to_parts=to_parts,
    from_parts=lambda x: {**x['first'], **x['last'], 'blocks': x['layers']},
    logits=logits,
    max_attention_logits=max_attention_logits,
  )
