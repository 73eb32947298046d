"""A model is two pure functions over a plain dict of arrays."""

from __future__ import annotations

import functools
import inspect
import math
import pathlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen, nnx

from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import datasets

Array = jax.Array | np.ndarray
Weights = Mapping[str, Callable[[], np.ndarray]]

# The workers' axis while a step is traced whose batch normalization covers the global batch
statistics_axis = jax.make_user_context(None)


class Model(NamedTuple):
  """A model as pure functions.

  The first two are enough for a model that has only parameters, and computes
  the same in training and in evaluation.

  Attributes:
    init: key -> params, nested dicts with string keys and float32 leaves.
    apply: (params, inputs [B, ...]) -> logits [B, outputs] or [B, T, outputs],
      or values [B] if the data set has one output. If there are batch
      statistics, they are its third argument.
    train: (params, inputs, batch_stats, key) -> (outputs, batch_stats), used in
      training; None for `apply`.
    init_stats: () -> batch_stats, the running statistics before training; None
      if the model has none.
    split: (params, inputs, tier) -> (outputs, client_outputs), for a model that
      a client and a server train together. The client has the first `tier`
      modules, and a head of its own that makes `client_outputs` of what they
      return. No gradient of `outputs` reaches the client's modules. In tier 0
      the client has the whole model. None if the model cannot be split.
    tiers: the largest tier of `split`.
    weights: pretrained values that replace those of `init`: for the name of a
      leaf, such as 'blocks/norm/scale', a function that reads it on the host.
    trainable: patterns of the names of the leaves that are trained. All others
      are frozen.
    token_losses: (params, inputs, targets, *, smoothing=0.0, key=None) -> the
      float32 cross entropy of each target [B, T], for a model that computes it
      without all logits in memory. Targets are >= 0. The key is that of dropout;
      None in evaluation.
    flops: the floating point operations of the forward pass on one example;
      None to count the matrix products of `apply`.
    export: (params, folder), writes NumPy parameters into a local folder, in the
      format in which others load this architecture.
    layers: with `heads`, the model of `split` as the functions of `actors.Tiers`,
      so that a client on Ray holds only its tier.
    heads: the head of each tier.
    ids: inputs -> the rows to look up in each embedding table, by its path, for
      `parallel.sparse_value_and_grad`. `apply` then also takes `(inputs, vectors)`
      as inputs, with None for the tables. None for dense gradients.
    max_attention_logits: (params, inputs) -> the largest attention logit of each
      position [B, T], over all layers, heads and the keys that it sees. None for
      a model without attention.
    masks_documents: whether it takes `~id` for the first token of a document, and
      keeps attention inside each.
    definition: what determines its function beside the parameters, as JSON values.
      Initial weights that were trained under another get a warning.
    export_adapter: like `export`, for its adapters alone; None without any.
    narrow: patterns of the leaves that are expected to fit bfloat16, and that it also
      takes in that dtype. If frozen, they are held so, unless a loaded value would change.
  """

  init: Callable[[jax.Array], PyTree]
  apply: Callable[..., jax.Array]
  train: Callable[..., tuple[jax.Array, PyTree]] | None = None
  init_stats: Callable[[], PyTree] | None = None
  split: Callable[..., tuple[jax.Array, jax.Array]] | None = None
  tiers: int = 0
  weights: Weights | None = None
  trainable: tuple[str, ...] = ('*',)
  token_losses: Callable[..., jax.Array] | None = None
  flops: float | None = None
  export: Callable[[PyTree, pathlib.Path], None] | None = None
  layers: Mapping[str, Callable[..., Any]] | None = None
  heads: Mapping[str, Callable[..., Any]] | None = None
  ids: Callable[[jax.Array], PyTree] | None = None
  max_attention_logits: Callable[..., jax.Array] | None = None
  masks_documents: bool = False
  definition: Mapping[str, Any] | None = None
  export_adapter: Callable[[PyTree, pathlib.Path], None] | None = None
  narrow: tuple[str, ...] = ()


class _Bridged(nnx.Module):
  """A Linen module that follows NNX's `train` and `eval`."""

  def __init__(self, module: linen.Module, inputs: Any, rngs: nnx.Rngs):
    self.deterministic = False
    self.flags = tuple(inspect.signature(module).parameters)
    self.linen = nnx.bridge.ToNNX(module, rngs=rngs)
    nnx.bridge.lazy_init(self, jnp.asarray(inputs))

  def __call__(self, inputs: Any) -> Any:
    trains = not self.deterministic
    modes: Any = dict.fromkeys(('train', 'training', 'is_training'), trains)
    modes['deterministic'] = self.deterministic
    given: Any = {name: x for name, x in modes.items() if name in self.flags}
    with linen.intercept_methods(_synchronized):
      return self.linen(inputs, mutable=['batch_stats'], **given)


def _synchronized(call: Any, args: Any, kwargs: Any, context: Any) -> Any:
  """Calls a method of Linen, and first gives a batch normalization the workers' axis."""
  if isinstance(context.module, linen.BatchNorm):
    _add_axis(context.module)
  return call(*args, **kwargs)


