"""A transformer that is cut into the stages of a pipeline."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from jax_dsgd import compressors, memories, parallel, runtime
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model, transformer

_AXIS = 'stage'
_FULL = 32  # bits


class _References(nnx.Variable):
  """What the stages remember of each example."""


class _PipelinedTransformer(transformer.LargeTransformer):
  """Trains its blocks as a pipeline of emulated stages, and evaluates them in one piece."""

  dtype = jnp.float32
  deterministic = False  # Flax sets it for evaluation.

  def __init__(
    self,
    *sizes: int,
    layers: Sequence[int],
    micro_batches: int,
    examples: int,
    boundary: parallel.Boundary,
    rngs: nnx.Rngs,
  ):
    super().__init__(*sizes, rngs=rngs)
    _, numbered_length, width, _, _ = sizes
    self.layers = tuple(layers)
    self.micro_batches = micro_batches
    self.boundary = boundary
    shape = jax.ShapeDtypeStruct((numbered_length - 1, width), self.dtype)
    self.references = _References(
      self._stages.replicate(boundary.init(examples, shape))
    )

  def __call__(self, numbered: jax.Array) -> jax.Array:
    numbers = numbered[:, 0]
    tokens = numbered[:, 1:]
    x = self.embed(tokens) + self.positions[None, : tokens.shape[1]]
    if self.deterministic:
      x = self._run_blocks(x)
    else:
      x = self._run_stages(x, numbers)
    return self.head(self.norm(x))

  @property
  def _stages(self) -> runtime.Workers:
    return runtime.emulate(len(self.layers), axis_name=_AXIS)

  def _run_stages(self, x: jax.Array, numbers: jax.Array) -> jax.Array:
    structure, blocks = nnx.split(self.blocks)
    run = parallel.gpipe(
      parallel.StagedModel(
        first=lambda params, x: x,
        layer=lambda block, x: nnx.merge(structure, block)(x),
        last=lambda params, x, batch: x,
      ),
      self.layers,
      boundary=self.boundary,
      micro_batches=self.micro_batches,
      axis_name=_AXIS,
    )
    params = {'first': (), 'layers': blocks, 'last': ()}
    results, references = _differentiable(run, self._stages)(
      parallel.split_stages(params, self.layers),
      self._stages.replicate(x),
      self.references.get_value(),
      self._stages.replicate(numbers),
    )
    self.references.set_value(references)
    return results[-1].reshape(x.shape)  # the last stage's


def _differentiable(
  run: Callable[..., Any], stages: runtime.Workers
) -> Callable[..., Any]:
  """Runs all stages, with a gradient that can be taken outside of them.

  JAX differentiates communication with a gradient of its own only where its
  axis is bound. So the gradient function of each stage is made there, and
  returned as a row.
  """

  def run_stage(params, x, state, numbers):
    def run_with_aux(params, x):
      return run(params, state, x, numbers)

    return jax.vjp(run_with_aux, params, x, has_aux=True)

  @jax.custom_vjp
  def run_all(*rows):
    return run_all_forward(*rows)[0]

  def run_all_forward(*rows):
    results, vjp, state = stages.spmd(run_stage)(*rows)
    return (results, state), vjp

  def run_all_backward(vjp, cotangents):
    results, _ = cotangents
    gradients = stages.spmd(lambda vjp, row: vjp(row))(vjp, results)
    return *gradients, None, None

  run_all.defvjp(run_all_forward, run_all_backward)
  return run_all


def pipelined_transformer(
  dataset: datasets.Dataset,
  *,
  width: int = 64,
  heads: int = 4,
  layers: Sequence[int] = (1, 1),
  micro_batches: int = 4,
  bits: int = 2,
  gradient_bits: int = 8,
  memory: memories.Memory | None = None,
) -> _model.Model:
  """Returns a transformer whose blocks are trained as a pipeline with compressed boundaries.

  The stages of a worker are emulated on its device. Their references of all
  examples are among the batch statistics, with 8 bits per entry, and count the
  bytes that the stages send.

  Args:
    dataset: tokens [N, 1 + T], of which the first is the number of the example
      (`shakespeare(numbered=True)`), with targets [N, T].
    width: as for `large_transformer`.
    heads: as for `large_transformer`.
    layers: the number of blocks of each stage.
    micro_batches: into how many parts a batch is cut.
    bits: bits per entry of an activation between stages, 2 to 8; 32 for none
      compressed.
    gradient_bits: the same for gradients.
    memory: None for `memories.reference()`, which sends changes since the last
      visit; `memories.none()` compresses activations directly.
  """

  def quantizer(bits):
    if bits == _FULL:
      return compressors.identity()
    return compressors.scaled_features(bits)

  boundary = parallel.compressed_boundary(
    quantizer(bits),
    quantizer(gradient_bits),
    axis_name=_AXIS,
    memory=memory,
    store=compressors.scaled_features(8),
  )
  module = functools.partial(
    _PipelinedTransformer,
    layers=layers,
    micro_batches=micro_batches,
    examples=len(dataset.inputs),
    boundary=boundary,
  )
  return transformer.language_model(
    module, dataset, width=width, depth=sum(layers), heads=heads
  )
