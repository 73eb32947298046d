"""The flat state on which the methods compute, and the nested trees in which users store it.

No other file of the methods knows how these trees nest. Users store them with their own code, so
they must not change.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal.formats import stored_nodes
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._local.steps import LocalStepsState
from jax_dsgd.transforms._methods.drift import DriftState
from jax_dsgd.transforms._methods.dual import DualState


class Working(NamedTuple):
  """The state of one worker. A field that the method lacks is None."""

  # What an exchange changes
  memory: Any  # the residual, gossip's references, or ()
  count: jax.Array  # the exchanges so far
  meter: jax.Array  # see `ledger.bytes_sent`
  owner: jax.Array  # see `OwnedState.row_owner`
  drift: DriftState
  dual: DualState | None = None
  gain: Any = None  # how much the workers' signs differ
  norms: Any = None  # see `shared_norm`
  outer: Any = None  # the state of the outer optimizer

  # What a local step changes
  optimizer: Any = None
  slow: SlowMomentumState | None = None

  # Where the workers' models meet
  anchor: PyTree = None
  step: Any = None  # the local steps in this round
  round: Any = None  # the rounds so far

  @property
  def residual(self) -> PyTree:
    """The residual of the error feedback; None without one."""
    return getattr(self.memory, 'residual', None)

  @property
  def is_first_exchange(self) -> jax.Array:
    """Whether no exchange has run. The count cannot tell, since `optax.tree.set` may change it."""
    return (self.owner == 0) & ~self.meter.any()

  def map_residual(
    self, function: Callable[..., Any], *trees: PyTree
  ) -> Working:
    """Replaces each leaf e of the residual, if there is one, by `function(leaves of trees, e)`."""
    if self.residual is None:
      return self
    return self.with_residual(jax.tree.map(function, *trees, self.residual))

  def with_residual(self, residual: PyTree) -> Working:
    """Returns the state with another residual."""
    return self._replace(memory=self.memory._replace(residual=residual))

  def count_message(
    self, kind: str, payload: PyTree, axis_name: str
  ) -> Working:
    """Adds a further collective, such as an 'all-reduce', to the ledger."""
    nbytes = ledger.payload_bytes(payload)
    message = kind, nbytes, collectives.worker_count(axis_name)
    return self._replace(meter=exchange.count_messages(self.meter, [message]))

  def exchange_state(self, rider: Any = ()) -> exchange.ExchangeState:
    """Returns the fields that the package `exchange` works on, with what rides on its channel."""
    return exchange.ExchangeState(
      count=self.count,
      key=None,
      memory=self.memory,
      channel=rider,
      bytes_sent=self.meter,
    )


class OwnedState(NamedTuple):
  """The state of an exchange, and the worker that it belongs to."""

  # 1 + the index of the worker that wrote this state; 0 before the first step
  row_owner: jax.Array
  exchange: Any  # an `exchange.ExchangeState`

  coupled = ('row_owner',)  # See `membership`


class QuantizedState(NamedTuple):
  """The state of `quantized_all_reduce`."""

  inner: Any  # equal on all workers
  all_reduce: DriftState

  optimizer_fields = ('inner',)  # See `checkpoint.from_dense`


class DelayState(NamedTuple):
  """The state of a method with `delay=1`."""

  anchor: PyTree  # the shared model, in float32; equal on all workers
  inner: Any
  exchange: Any
  norms: Any = None  # a `NormState`; None in a pickle of 0.8.0 or earlier

  linear = ('anchor',)  # See `membership`
  optimizer_fields = ('inner',)  # See `checkpoint.from_dense`


class SlowMomentumState(NamedTuple):
  """Two moving averages of the gradient."""

  slow: PyTree
  usual: PyTree

  optimizer_fields = ()  # See `checkpoint.from_dense`


class Layout(NamedTuple):
  """Converts the working state to a stored tree, and back."""

  store: Callable[[Working], Any]
  load: Callable[[Any], Working]


def _to_quantized(working: Working) -> QuantizedState:
  return QuantizedState(working.optimizer, _to_exchange(working))


def _from_quantized(stored: QuantizedState) -> Working:
  return _from_exchange(stored.all_reduce, optimizer=stored.inner)


def _to_every_step(working: Working) -> tuple[Any, Any, Any]:
  sent = _to_exchange(working)
  with_gain = sent if working.gain is None else (working.gain, sent)
  return working.optimizer, with_gain, working.norms


def _from_every_step(stored: tuple[Any, Any, Any]) -> Working:
  stored_nodes.require_current(stored)
  optimizer, sent, norms = stored
  gain, sent = (None, sent) if isinstance(sent, DriftState) else sent
  return _from_exchange(sent, optimizer=optimizer, gain=gain, norms=norms)


def _to_delayed(working: Working) -> DelayState:
  return DelayState(working.anchor, *_to_every_step(working))


def _from_delayed(stored: DelayState) -> Working:
  return _from_every_step(stored[1:])._replace(anchor=stored.anchor)


def _to_rounds(working: Working) -> LocalStepsState:
  inner = working.optimizer, working.norms, working.gain
  return LocalStepsState(
    step=working.step,
    round=working.round,
    anchor=working.anchor,
    pending=(),
    inner=inner if working.slow is None else (working.slow, inner),
    outer=to_outer(working),
  )


def _from_rounds(stored: LocalStepsState) -> Working:
  stored_nodes.require_current(stored)
  has_slow = isinstance(stored.inner[0], SlowMomentumState)
  slow, inner = stored.inner if has_slow else (None, stored.inner)
  optimizer, norms, gain = inner
  return from_outer(stored.outer)._replace(
    optimizer=optimizer,
    slow=slow,
    norms=norms,
    gain=gain,
    anchor=stored.anchor,
    step=stored.step,
    round=stored.round,
  )


def to_outer(working: Working) -> tuple[Any, ...]:
  """Returns the part of the tree of `local_steps` that a server would keep."""
  empty = optax.EmptyState()
  return empty, _to_exchange(working), empty, working.outer


def from_outer(stored: tuple[Any, ...]) -> Working:
  """Undoes `to_outer`."""
  return _from_exchange(stored[1], outer=stored[3])


def _to_exchange(working: Working) -> Any:
  """Returns [DualState around] DriftState around OwnedState around ExchangeState."""
  owned = OwnedState(working.owner, working.exchange_state())
  stored = working.drift._replace(exchange=owned)
  return working.dual._replace(exchange=stored) if working.dual else stored


def _from_exchange(stored: Any, **others: Any) -> Working:
  """Undoes `_to_exchange`, and adds other fields."""
  has_dual = isinstance(stored, DualState)
  drift = stored.exchange if has_dual else stored
  owner, sent = drift.exchange
  return Working(
    memory=sent.memory,
    count=sent.count,
    meter=sent.bytes_sent,
    owner=owner,
    drift=drift._replace(exchange=()),
    dual=stored._replace(exchange=()) if has_dual else None,
    **others,
  )


QUANTIZED = Layout(_to_quantized, _from_quantized)
EVERY_STEP = Layout(_to_every_step, _from_every_step)
DELAYED = Layout(_to_delayed, _from_delayed)
ROUNDS = Layout(_to_rounds, _from_rounds)
