"""Transformers that are cut into the stages of a pipeline."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import PartitionSpec

from jax_dsgd import compressors, ledger, memories, parallel, runtime
from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model, _varying, transformer
from jax_dsgd.trainer.models.language import staged

_AXIS = 'stage'
_FULL = 32  # bits


class _Stages(NamedTuple):
  """The blocks of a transformer as a pipeline, emulated on the device of one worker.

  The embedding and the output layer stay outside: under `vmap`, every stage
  would compute them at every tick.
  """

  layers: tuple[int, ...]
  micro_batches: int
  boundary: parallel.Boundary
  policy: Callable[..., bool] = jax.checkpoint_policies.everything_saveable

  @property
  def workers(self) -> runtime.Workers:
    return runtime.emulate(len(self.layers), axis_name=_AXIS)

  def init(self, examples: int, length: int, width: int) -> PyTree:
    """Returns the boundary's state, with one row per stage."""
    shape = jax.ShapeDtypeStruct((length, width), jnp.float32)
    return self.workers.replicate(self.boundary.init(examples, shape))

  def run(
    self,
    layer: Callable[..., jax.Array],
    blocks: PyTree,
    x: jax.Array,
    state: PyTree,
    ids: jax.Array | None,
    key: jax.Array | None = None,
  ) -> tuple[jax.Array, PyTree]:
    """Applies the blocks to x; also returns the boundary's new state."""
    run = parallel.gpipe(
      parallel.StagedModel(
        first=lambda params, x, key=None: x,
        layer=layer,
        last=lambda params, x, batch, key=None: x,
        policy=self.policy,
      ),
      self.layers,
      boundary=self.boundary,
      micro_batches=self.micro_batches,
      axis_name=_AXIS,
    )
    params = {'first': (), 'layers': blocks, 'last': ()}
    results, state = _differentiable(run, self.workers)(
      parallel.split_stages(params, self.layers),
      self.workers.replicate(x),
      state,
      self.workers.replicate((ids, key)),
    )
    return results[-1].reshape(x.shape), state  # the last stage's


def _stages(
  name: str,
  layers: Sequence[int],
  micro_batches: int,
  bits: int,
  gradient_bits: int,
  memory: memories.Memory | None,
) -> _Stages:
  """Checks the arguments of the constructor `name`, and returns its pipeline."""

  def quantizer(argument, bits):
    checks.choice(f'{name}: {argument}', bits, (*range(2, 9), _FULL))
    if bits == _FULL:
      return compressors.identity()
    return compressors.scaled_features(bits)

  boundary = parallel.compressed_boundary(
    quantizer('bits', bits),
    quantizer('gradient_bits', gradient_bits),
    axis_name=_AXIS,
    memory=memory,
    store=compressors.scaled_features(8),
  )
  checks.instance(f'{name}: layers', layers, Iterable, 'a tuple of integers')
  counts = checks.integers(f'{name}: layers', layers, at_least=0)
  micro_batches = checks.integer(f'{name}: micro_batches', micro_batches)
  return _Stages(counts, micro_batches, boundary)


class _References(nnx.Variable):
  """What the stages remember of each example."""