def _add_axis(layer: Any) -> None:
  if statistics_axis.value:
    names = jax.tree.leaves([layer.axis_name, statistics_axis.value])
    object.__setattr__(layer, 'axis_name', tuple(dict.fromkeys(names)))


def from_module(
  build: Callable[..., Any], *, outputs: int, inputs: Array | None = None
) -> Model:
  """Returns the `Model` of a Flax module, also with batch normalization and dropout.

  In training, layers are in the mode of `module.train()`, with a new key for
  each step and worker; in evaluation in that of `module.eval()`. The trainer
  gives Flax's `BatchNorm` the workers' axis, unless `config.local_statistics` is set.

  Args:
    build: a Linen module, whose argument `train`, `training` or `deterministic` gets the mode; or
      a function from `nnx.Rngs` to an NNX module. Its sub-modules must be attributes, since a
      list puts integers into the paths of the parameters, and checkpoints need
      strings.
    outputs: the size of the last axis that the module returns. If it is 1, the
      axis is removed.
    inputs: for Linen, a batch such as `dataset.inputs[:1]`.

  Returns:
    The model. Its functions work under `jit`, `grad`, `vmap` and `eval_shape`.
    Inputs that are a tuple are the arguments of the module.

  >>> model = from_module(lambda rngs: nnx.Linear(3, 2, rngs=rngs), outputs=2)
  >>> params = model.init(jax.random.key(0))
  >>> jax.tree.map(jax.numpy.shape, params), model.apply(params, jax.numpy.ones((5, 3))).shape
  ({'bias': (2,), 'kernel': (3, 2)}, (5, 2))
  """
  if isinstance(build, linen.Module):
    if inputs is None:
      raise ValueError(
        'from_module: a Linen module needs inputs, such as dataset.inputs[:1]'
      )
    build = functools.partial(_Bridged, build, inputs)

  def checked():
    if isinstance(module := build(nnx.Rngs(0)), linen.Module):
      raise ValueError('from_module: pass a Linen module itself, with inputs')
    return module

  # All that is neither a parameter nor a key counts as batch statistics.
  kinds = (nnx.Param, nnx.RngState, ...)
  graphdef, _, rng_state, stats = nnx.split(nnx.eval_shape(checked), *kinds)

  def init(key: jax.Array) -> PyTree:
    _, params, _, _ = nnx.split(build(nnx.Rngs(key)), *kinds)
    return nnx.to_pure_dict(params)

  # Compiled, because the parameters are then left out.
  @jax.jit
  def init_stats() -> PyTree:
    _, _, _, stats = nnx.split(build(nnx.Rngs(0)), *kinds)
    return nnx.to_pure_dict(stats)

  def module_of(params: PyTree, batch_stats: PyTree, key: jax.Array) -> Any:
    states = (nnx.State(params), _keys(rng_state, key), nnx.State(batch_stats))
    return nnx.merge(graphdef, *states, copy=True)

  def call(module: Any, inputs: Any) -> jax.Array:
    result = module(*inputs) if isinstance(inputs, tuple) else module(inputs)
    return result[..., 0] if outputs == 1 else result

  def apply(
    params: PyTree, inputs: Array, batch_stats: PyTree | None = None
  ) -> jax.Array:
    module = module_of(params, batch_stats or {}, jax.random.key(0))
    module.eval()
    return call(module, inputs)

  def train(
    params: PyTree, inputs: Array, batch_stats: PyTree, key: jax.Array
  ) -> tuple[jax.Array, PyTree]:
    module = module_of(params, batch_stats, key)
    module.train()
    for _, layer in nnx.iter_graph(module):
      if isinstance(layer, nnx.BatchNorm):
        _add_axis(layer)
    result = call(module, inputs)
    _, _, _, stats = nnx.split(module, *kinds)
    return result, nnx.to_pure_dict(stats)

  return Model(
    init,
    apply,
    train=train if rng_state or stats else None,
    init_stats=init_stats if stats else None,
  )


def _keys(rng_state: Any, key: jax.Array) -> Any:
  """Returns the state of a module's random streams, started anew from a key."""
  leaves, structure = jax.tree.flatten(rng_state)
  started = [
    jax.random.split(jax.random.fold_in(key, i), x.shape)
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
    else jnp.zeros(x.shape, x.dtype)
    for i, x in enumerate(leaves)
  ]
  return jax.tree.unflatten(structure, started)


def layer_sizes(where: str, values: Sequence[int]) -> tuple[int, ...]:
  """Returns layer sizes as a tuple of ints, and refuses anything else.

  >>> layer_sizes('mlp: hidden', [64, 0])
  Traceback (most recent call last):
  ValueError: mlp: hidden[1] must be an integer >= 1, got 0
  """
  if not isinstance(values, (tuple, list)):
    raise ValueError(
      f'{where} must be a tuple of integers >= 1, got {values!r}'
    )
  return checks.integers(where, values)


def feature_count(model: str, dataset: datasets.Dataset) -> int:
  """Returns the number of features per example of a data set; the model refuses tokens."""
  if not np.issubdtype(dataset.inputs.dtype, np.floating):
    raise ValueError(
      f'{model} needs float features; data set {dataset.name!r} has {dataset.inputs.dtype} inputs'
    )
  return math.prod(dataset.inputs.shape[1:])
