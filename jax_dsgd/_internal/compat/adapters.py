"""Translates calls of the library of release 60c01fe; `library` has the tables."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import (
  codes,
  compressors,
  exchange,
  memories,
  runtime,
  servers,
  simulation,
  transforms,
)
from jax_dsgd._internal import leaves
from jax_dsgd._internal.formats.deprecation import find, warn
from jax_dsgd._internal.leaves import PyTree

Function = Callable[..., Any]

# Substitutes for functions that are gone, with their signatures.


def cut(x: jax.Array, workers: int) -> jax.Array:
  """Cuts a leaf into one row per worker."""
  return leaves.to_rows(x, workers)


def whole(like: jax.Array, rows: jax.Array) -> jax.Array:
  """Undoes `cut`."""
  return leaves.from_rows(rows, like)


def fill(tree: PyTree, whole: PyTree) -> PyTree:
  """Replaces None with the leaves of `whole`."""
  return leaves.merge(tree, whole)


def require_same_leaves(tree: PyTree, kept: PyTree, keeper: str) -> None:
  """Raises `ValueError` if the leaves of two trees differ."""
  leaves.require_same_leaves(tree, kept, keeper)


def keep(state: PyTree, params: PyTree) -> PyTree:
  """Keeps each worker's inner state."""
  return state


def send(
  x: PyTree,
  state: exchange.ExchangeState,
  *,
  memory: memories.Memory,
  channel: exchange.Channel,
  trigger: exchange.Trigger | None = None,
) -> tuple[PyTree, PyTree, exchange.ExchangeState]:
  """Sends a tree through a memory and a channel."""
  return exchange.update(
    x, state, memory=memory, channel=channel, trigger=trigger
  )


def send_through(
  memory: memories.Memory, state: PyTree, x: PyTree, through: Function
) -> tuple[PyTree, PyTree, PyTree]:
  """`Memory.send`, where `through(y) = (C(y), R(C(y)))`."""
  message, state = memory.prepare(state, x)
  sent, reduced = through(message)
  lost = jax.tree.map(jnp.subtract, message, sent)
  return memory.record(state, sent, reduced, lost)


def decode_weights(code: codes.GradientCode, alive: Any) -> np.ndarray:
  """Returns one row of `codes.decode_table`."""
  alive = np.asarray(alive)
  n = len(code.matrix)
  if alive.shape != (n,) or alive.dtype != bool:
    raise ValueError(
      f'decode_weights: alive must be bool of shape ({n},), got {alive.dtype} '
      f'of shape {alive.shape}'
    )
  if n - alive.sum() > code.stragglers:
    raise ValueError(
      f'decode_weights: the stragglers must be at most {code.stragglers}, '
      f'got {n - alive.sum()}'
    )
  return codes._decode_weights(code, alive)


def sum_of_decoded(
  compressor: compressors.Compressor,
  payloads: PyTree,
  like: Any,
  key: jax.Array,
  start: jax.Array,
) -> jax.Array:
  """Returns `start` plus what the stacked results of `Compressor.encode` stand for."""
  if compressor.decode_sum is not None:
    return start + compressor.decode_sum(payloads, like, key)

  def add(total, payload):
    return total + compressor.decode(payload, like, key), None

  return jax.lax.scan(add, start, payloads)[0]


# Adapters, see `deprecation.adapt`. JAX and pickle rebuild a named tuple from
# all of its fields, with any values. That must never look like an old call.


def new_compressor(new: Function, cls: Any, *args: Any, **kwargs: Any) -> Any:
  """The fifth field was `summable`, and is now a function."""
  if 4 < len(args) <= 8 and isinstance(args[4], int | np.bool_):
    fields = ('summable', 'shared_key', 'omega', 'delta')
    warn('Compressor with summable by position', '=, '.join(fields) + '=')
    moved = dict(zip(fields, args[4:], strict=False))
    return new(cls, *args[:4], **moved, **kwargs)
  return new(cls, *args, **kwargs)


def new_delivery(new: Function, cls: Any, *args: Any, **kwargs: Any) -> Any:
  """The fourth field was `sent = (nbytes, *index)`."""
  if len(args) == 4 and isinstance(args[3], tuple):
    return new_delivery(new, cls, *args[:3], sent=args[3], **kwargs)
  if 'sent' in kwargs:
    warn('Delivery(sent=)', 'nbytes= and index=')
    nbytes, *index = kwargs.pop('sent')
    kwargs |= {'nbytes': nbytes, 'index': tuple(index), 'on_link': None}
  return new(cls, *args, **kwargs)


def new_memory(new: Function, cls: Any, *args: Any, **kwargs: Any) -> Any:
  """The fields were `name, init, send, kind`."""
  if len(args) == 4 and isinstance(args[3], str):
    return new_memory(new, cls, *args[:3], kind=args[3], **kwargs)
  if len(args) == 3 and kwargs.keys() == {'kind'}:
    return new_memory(new, cls, *args[:2], send=args[2], **kwargs)
  if 'send' not in kwargs:
    return new(cls, *args, **kwargs)
  warn('Memory(send=)', 'prepare= and record=')
  send = kwargs.pop('send')

  # `send` is pure, so it can run twice: for the message, then with the answer.
  def prepare(state, x):
    messages = []

    def echo(message):
      messages.append(message)
      return message, message

    send(state, x, echo)
    if len(messages) != 1:
      raise ValueError(
        f'Memory: send must call through once, got {len(messages)} calls'
      )
    return messages[0], (state, x)

  def record(state_and_x, sent, reduced, lost):
    return send(*state_and_x, lambda message: (sent, reduced))

  return new(cls, *args, prepare=prepare, record=record, **kwargs)