class _PipelinedTransformer(transformer.LargeTransformer):
  """Trains its blocks as a pipeline of emulated stages, and evaluates them in one piece."""

  dtype = jnp.float32
  deterministic = False  # Flax sets it for evaluation.

  def __init__(
    self, *sizes: int, stages: _Stages, examples: int, rngs: nnx.Rngs
  ):
    super().__init__(*sizes, rngs=rngs)
    _, numbered_length, width, _, _ = sizes
    self.stages = nnx.static(stages)
    self.references = _References(
      stages.init(examples, numbered_length - 1, width)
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

  def max_attention_logits(self, tokens: jax.Array) -> jax.Array:
    """Returns those of the tokens that follow the example's number."""
    return super().max_attention_logits(tokens[:, 1:])

  def _run_stages(self, x: jax.Array, numbers: jax.Array) -> jax.Array:
    structure, blocks = nnx.split(self.blocks)
    x, references = self.stages.run(
      lambda block, x: nnx.merge(structure, block)(x),
      blocks,
      x,
      self.references.get_value(),
      numbers,
    )
    self.references.set_value(references)
    return x


def _differentiable(
  run: Callable[..., Any], stages: runtime.Workers
) -> Callable[..., Any]:
  """Runs all stages, with a gradient that can be taken outside of them.

  JAX differentiates communication with a gradient of its own only where its
  axis is bound. So the gradient function of each stage is made there, and
  returned as a row.
  """

  def run_stage(params, x, state, ids_and_key):
    def run_with_aux(params, x):
      return run(params, state, x, *ids_and_key)

    return jax.vjp(run_with_aux, params, x, has_aux=True)

  @jax.custom_vjp
  def run_all(*rows):
    return run_all_forward(*rows)[0]

  def run_all_forward(*rows):
    results, vjp, state = _without_types(stages.spmd(run_stage), *rows)
    return (results, state), vjp

  def run_all_backward(vjp, cotangents):
    results, _ = cotangents
    gradients = _without_types(
      stages.spmd(lambda vjp, row: vjp(row)), vjp, results
    )
    return *gradients, None, None

  run_all.defvjp(run_all_forward, run_all_backward)
  return run_all


def _without_types(function: Callable[..., PyTree], *args: PyTree) -> PyTree:
  """Calls a function without `check_vma`, under which an axis of `vmap` has no index."""
  if not jax.sharding.get_abstract_mesh().manual_axes:
    return function(*args)
  return _varying.unchecked(function, PartitionSpec(), *args)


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
  stages = _stages(
    'pipelined_transformer', layers, micro_batches, bits, gradient_bits, memory
  )
  module = functools.partial(
    _PipelinedTransformer, stages=stages, examples=len(dataset.inputs)
  )
  return transformer.language_model(
    module, dataset, width=width, depth=sum(stages.layers), heads=heads
  )


def pipelined_decoder(
  dataset: datasets.Dataset,
  *,
  family: str = 'pretrained',
  source: str = '',
  layers: Sequence[int] = (1, 1),
  micro_batches: int = 4,
  bits: int = 4,
  gradient_bits: int = 8,
  memory: memories.Memory | None = None,
  **options: Any,
) -> _model.Model:
  """Returns GPT-2 or Llama, with blocks that are trained as in `pipelined_transformer`.

  It has the parameters of the plain model, and is evaluated and exported as that.
  The stages recognize a training example by a hash of its tokens.

  Args:
    dataset: tokens [N, T] with one target each.
    family: 'gpt2', 'llama', or 'pretrained' for whichever `source` is.
    source: a Hugging Face name or a folder; '' to train from scratch.
    layers: the number of blocks of each stage. Their sum is the depth.
    micro_batches: as for `pipelined_transformer`.
    bits: as for `pipelined_transformer`.
    gradient_bits: as for `pipelined_transformer`.
    memory: as for `pipelined_transformer`. References take 2 bytes per stage
      and entry of the activations of the whole training set.
    **options: those of `gpt2`, `llama` or `pretrained`.

  Raises:
    ValueError: layers that do not add up to the depth, references that do not
      fit in memory, and as the plain model does.

  >>> model = pipelined_decoder(datasets.shakespeare(roles=1), family='llama', layers=(2, 1))
  >>> jax.eval_shape(model.init, jax.random.key(0))['blocks']['key']['kernel'].shape
  (3, 64, 64)
  """
  name = 'pipelined_decoder'
  stages = _stages(name, layers, micro_batches, bits, gradient_bits, memory)
  if getattr(dataset, 'document_mask', False):
    raise ValueError(f"{name}: the data set's document_mask must be False")
  if not source and family != 'pretrained':
    options.setdefault('depth', sum(stages.layers))
  decoder = staged.staged_decoder(
    dataset, family=family, source=source, **options
  )
  stages = stages._replace(policy=decoder.parts.policy)
  shapes = jax.eval_shape(decoder.model.init, jax.random.key(0))
  depth, width = shapes['blocks']['norm_0']['scale'].shape
  if sum(stages.layers) != depth:
    raise ValueError(
      f"{name}: layers must add up to the model's {depth} blocks, got {stages.layers}"
    )

  def init_stats():
    examples, length = dataset.inputs.shape
    return {'references': stages.init(examples, length, width)}

  stats = jax.eval_shape(init_stats)
  checks.fits_in_memory(
    f'{name}: the references of {len(dataset.inputs):,} examples',
    ledger.payload_bytes(stats),
  )
  remembers = stats['references'].is_known is not None
  ids_of = _recognizer(dataset.inputs[:]) if remembers else lambda tokens: None

  def train(params, tokens, batch_stats, key):
    params = decoder.to_parts(params)
    embedding_key, blocks_key = jax.random.split(key)
    x = decoder.parts.apply_first(params, (tokens, None), embedding_key)
    x, references = stages.run(
      decoder.parts.layer,
      params['layers'],
      x,
      batch_stats['references'],
      ids_of(tokens),
      blocks_key,
    )
    logits = decoder.logits(params['last'], x, shared=params.get('shared'))
    return logits, {'references': references}

  return decoder.model._replace(
    apply=lambda params, tokens, batch_stats=None: decoder.model.apply(
      params, tokens
    ),
    train=train,
    init_stats=init_stats,
    token_losses=None,  # It could not return the references.
  )


def _recognizer(examples: np.ndarray) -> Callable[[jax.Array], jax.Array]:
  """Returns `tokens -> ids`: the rank of each row's hash among those of the examples.

  Rows whose hashes collide share a reference. That costs accuracy, but both
  stages still agree on it.
  """
  rng = np.random.default_rng(0)
  factors = (
    rng.integers(2**32, size=(1, examples.shape[1]), dtype=np.uint32) | 1
  )

  def hashes(tokens):
    return (tokens.astype(np.uint32) * factors).sum(1, dtype=np.uint32)

  # Without the largest hash, every rank is the id of an example.
  known = np.sort(hashes(examples))[None, :-1]
  return lambda tokens: jnp.sum(known < hashes(tokens)[:, None], axis=1)
