"""The extra argument `control`: what one worker does in one step of uneven rounds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, policy_required
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import with_extra_args

# The fields of `Control` that a policy of rounds supplies, with a value of each
_FROM_A_POLICY = {'active': True, 'weight': 1.0, 'group': 0}


class Control(NamedTuple):
  """The extra argument `control` of `update`: one worker's row of a trace of rounds.

  Each transform reads the fields that concern it and ignores the others. A
  field that is None changes nothing.

  Attributes:
    active: whether the worker takes part, a bool.
    weight: the weight of its contribution to a mean, float32 >= 0.
    steps: how many local steps it takes in this round, int32.
    late: whether it arrives too late for the others to wait, a bool.
    group: workers of the same group are averaged, int32; a worker with a
      negative number is alone.
    staleness: the number of updates since its parameters were read, int32.
    view: the parameters at which its contribution was computed.
    tier: how many modules of the model it trains, int32, while a server trains
      the others; 0 for the whole model.
    mask: which entries of the parameters it holds, a tree of booleans.
  """

  active: Any = None
  weight: Any = None
  steps: Any = None
  late: Any = None
  group: Any = None
  staleness: Any = None
  view: PyTree = None
  tier: Any = None
  mask: PyTree = None


def control_field(extra: dict[str, Any], field: str) -> Any:
  """Returns a field of the extra argument `control`; None without `control`."""
  control = extra.get('control')
  if control is None:
    return None
  example = 'one, such as transforms.Control(active=active)'
  checks.instance('control', control, Control, example)
  return getattr(control, field)


def required_control_field(extra: dict[str, Any], field: str, name: str) -> Any:
  """Returns a field of the extra argument `control`, which the transform `name` needs."""
  value = control_field(extra, field)
  if value is not None:
    return value
  need = f'{name} needs control.{field}'
  if field in _FROM_A_POLICY and policy_required.declare_policy(need):
    return jnp.asarray(_FROM_A_POLICY[field])  # Only shapes are traced.
  raise checks.NoControlError(f'{need}: call update(..., control=control)')


def contribution_weight(extra: dict[str, Any]) -> jax.Array | None:
  """Returns the weight that `control` gives a worker in a mean; None for equal weights.

  It is 0 if the worker is not active.
  """
  weight = control_field(extra, 'weight')
  active = control_field(extra, 'active')
  if weight is None and active is None:
    return None
  weight = jnp.asarray(1 if weight is None else weight, jnp.float32)
  return weight if active is None else jnp.where(active, weight, 0)


def limit_local_steps(
  tx: optax.GradientTransformation, steps: Sequence[int], *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Gives each worker its own number of local steps per round, by setting `control.steps`.

  Args:
    tx: a transform that contains `local_steps`.
    steps: one number per worker: it takes this many steps at the start of a
      round, and none after.
    axis_name: the workers' axis.

  Returns:
    A transform. It sends and keeps what `tx` does.

  Raises:
    ValueError: steps that are not integers >= 0, or not one per worker (when
      first called).

  >>> from jax_dsgd import transforms
  >>> outer = optax.chain(transforms.mean_over('workers'), optax.sgd(1.0))
  >>> tx = transforms.local_steps(optax.sgd(1.0), outer, 2)
  >>> tx = limit_local_steps(tx, [1, 2], axis_name='workers')
  >>> params = jnp.zeros(2)
  >>> state = jax.vmap(tx.init)(params)
  >>> for _ in range(2):  # the workers take 1 and 2 steps of length 1
  ...   updates, state = jax.vmap(tx.update, axis_name='workers')(-jnp.ones(2), state, params)
  ...   params = params + updates
  >>> params.tolist()
  [1.5, 1.5]
  """
  table = np.asarray(steps)
  if table.ndim != 1 or table.dtype.kind not in 'iu' or (table < 0).any():
    raise ValueError(
      f'limit_local_steps: steps must be one integer >= 0 per worker, got {steps!r}'
    )
  tx = with_extra_args('limit_local_steps: tx', tx)

  def update(updates, state, params=None, *, control=None, **extra):
    collectives.require_varying(updates, axis_name, params)
    own_steps = collectives.worker_entry(table, axis_name)
    control = (control or Control())._replace(steps=own_steps)
    return tx.update(updates, state, params, control=control, **extra)

  return optax.GradientTransformationExtraArgs(tx.init, update)
