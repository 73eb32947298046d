"""The boundary between two stages of a pipeline: activations forward, gradients backward."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, compressors, ledger, memories
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.parallel import _pipeline_samples
from jax_dsgd.parallel._pipeline_samples import Visit


class BoundaryState(NamedTuple):
  """What one stage remembers.

  Attributes:
    references: of every sample, what was sent to the next stage and what came
      from the previous one, as stored; () without a memory.
    is_known: whether a sample was visited, bool [samples]; None without a
      memory.
    in_full: whether this step sends everything uncompressed.
    count: messages so far, int32, for the keys of random compressors.
    bytes_sent: see `ledger.bytes_sent`.
  """

  references: Any
  is_known: jax.Array | None
  in_full: jax.Array
  count: jax.Array
  bytes_sent: jax.Array

  # Read by `checkpoint.resize_workers`
  partitioned = 'a pipeline; restore it with the same number of stages'


class Boundary(NamedTuple):
  """How the stages of a pipeline pass on activations, and their gradients back.

  Attributes:
    init: `(samples, like) -> state` of one stage, for a number of samples and
      the shapes of one sample's activation, a pytree of `jax.ShapeDtypeStruct`.
    begin_step: `(state, ids) -> state`, before the samples of a step are sent.
    send: `(x, state, sent, received) -> (x of the previous stage, state)`. `sent`
      and `received` are the `Visit`s of the two micro-batches. Differentiable
      in x. Counts the bytes of both directions.
    send_back: `(gradient, state) -> gradient of the next stage`, for schedules
      that do not differentiate `send`. The gradient has None in place of
      integer and boolean leaves.
  """

  init: Callable[[int, PyTree], BoundaryState]
  begin_step: Callable[[BoundaryState, jax.Array | None], BoundaryState]
  send: Callable[
    [PyTree, BoundaryState, Visit, Visit], tuple[PyTree, BoundaryState]
  ]
  send_back: Callable[[PyTree, BoundaryState], PyTree]


def compressed_boundary(
  forward: compressors.Compressor,
  backward: compressors.Compressor,
  *,
  axis_name: str,
  memory: memories.Memory | None = None,
  store: compressors.Compressor | None = None,
  seed: int = 0,
) -> Boundary:
  """Sends the change of each sample's activation since its last visit (AQ-SGD).

      first visit   m = a
      later         m <- m + C(a - m)
      backward      C'(dL/da)

  Here a is the activation of a sample at the end of a stage. The next stage
  continues from m, which both stages remember. As training settles, a changes
  little between epochs, so the error of m vanishes, and a few bits are enough.
  Errors of the gradients are not remembered.

  A step with a new sample sends everything in full, activations and gradients.
  With one order of samples per epoch this is the first epoch.

  An activation may be a pytree. Each leaf of floats is compressed on its own.
  Integer and boolean leaves are sent exactly, and only forward. So make a mask
  boolean: one of floats would be rounded.

  Args:
    forward: C, the compressor of a micro-batch of activations; published are 2
      to 4 bits of `compressors.scaled_features`.
    backward: C', that of gradients; published are 4 to 8 bits.
    axis_name: the axis of the stages.
    memory: None for `memories.reference()`. `memories.none()` compresses
      activations directly, and needs no ids.
    store: how m is kept, a compressor that is applied to each sample; None for
      float32. `compressors.scaled_features(4)` takes an eighth of the memory.
    seed: the seed of random compressors.

  Returns:
    A boundary. Each stage sends one payload forward and one backward per
    micro-batch. State: the references of all samples, 8 bytes per entry of an
    activation, or two payloads of `store`.

  Raises:
    ValueError: another memory; when called, samples without ids.

  >>> from jax_dsgd import compressors, runtime
  >>> coarse = compressors.scaled_features(2)
  >>> boundary = compressed_boundary(coarse, coarse, axis_name='stage')
  >>> def visit(x, state):
  ...   ids = jnp.array([7])
  ...   state = boundary.begin_step(state, ids)
  ...   return boundary.send(x, state, Visit(ids, True), Visit(ids, True))
  >>> stages = runtime.emulate(2, axis_name='stage')
  >>> shape = jax.ShapeDtypeStruct((2,), jnp.float32)
  >>> state = stages.replicate(boundary.init(10, shape))
  >>> for x in ([1.0, 2.0], [1.0, 2.5], [1.0, 2.5]):
  ...   received, state = stages.spmd(visit)(stages.replicate(jnp.array([x])), state)
  ...   print(received[1, 0])  # the second stage's
  [1. 2.]
  [1.   2.25]
  [1.    2.375]

  Reference: Wang et al., "Fine-tuning Language Models over Slow Networks using
    Activation Compression with Guarantees", arXiv 2206.01299.
  """
  memory = memories.reference() if memory is None else memory
  kinds = ('none', 'reference')
  memories.require_memory('compressed_boundary: memory', memory)
  checks.choice('compressed_boundary: memory', memory.kind, kinds)
  remembers = memory.kind == 'reference'
  store = compressors.identity() if store is None else store
  pass_on, pass_back = _passing(forward, backward, memory, axis_name)

  def init(samples, like):
    references = ()
    if remembers:
      floats = leaves.communicated(like)
      references = memories.ReferenceState(
        reference=_pipeline_samples.zeros(store, samples, floats),
        received=_pipeline_samples.zeros(store, samples, floats),
      )
    return BoundaryState(
      references=references,
      is_known=jnp.zeros(samples, bool) if remembers else None,
      in_full=jnp.zeros((), bool),
      count=jnp.zeros((), jnp.int32),
      bytes_sent=ledger.new_meter(),
    )

  def begin_step(state, ids):
    # It may have been made on all stages alike.
    state = collectives.vary(state, axis_name)
    if not remembers:
      return state
    _require_ids(ids)
    return state._replace(
      in_full=~jnp.all(state.is_known[ids]),
      is_known=state.is_known.at[ids].set(True),
    )

  def key_of(state):
    return jax.random.fold_in(jax.random.key(seed), state.count)

  def send(x, state, sent, received):
    exact = collectives.shift(_exact_leaves(x), 1, axis_name)
    floats = leaves.communicated(x)
    references = _recall(store, state.references, floats, sent, received)
    arrived, references = pass_on(
      floats, references, key_of(state), state.in_full
    )
    new_state = state._replace(
      references=_remember(store, state.references, references, sent, received),
      count=state.count + 1,
      bytes_sent=_count_bytes(state, x, (forward, backward), axis_name),
    )
    return leaves.merge(arrived, leaves.merge(exact, x)), new_state

  def send_back(gradient, state):
    return pass_back(gradient, key_of(state), state.in_full)

  return Boundary(init, begin_step, send, send_back)


def _exact_leaves(x: PyTree) -> PyTree:
  """Returns the leaves that are not compressed, with None in place of floats."""
  for path, leaf in jax.tree_util.tree_leaves_with_path(x):
    if leaves.is_key(leaf):
      raise ValueError(
        f'compressed_boundary: leaf {leaves.leaf_name(path)!r} of the activation must not be a '
        'key; pass the key of dropout to the pipeline as `key`'
      )
  return jax.tree.map(lambda x: None if leaves.is_communicated(x) else x, x)


def _recall(
  store: compressors.Compressor,
  stored: Any,
  floats: PyTree,
  sent: Visit,
  received: Visit,
) -> Any:
  """Returns the references of the samples that are sent and received; () without a memory."""
  if not stored:
    return ()
  _pipeline_samples.require_room(store, stored.reference, sent.ids, floats)
  read = functools.partial(_pipeline_samples.read, store, like=floats)
  return memories.ReferenceState(
    reference=read(stored.reference, sent.ids),
    received=read(stored.received, received.ids),
  )


def _remember(
  store: compressors.Compressor,
  stored: Any,
  references: Any,
  sent: Visit,
  received: Visit,
) -> Any:
  """Stores the new references, which are no function of the parameters."""
  if not stored:
    return ()
  references = jax.lax.stop_gradient(references)
  write = functools.partial(_pipeline_samples.write, store)
  return memories.ReferenceState(
    reference=write(stored.reference, sent, references.reference),
    received=write(stored.received, received, references.received),
  )


def _passing(
  forward: compressors.Compressor,
  backward: compressors.Compressor,
  memory: memories.Memory,
  axis_name: str,
) -> tuple[Callable[..., Any], Callable[..., PyTree]]:
  """Returns the operations that pass on activations, and gradients back.

  The second is the derivative of the first.
  """
  remembers = memory.kind == 'reference'

  def deliver(compressor, x, key, in_full, offset):
    """Returns C(x) of this stage, and of the stage from which it arrives."""
    worker = collectives.worker_index(axis_name)

    def through(compressor):
      coder = compressors.for_tree(compressor, x, key, worker=worker)
      payload = coder.encode(x)
      arrived = collectives.shift(payload, offset, axis_name)
      decoded = coder.decode(payload), coder.decode(arrived)
      return collectives.vary_like_any(decoded, x)

    if not remembers:
      return through(compressor)
    return jax.lax.cond(
      collectives.uniform(in_full, axis_name),
      lambda: through(compressors.identity()),
      lambda: through(compressor),
    )

  def pass_back(gradient, key, in_full):
    """Returns the gradient that the next stage sent."""
    own_key = jax.random.fold_in(key, 1)
    _, arrived = deliver(backward, gradient, own_key, in_full, -1)
    return optax.tree.cast_like(arrived, gradient)

  @jax.custom_vjp
  def pass_on(x, references, key, in_full):
    """Returns the activation of the previous stage, and the new references."""
    message, references = memory.prepare(references, x)
    own, arrived = deliver(forward, message, key, in_full, 1)
    _, received, references = memory.record(references, own, arrived, None)
    return optax.tree.cast_like(received, x), references

  def pass_on_forward(x, references, key, in_full):
    return pass_on(x, references, key, in_full), (key, in_full)

  def pass_on_backward(residuals, cotangents):
    gradient, _ = cotangents
    return pass_back(gradient, *residuals), None, None, None

  pass_on.defvjp(pass_on_forward, pass_on_backward)
  return pass_on, pass_back


def _count_bytes(
  state: BoundaryState,
  x: PyTree,
  by_direction: tuple[compressors.Compressor, compressors.Compressor],
  axis_name: str,
) -> jax.Array:
  """Returns the counter after a payload forward, and the one that follows backward."""
  stages = collectives.worker_count(axis_name)

  floats = leaves.communicated(x)
  exact = np.array([ledger.payload_bytes(_exact_leaves(x)), 0])

  def payload_bytes(compressor):
    def encode(floats, key):
      return compressors.for_tree(compressor, floats, key).encode(floats)

    payloads = jax.eval_shape(encode, floats, jax.random.key(0))
    return ledger.payload_bytes(payloads)

  # The last stage sends nothing forward, and the first one nothing backward.
  sends = np.ones((2, stages), int)
  sends[0, -1] = 0
  sends[1, 0] = 0
  packed = np.array([payload_bytes(compressor) for compressor in by_direction])
  full = payload_bytes(compressors.identity())
  table = np.stack([(packed + exact) @ sends, (full + exact) @ sends])
  stage = collectives.worker_index(axis_name)
  return ledger.add(state.bytes_sent, table, state.in_full.astype(int), stage)


def _require_ids(ids: Any) -> None:
  if ids is None or not jnp.issubdtype(ids.dtype, jnp.integer):
    found = 'None' if ids is None else ids.dtype
    raise ValueError(
      'compressed_boundary: ids must be one integer per sample, the same at every visit, got '
      f'{found}'
    )
