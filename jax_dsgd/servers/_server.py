"""What workers do between a pull and a push, and what the server does with a push.

One text of a method serves both the replay of a trace in one program
(`simulation.replay_events`) and a run of real processes. A subclass of
`ParameterServer` registers its own version of the steps that differ, see
`_fragments`.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import compressors, ledger, memories, transforms
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

Payload = Any


class Work(NamedTuple):
  """One local step of a worker, for which a gradient is computed.

  Attributes:
    worker: who computes, int32.
    shard: the shard of the data, int32.
    count: steps done on this shard before, int32; it numbers the batches.
    examples: the batch size, int32.
  """

  worker: jax.Array
  shard: jax.Array
  count: jax.Array
  examples: jax.Array


Gradient = Callable[[PyTree, Work], PyTree]


@dataclasses.dataclass(frozen=True)
class ParameterServer:
  """An asynchronous method.

      worker k   y <- view_k, then local steps of inner;   push C(view_k - y + memory)
      server     x <- x + outer.update(push, x);   answer C'(x - view_k)
      worker k   view_k <- view_k + C'(x - view_k)

  What is pushed is a pseudo-gradient: it points like a gradient, in units of
  the parameters.

  Attributes:
    inner: the workers' optimizer. Its state and its count of steps belong to
      the shard of data.
    outer: the server's optimizer, whose counts are pushes. It may read
      `staleness` and `view` of `control`.
    up: the compressor or policy of pushes.
    memory: what each worker remembers of its pushes.
    down: the compressor or policy of answers.
    seed: the seed of random compressors.
  """

  inner: optax.GradientTransformation
  outer: optax.GradientTransformation
  up: compressors.CompressorOrPolicy = compressors.identity()
  memory: memories.Memory = memories.none()
  down: compressors.CompressorOrPolicy = compressors.identity()
  seed: int = 0


class ServerState(NamedTuple):
  """The state of the server."""

  params: PyTree  # the master copy, in float32 or wider
  outer: Any  # the state of the outer optimizer
  version: jax.Array  # pushes applied so far, int32


class WorkerState(NamedTuple):
  """The state of one worker."""

  view: PyTree  # the parameters that it pulled
  version: jax.Array  # the server's version at that pull, int32
  memory: Any  # the memory of its pushes


class ShardState(NamedTuple):
  """The state that belongs to a shard of the data, whoever computes on it."""

  count: jax.Array  # steps done on the shard, int32
  inner: Any  # the state of the inner optimizer


@functools.singledispatch
def init_server(method: ParameterServer, params: PyTree) -> ServerState:
  """Returns the server before the first push."""
  params = leaves.widen_16_bit(params)
  return ServerState(
    params=params,
    outer=method.outer.init(params),
    version=jnp.zeros((), jnp.int32),
  )


@functools.singledispatch
def init_worker(method: ParameterServer, params: PyTree) -> WorkerState:
  """Returns a worker that has pulled the initial parameters."""
  return WorkerState(
    view=params,
    version=jnp.zeros((), jnp.int32),
    memory=method.memory.init(params),
  )


def init_shard(method: ParameterServer, params: PyTree) -> ShardState:
  """Returns the state of a shard on which no step was done."""
  return ShardState(
    count=jnp.zeros((), jnp.int32), inner=method.inner.init(params)
  )


@functools.singledispatch
def compute(
  method: ParameterServer,
  gradient: Gradient,
  worker: WorkerState,
  shard: ShardState,
  work: Work,
  steps: jax.Array,
) -> tuple[Payload, WorkerState, ShardState]:
  """Runs a worker's local steps from its view.

  Args:
    method: the method.
    gradient: of the parameters, for one `Work`.
    worker: the worker that computes.
    shard: the shard that it computes on.
    work: the first step; its `count` is replaced by that of the shard.
    steps: how many local steps.

  Returns:
    The payload to push, and the new states of worker and shard.
  """
  total, shard = train(method, gradient, worker.view, shard, work, steps)

  # Compress the pseudo-gradient, with the worker's memory.
  pseudo_gradient = jax.tree.map(jnp.negative, total)
  message, memory = method.memory.prepare(worker.memory, pseudo_gradient)
  key = _message_key(method, _PUSH, work.worker, worker.version)
  coder = compressors.for_tree(method.up, message, key)
  payload, lost = coder.encode_with_error(message)
  sent = coder.decode(payload)
  _, _, memory = method.memory.record(memory, sent, sent, lost)
  return payload, worker._replace(memory=memory), shard


def train(
  method: ParameterServer,
  gradient: Gradient,
  start: PyTree,
  shard: ShardState,
  work: Work,
  steps: jax.Array,
) -> tuple[PyTree, ShardState]:
  """Takes local steps from `start`; returns their sum, and the new state of the shard."""
  inner = optax.with_extra_args_support(method.inner)

  # Sum up the updates instead of subtracting params from the start, which would
  # round: so a single step is pushed exactly.
  def step(
    _: jax.Array, carry: tuple[PyTree, ShardState]
  ) -> tuple[PyTree, ShardState]:
    total, shard = carry
    params = optax.apply_updates(start, total)

    def gradient_of_step(params: PyTree) -> PyTree:
      return gradient(params, work._replace(count=shard.count))

    gradients, grad_fn = transforms.gradients_of(gradient_of_step, params)
    updates, inner_state = inner.update(
      gradients, shard.inner, params, grad_fn=grad_fn
    )
    total = optax.apply_updates(total, updates)
    return total, ShardState(count=shard.count + 1, inner=inner_state)

  no_steps = (jax.tree.map(jnp.zeros_like, leaves.widen_16_bit(start)), shard)
  total, shard = jax.lax.fori_loop(0, steps, step, no_steps)
  return _cast_like(total, start), shard


@functools.singledispatch
def apply(
  method: ParameterServer,
  server: ServerState,
  worker: WorkerState,
  index: jax.Array,
  payload: Payload,
) -> ServerState:
  """Applies a push to the server.

  Args:
    method: the method.
    server: the server before the push.
    worker: the worker that pushes, with the view and version that it computed
      at.
    index: the number of that worker.
    payload: what it pushed.
  """
  outer = optax.with_extra_args_support(method.outer)
  key = _message_key(method, _PUSH, index, worker.version)
  delta = compressors.for_tree(method.up, server.params, key).decode(payload)
  control = transforms.Control(
    staleness=server.version - worker.version, view=worker.view
  )
  updates, outer_state = outer.update(
    leaves.widen_16_bit(delta), server.outer, server.params, control=control
  )
  return ServerState(
    params=optax.apply_updates(server.params, updates),
    outer=outer_state,
    version=server.version + 1,
  )


@functools.singledispatch
def answer(
  method: ParameterServer,
  server: ServerState,
  worker: WorkerState,
  index: jax.Array,
) -> tuple[Payload, WorkerState]:
  """Answers worker `index`: returns the payload, and the worker after it has received it.

  Without compression the answer is the model itself, since adding a difference
  would round.
  """
  if _sends_whole_model(method):
    payload = jax.tree.leaves(_cast_like(server.params, worker.view))
  else:
    difference = jax.tree.map(jnp.subtract, server.params, worker.view)
    difference = _cast_like(difference, worker.view)
    key = _message_key(method, _ANSWER, index, server.version)
    payload = compressors.for_tree(method.down, difference, key).encode(
      difference
    )
  return payload, receive(method, worker, index, payload, server.version)


@functools.singledispatch
def receive(
  method: ParameterServer,
  worker: WorkerState,
  index: jax.Array,
  payload: Payload,
  version: jax.Array,
) -> WorkerState:
  """Returns worker `index` after it has received the server's answer at a version."""
  if _sends_whole_model(method):
    view = jax.tree.unflatten(jax.tree.structure(worker.view), payload)
  else:
    key = _message_key(method, _ANSWER, index, version)
    difference = compressors.for_tree(method.down, worker.view, key).decode(
      payload
    )
    view = optax.apply_updates(worker.view, difference)
  return worker._replace(view=view, version=version)