def new_round_trace(
  init: Function, self: Any, *args: Any, **kwargs: Any
) -> None:
  """There was no `examples`, and a replay gave each step one example."""
  fields = (
    'seconds active steps weight staleness group started finished'.split()
  )
  if len(args) > len(fields) or kwargs.keys() != set(fields[len(args) :]):
    return init(self, *args, **kwargs)
  warn('RoundTrace without examples', 'examples=, the batch sizes')
  columns = dict(zip(fields, args, strict=False)) | kwargs
  return init(self, examples=columns['active'], **columns)


def new_view(init: Function, self: Any, *args: Any, **kwargs: Any) -> None:
  """There was no `progress`."""
  if len(args) + len(kwargs) == 3 and 'progress' not in kwargs:
    warn('View without progress', 'the view that a simulation gives a policy')
    cluster = args[0] if args else kwargs['cluster']
    kwargs['progress'] = find('simulation._policies.policy.new_progress')(
      cluster.size
    )
  init(self, *args, **kwargs)


def reference(function: Function, *args: Any, **kwargs: Any) -> memories.Memory:
  """A function as `step` took the number of entries."""
  step = kwargs.get('step')
  if callable(step) and _takes(step, 1) and not _takes(step, 2):
    warn('reference(step=f(size))', 'step=f(path, shape)')
    kwargs['step'] = lambda path, shape: step(shape.size)
  return function(*args, **kwargs)


def _takes(function: Function, count: int) -> bool:
  try:
    inspect.signature(function).bind(*range(count))
  except (TypeError, ValueError):
    return False
  return True


class DiffusionState(NamedTuple):
  """The state of `correct_diffusion()`: the last parameters plus their plain step."""

  previous: PyTree

  coupled = 'use correct_diffusion(mix)'  # See `membership`


def correct_diffusion(function: Function, *args: Any, **kwargs: Any) -> Any:
  """Without `mix`, it was chained before the mixing, and saw its effect in `params`."""
  if args or kwargs:
    return function(*args, **kwargs)
  warn(
    'chain(correct_diffusion(), mix)',
    'correct_diffusion(mix), whose mean does not drift by rounding',
  )

  def init(params):
    return DiffusionState(jax.tree.map(jnp.copy, leaves.communicated(params)))

  def update(updates, state, params=None, **extra):
    if params is None:
      raise ValueError('correct_diffusion: call update(updates, state, params)')
    x = leaves.communicated(params)
    u = leaves.communicated(updates, params)
    leaves.require_same_leaves(x, state.previous, 'previous step')
    corrected = jax.tree.map(
      lambda u, x, y: (u + x - y).astype(u.dtype), u, x, state.previous
    )
    new_state = DiffusionState(previous=optax.apply_updates(x, u))
    return leaves.merge(corrected, updates), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def replay_rounds(function: Function, *args: Any, **kwargs: Any) -> Any:
  """With `period`, a round had that many steps whatever the trace said."""
  if 'period' not in kwargs:
    return function(*args, **kwargs)
  warn('replay_rounds(period=)', 'a trace of policy.with_steps(period)')
  return _replay_periods(*args, **kwargs)


def _replay_periods(
  trace: simulation.RoundTrace,
  tx: optax.GradientTransformation,
  gradient: servers.Gradient,
  params: PyTree,
  workers: runtime.Workers,
  *,
  period: int,
  record: Function = lambda params: (),
) -> Any:
  """Unlike today's replay, counts the steps of idle workers, and lets `tx` have any period."""
  if trace.workers != workers.count:
    raise ValueError(
      f'replay_rounds: trace must have {workers.count} workers, got {trace.workers}'
    )
  update = optax.with_extra_args_support(tx).update

  def run_worker(params, index, controls):
    def run_round(carry, control):
      def step(_, carry):
        params, state, count = carry
        work = servers.Work(index, index, count, jnp.ones((), jnp.int32))
        gradients, grad_fn = transforms.gradients_of(
          lambda params: gradient(params, work), params
        )
        updates, state = update(
          gradients, state, params, grad_fn=grad_fn, control=control
        )
        return optax.apply_updates(params, updates), state, count + 1

      carry = jax.lax.fori_loop(0, period, step, carry)
      return carry, record(carry[0])

    carry = params, tx.init(params), jnp.zeros_like(index)
    (params, state, _), history = jax.lax.scan(run_round, carry, controls)
    return params, state, history

  index = jnp.arange(workers.count, dtype=jnp.int32)
  controls = jax.tree.map(jnp.transpose, simulation.controls(trace))
  return workers.spmd(run_worker)(
    workers.replicate(params), workers.place(index), workers.place(controls)
  )
