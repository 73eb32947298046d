"""What a transform sends in a round, and whether its rounds are those of a trace."""

from __future__ import annotations

import math
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import ledger, runtime, transforms
from jax_dsgd._internal import checks, custom_rules, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts


def message_bytes(
  tx: optax.GradientTransformation,
  params: PyTree,
  workers: runtime.Workers,
  *,
  rounds: int = 1,
  local_steps: int = 1,
  on_link: bool = False,
) -> float:
  """Returns the bytes that a worker sends per round, for `simulate_rounds`.

  The transform counts them itself (`ledger.bytes_sent`) while it runs on
  gradients without a loss, so they are those of its compressed payloads.
  Several messages of a round count as one of their total size. In every step the
  model and the memories are those of the start, and the gradients are large; so
  a method that sends only what has changed sends nearly always.

  Args:
    tx: the transform.
    params: the parameters of one worker, or their shapes.
    workers: the workers, whose number and axis name are used.
    rounds: the number of rounds, over which the mean is taken: more than one if
      rounds differ, as with a dense warm-up.
    local_steps: steps per round.
    on_link: whether to count what the busiest link carries
      (`ledger.bytes_on_link`) instead of payloads.

  Raises:
    ValueError: the rounds of the transform have another number of steps.

  >>> from jax_dsgd import algorithms
  >>> params = jnp.zeros(10_000)
  >>> dense = algorithms.allreduce_sgd(0.1, axis_name='workers')
  >>> sparse = algorithms.topk_sgd(0.1, 0.01, axis_name='workers')
  >>> [message_bytes(tx, params, runtime.emulate(4)) for tx in (dense, sparse)]
  [40004.0, 600.0]
  >>> message_bytes(sparse, params, runtime.emulate(4), on_link=True)  # an all-gather
  1800.0
  """
  tx = fronts.clipping_inside(checks.transform('message_bytes: tx', tx))
  steps = rounds * local_steps

  def run_worker(index):
    # Everybody takes part, in pairs: a ring all-reduce of two workers sends
    # each byte once.
    control = transforms.Control(
      active=jnp.array(True),
      weight=jnp.ones(()),
      steps=jnp.int32(local_steps),
      late=jnp.array(False),
      group=index // 2,
      staleness=jnp.int32(0),
    )
    start = _waves(params, 0.0)
    first_state = tx.init(start)
    _warn_of_learned_sizes(first_state)

    # Only integers go on from step to step. So XLA removes what the counters do
    # not depend on: all work on models.
    def step(integers, t):
      state = leaves.merge(integers, first_state)
      waves = _waves(params, t + index / workers.count)
      gradients, grad_fn = transforms.gradients_of(lambda params: waves, start)
      _, state = tx.update(
        gradients, state, start, grad_fn=grad_fn, control=control
      )
      return _without_floats(state), None

    integers, _ = jax.lax.scan(
      step, _without_floats(first_state), jnp.arange(1.0, steps + 1)
    )
    return _counters(integers)

  index = jnp.arange(workers.count, dtype=jnp.int32)
  emulated = runtime.emulate(workers.count, axis_name=workers.axis_name)
  with custom_rules.prefers_branches(True):
    counters = emulated.spmd(run_worker)(index)
  check_rounds(
    'message_bytes', counters, rounds=rounds, local_steps=local_steps
  )
  count = ledger.bytes_on_link if on_link else ledger.bytes_sent
  return float(np.max(count(counters))) / rounds


def check_rounds(
  where: str, state: Any, *, rounds: int, local_steps: int
) -> None:
  """Refuses the state of a transform that did not synchronize after every `local_steps` steps.

  Args:
    where: the function, for the error.
    state: the state after some rounds, with one row per worker.
    rounds: the number of these rounds.
    local_steps: steps per round.
  """
  nodes = leaves.nodes(state, transforms.LocalStepsState)
  if not nodes and local_steps > 1:
    raise ValueError(
      f'{where}: a transform without transforms.local_steps must have 1 step per round, got '
      f'{local_steps}'
    )
  for node in nodes:
    # Cyclic data has one state per block, [workers, blocks]: add their rounds.
    done = int(np.reshape(node.round, (len(node.round), -1)).sum(axis=1).max())
    step = int(np.max(node.step))
    if (done, step) != (rounds, 0):
      raise ValueError(
        f'{where}: the transform must synchronize after every {local_steps} local steps, as the '
        f'trace does, got {done} rounds and {step} steps instead of {rounds} rounds; '
        'policy.with_steps(period) gives the trace the period of the transform'
      )


def _warn_of_learned_sizes(state: Any) -> None:
  """Warns of subnets with a price, whose state has one sampling rate per layer."""

  def has_rates(node):
    is_subnet = isinstance(node, transforms.SubnetState)
    return is_subnet and any(x.ndim == 0 for x in node.logits.values())

  if any(map(has_rates, jax.tree.leaves(state, has_rates))):
    warnings.warn(
      'simulated times assume subnets that fill the budget, even if a price shrinks them: '
      "compare the ledger's bytes instead",
      stacklevel=2,
    )


def _without_floats(state: Any) -> Any:
  """Returns the state with None in place of floats, and of `row_owner`, which depends on them."""

  def keep(path, x):
    is_owner = path[-1:] == (jax.tree_util.GetAttrKey('row_owner'),)
    return None if is_owner or jnp.issubdtype(x.dtype, jnp.inexact) else x

  return jax.tree.map_with_path(keep, state)


def _counters(state: Any) -> Any:
  """Returns the state with its counters of bytes and rounds, and None elsewhere."""

  def keep(path, leaf):
    name = getattr(path[-1], 'name', None) if path else None
    return leaf if name in ('bytes_sent', 'round', 'step') else None

  return jax.tree_util.tree_map_with_path(keep, state)


def _waves(tree: PyTree, phase: jax.Array | float) -> PyTree:
  """Returns varied entries in floating leaves, and zeros in others; compiles faster than noise."""

  def fill(leaf):
    if not jnp.issubdtype(leaf.dtype, jnp.floating):
      return jnp.zeros(leaf.shape, leaf.dtype)
    number = jnp.arange(math.prod(leaf.shape), dtype=jnp.float32)
    return jnp.sin(number + phase).reshape(leaf.shape).astype(leaf.dtype)

  return jax.tree.map(fill, tree)
