"""What happens to state other than parameters when workers are synchronized.

The moments of an inner optimizer, batch statistics and moving averages have no
gradient, so the outer transform must not change them: its momentum could make a
variance negative. By default each worker keeps its own. Otherwise choose one of
these functions as `on_sync` of `local_steps`, or call it on any such tree:

    average_state   floats become their mean over workers; integers (counters) are kept
    reset_state     floats become what `init` returns at the new parameters; integers are kept, so
                    that schedules continue
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal.leaves import PyTree

OnSync = Callable[[Any, PyTree], Any]


@dataclasses.dataclass(frozen=True)
class StateAverage:
  """What `average_state` returns; `local_steps` tells the ledger of its uncounted bytes."""

  axis_name: str

  def __call__(self, state: Any, params: PyTree) -> Any:
    return collectives.mean(state, self.axis_name)


def average_state(axis_name: str) -> OnSync:
  """Averages float leaves over workers, and keeps integers, keys and counters of bytes.

  Args:
    axis_name: the workers' axis.

  Returns:
    `(state, params) -> state`. Sends each float leaf once per synchronization;
    no `bytes_sent` counts these bytes. For batch statistics:
    `average_state('workers')(batch_stats, None)`.

  >>> average = jax.vmap(average_state('workers'), in_axes=(0, None), axis_name='workers')
  >>> average({'moment': jnp.array([1.0, 3.0]), 'count': jnp.array([5, 6])}, None)
  {'count': Array([5, 6], dtype=int32), 'moment': Array([2., 2.], dtype=float32)}
  """
  return StateAverage(axis_name)


def reset_state(inner: optax.GradientTransformation) -> OnSync:
  """Resets float leaves to what `inner.init` returns, and keeps integers, so schedules continue.

  Adam's count of steps is also kept. So its first steps in a round are larger
  than those of a new Adam, by a factor of up to `(1 - b1) / sqrt(1 - b2)`.

  Args:
    inner: the transform that the state belongs to.

  Returns:
    `(state, params) -> state`. Sends nothing.

  >>> momentum = optax.trace(0.9)
  >>> reset_state(momentum)(optax.TraceState(trace=jnp.array([3.0])), jnp.zeros(1)).trace.tolist()
  [0.0]
  """

  def reset(state: Any, params: PyTree) -> Any:
    return jax.tree.map(
      lambda new, old: new if jnp.issubdtype(old.dtype, jnp.inexact) else old,
      inner.init(params),
      state,
    )

  return reset