def message_bytes(method: ParameterServer, params: PyTree) -> tuple[int, int]:
  """Returns the bytes of one push and of one answer, from the shapes of their payloads."""

  def exchange(params: PyTree) -> tuple[Payload, Payload]:
    server = init_server(method, params)
    worker = init_worker(method, params)
    shard = init_shard(method, params)
    zero = jnp.zeros((), jnp.int32)
    work = Work(worker=zero, shard=zero, count=zero, examples=zero)
    push, worker, _ = compute(
      method, lambda params, work: params, worker, shard, work, zero
    )
    return push, answer(method, server, worker, zero)[0]

  push, pull = jax.eval_shape(exchange, params)
  return ledger.payload_bytes(push), ledger.payload_bytes(pull)


_PUSH = 0
_ANSWER = 1


def _cast_like(tree: PyTree, like: PyTree) -> PyTree:
  """Undoes `leaves.widen_16_bit`."""
  return jax.tree.map(
    lambda x, y: x.astype(y.dtype) if leaves.is_16_bit(y) else x, tree, like
  )


def _message_key(
  method: ParameterServer, direction: int, index: jax.Array, version: jax.Array
) -> jax.Array:
  """Returns the key of one message, which its sender and its receiver derive alike."""
  key = jax.random.fold_in(jax.random.key(method.seed), direction)
  return jax.random.fold_in(jax.random.fold_in(key, index), version)


def _sends_whole_model(method: ParameterServer) -> bool:
  return (
    isinstance(method.down, compressors.Compressor)
    and method.down.name == 'identity()'
  )
