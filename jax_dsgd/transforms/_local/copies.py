"""Local steps that end in a plain average of parameters and state."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, leaves, ledger
from jax_dsgd.transforms._base.active import only_when_active
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import contribution_weight
from jax_dsgd.transforms._base.schedule import Period, Schedule
from jax_dsgd.transforms._base.updates import apply_updates, run_if
from jax_dsgd.transforms._local.steps import LocalStepsState, local_step
from jax_dsgd.transforms._mean.dense import MeanState


def average_copies(
  inner: optax.GradientTransformation,
  period: Period,
  *,
  axis_name: str,
) -> optax.GradientTransformationExtraArgs:
  """Takes local steps, and averages parameters and optimizer state after each round.

      every step        u, s = inner.update(g, s, x);   y = x + u
      end of a round    x' = mean_w y_w;   s' = mean_w s_w

  It equals `local_steps` with a mean and `sgd(1.0)` as outer transform, and with
  `average_state`, but keeps no second copy of the parameters. Use it for
  parameters that fill the memory, such as embedding tables; use `local_steps` for
  everything that needs the displacement of a round.

  With `control`, inactive workers take no steps, and the mean is over the others.

  Args:
    inner: the local optimizer.
    period: steps per round: an integer >= 1, or a schedule from the round
      (int32, from 0) to its number of steps.
    axis_name: the workers' axis.

  Returns:
    A transform that needs `params`. Sends parameters and the floats of the inner
    state once per round, in one all-reduce per dtype. State: that of inner.

  Raises:
    ValueError: a period below 1; no params.

  >>> tx = average_copies(optax.sgd(0.5), 2, axis_name='workers')
  >>> params = jnp.zeros(2)
  >>> state = jax.vmap(tx.init)(params)
  >>> for _ in range(2):  # worker w minimizes (x - w)^2 / 2 from 0
  ...   gradients = params - jnp.arange(2.0)
  ...   updates, state = jax.vmap(tx.update, axis_name='workers')(gradients, state, params)
  ...   params = params + updates
  >>> params.tolist()
  [0.375, 0.375]
  """
  inner = only_when_active(inner)
  schedule = Schedule(period, delay=0, phases=None)

  def init(params):
    count = jnp.zeros((), jnp.int32)
    state = LocalStepsState(
      step=count,
      round=count,
      anchor=(),
      pending=(),
      inner=inner.init(params),
      outer=MeanState(count=count, bytes_sent=ledger.new_meter()),
    )
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None, *, round_step=None, **extra):
    require_params('average_copies', params)
    x = leaves.communicated(params)
    collectives.require_varying(updates, axis_name, x)
    weight = contribution_weight(extra)

    def average(carry):
      copies, mean_state = carry
      sent = (leaves.communicated(copies), weight)
      new_mean_state = MeanState(
        count=mean_state.count + 1,
        bytes_sent=exchange.count_all_reduce(
          mean_state.bytes_sent, sent, axis_name
        ),
      )
      return collectives.mean(copies, axis_name, weight), new_mean_state

    # Local step.
    updates, inner_state = local_step(inner, updates, state, params, extra)
    u = jax.tree.map(
      lambda u, x: u.astype(jnp.promote_types(u.dtype, x.dtype)),
      leaves.communicated(updates, params),
      x,
    )

    # End of the round. If that is every step, the program needs no loop.
    step = schedule.step_of(round_step, state.step, params)
    round_ends = period == 1 or schedule.round_ends(step, state.round)
    (y, inner_state), mean_state = run_if(
      round_ends, average, ((apply_updates(x, u), inner_state), state.outer)
    )
    u = jax.tree.map(
      lambda u, x, y: jnp.where(round_ends, (y - x).astype(u.dtype), u), u, x, y
    )
    u = schedule.nan_if_misaligned(u, round_step, state.step, state.round)
    new_state = LocalStepsState(
      step=jnp.where(round_ends, 0, state.step + 1),
      round=state.round + round_ends,
      anchor=(),
      pending=(),
      inner=inner_state,
      outer=mean_state,
    )
    return leaves.merge(u, updates), new_state

  return optax.GradientTransformationExtraArgs(init, update)
