"""Whether a method gives each worker its own model, and which model they all share."""

from __future__ import annotations

import re
import traceback
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import buffers, checks, dataflow, jaxprs, leaves, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _global_batch
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import factors
from jax_dsgd.runtime._global_jit.rows import WorkerState

_MEAN_FIRST = (
  'in a group of parameters and in the outer step of a round, chain transforms.mean_over before '
  'a plain optimizer'
)


class Kind(NamedTuple):
  """How the workers' models relate to the program's parameters.

  Attributes:
    own: True for each leaf in which the models may differ, and None for the others.
    follows_anchor: whether the method keeps a shared copy of all those leaves.
    has_offsets: whether `WorkerState.offsets` exists.
    has_meter: whether `WorkerState.bytes_sent` does.
    period: that of `dsgd.local_steps`, or of rounds around a call; 0 for other methods.
    repeats_params: whether the anchor equals the program's parameters, so that no state needs it.
  """

  own: PyTree = None
  follows_anchor: bool = False
  has_offsets: bool = False
  has_meter: bool = False
  period: int = 0
  repeats_params: bool = False


def kind_of(
  workers: WorkerAxis,
  method: optax.GradientTransformationExtraArgs,
  params: PyTree,
  line: str = '',
) -> Kind:
  """Traces a method to find its `Kind`. The six methods leave out their exchanges."""
  if workers.count == 1:
    return Kind()
  with tags.is_shape_only_trace(True):
    parts, program = _own_parts(workers, method, params)
  scopes = ' '.join(
    str(x.source_info.name_stack) for x in jaxprs.equations(program)
  )
  is_kept = tags.OWN_MODELS in scopes
  periods = [x['steps'] for x in tags.read_counts(tags.PERIOD, scopes)]
  floats = leaves.communicated(params)
  own = jax.tree.map(lambda x: x or None, leaves.pruned(parts.updates, floats))
  own_paths = [path for path, _ in jax.tree.leaves_with_path(own)]
  if own_paths and not parts.communicates:
    raise checks.NoExchangeError(
      f'wrap_optimizer: the method must communicate over the axis {workers.axis_name!r}, as '
      'dsgd.error_feedback(optimizer, axis_name=...) does, got one that sends nothing; '
      + _MEAN_FIRST
    )
  if own_paths:
    _refuse_unsent(workers, program, params, set(own_paths))
    factors.check_chain(program, len(jax.tree.leaves(params)), line)
  is_own_anchor = _by_path(parts.state)
  follows_anchor = all(is_own_anchor.get(x) is False for x in own_paths)

  # Users store these fields, so they also exist in cases that no longer need them.
  has_offsets = any(jax.tree.leaves(parts.updates)) or is_kept
  anchors = leaves.fields(parts.state, 'anchor')
  is_whole = [jax.tree.structure(x) for x in anchors] == [
    jax.tree.structure(floats)
  ]
  is_anchored = is_whole and follows_anchor and not is_kept
  if anchors and not leaves.our_fields(parts.state, 'anchor'):
    # A user's anchor is the model only if the exchange moves it, unlike that of L2-SP.
    like = jax.tree.structure((parts.updates, parts.state))
    found = [_Received(x).results(program, params) for x in workers.axes]
    moved = leaves.fields(list(map(like.unflatten, found)), 'anchor')
    follows_anchor &= any(jax.tree.leaves(moved))
  nodes = filter(_has_anchor, jax.tree.leaves(parts.state, _has_anchor))
  has_rounds = bool(periods) and all(
    leaves.has_our_field(x, 'round') for x in nodes
  )
  # Parameters in 16 bits are only the anchor's rounded values.
  is_wide = all(x.dtype.itemsize >= 4 for x in jax.tree.leaves(floats))
  return Kind(
    own=own,
    follows_anchor=follows_anchor,
    has_offsets=has_offsets,
    has_meter=has_offsets and not is_anchored,
    period=max(periods, default=0),
    repeats_params=has_rounds and has_offsets and is_anchored and is_wide,
  )


class _Received(dataflow.Dependence):
  """Whether an array depends on other workers by more than scalars, such as a norm."""

  def primitive(self, eqn: Any, operands: list[bool]) -> list[bool]:
    inside = jaxprs.inner_equations(eqn)
    sends = (
      collectives.is_collective(x, self.axis_name) for x in (eqn, *inside)
    )
    is_received = any(operands) or any(sends)
    return [
      is_received and bool(getattr(v.aval, 'shape', ())) for v in eqn.outvars
    ]

  def results(self, program: Any, params: PyTree) -> list[bool]:
    """Returns that of each update and then of the state, after any number of steps."""
    count = len(jax.tree.leaves(params))
    zeros, start = [False] * count, [False] * len(program.outvars)
    return self.fixed_point(
      lambda x: self.run(program, zeros + x[count:] + zeros), start
    )


def _refuse_unsent(
  workers: WorkerAxis, program: Any, params: PyTree, own: set[Any]
) -> None:
  named = jax.tree.leaves_with_path(params)
  for axis in (name for name, size in workers.axes.items() if size > 1):
    found = zip(named, _Received(axis).results(program, params), strict=False)
    if alone := [p for (p, x), y in found if p in own and x.size > 1 and not y]:
      raise checks.NoExchangeError(
        f'the leaf {leaves.leaf_name(alone[0])!r} is never exchanged over {axis!r}, so each worker '
        f'would train it alone; {_MEAN_FIRST}'
      )


def anchor_of(state: Any, like: PyTree) -> PyTree:
  """Returns some leaves of the model from which a method's rounds start."""
  anchors = _by_path(state)
  return jax.tree.map_with_path(lambda path, _: anchors[path], like)


def with_changes(
  params: PyTree, state: WorkerState
) -> tuple[PyTree, WorkerState]:
  """Moves the anchor where the program has changed its parameters, as by loading or clamping."""
  by_path = dict(jax.tree.leaves_with_path(params))

  def follow(path, anchor):
    x = by_path.get(path)
    if x is None or x.shape != anchor.shape:
      return anchor
    rounding = jnp.finfo(x.dtype).eps * jnp.abs(anchor)
    is_changed = jnp.abs(x - anchor) > jnp.where(
      state.steps == 0, buffers.ZERO, rounding
    )
    return jnp.where(is_changed, x, anchor)

  def follow_all(node):
    return node._replace(anchor=jax.tree.map_with_path(follow, node.anchor))

  return params, leaves.map_nodes(follow_all, state, _has_anchor)


def lacks_anchor(state: WorkerState) -> bool:
  """Whether the program's parameters stand for the anchor. A pickle of 0.9.0 has its own."""
  return any(x is None for x in leaves.our_fields(state, 'anchor'))


def with_anchor(
  params: PyTree, state: WorkerState
) -> tuple[PyTree, WorkerState]:
  """Gives a state the program's parameters as its anchor, for one step."""
  anchor = leaves.communicated(params)
  return params, leaves.map_nodes(
    lambda x: x._replace(anchor=anchor), state, _has_anchor
  )


def without_anchor(state: WorkerState) -> WorkerState:
  """Undoes `with_anchor`."""
  return leaves.map_nodes(lambda x: x._replace(anchor=None), state, _has_anchor)


def _has_anchor(node: Any) -> bool:
  return 'anchor' in getattr(node, '_fields', ())


def _own_parts(
  workers: WorkerAxis,
  method: optax.GradientTransformationExtraArgs,
  params: PyTree,
) -> Any:
  """Returns what differs between the workers of a method, and its traced `update`."""

  def trace(**extra):
    def update(updates, state, params=None):
      return method.update(updates, state, params, **extra)

    def check(x):
      tx = optax.GradientTransformation(method.init, update)
      parts = collectives.own_parts(tx, x, workers.axis_name)
      # This finds the trace of `own_parts` in JAX's cache.
      return parts, jax.make_jaxpr(update)(x, tx.init(x), x).jaxpr

    return _global_batch.trace_worker(
      workers,
      check,
      params,
      check_vma=False,  # `optax.adafactor` and `optax.MultiSteps` fail with it.
    )

  try:
    return _with_required_scalars(trace)
  except (checks.NoGradFnError, checks.NoControlError) as error:
    raise ValueError(
      'wrap_optimizer: the method must not need grad_fn or control: run it with Workers.spmd'
    ) from error


def _with_required_scalars(trace: Callable[..., Any]) -> Any:
  """Calls a function with the keyword arguments that its errors ask for, such as `loss`."""
  names, dtype, failure = set(), np.float32, None
  while True:
    try:
      return trace(**dict.fromkeys(names, dtype(1)))
    except (checks.NoGradFnError, checks.NoControlError):
      raise
    except (AssertionError, LookupError, TypeError, ValueError) as error:
      text = str(error)
      if names and 'callable' in text:
        raise ValueError(
          'wrap_optimizer: the optimizer must not call a function of the loss, got one that needs '
          f'{", ".join(sorted(names))}; pass opaque_mode=False to sam, or use quantized_all_reduce '
          'in your own pmap or shard_map'
        ) from error
      if isinstance(error, KeyError) or 'required keyword' in text:
        asked = set(re.findall(r"'(\w+)'", text))
      else:
        asked = _without_value(error) & set(re.findall(r'\w+', text.lower()))
        asked = asked or set(re.findall('value|loss', text.lower()))
      # An error that a wrong guess has caused must not hide the method's own.
      if failure is None or (
        dtype is np.float32 and 'unexpected keyword' not in text
      ):
        failure = error
      if asked - names:
        names |= asked
      elif names and dtype is np.float32:
        dtype = np.int32  # For a flag or an index
      else:
        raise failure from None


def _without_value(error: Exception) -> set[str]:
  """Returns the variables that were None where an error was raised."""
  frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
  return {name for name, x in [*frames][-1].f_locals.items() if x is None}


def _by_path(state: Any) -> dict[Any, Any]:
  """Returns the leaves of all anchors in a state; none if two hold the same leaf."""
  anchors = leaves.fields(state, 'anchor')
  found = [x for tree in anchors for x in jax.tree.leaves_with_path(tree)]
  return dict(found) if len(dict(found)) == len(found) else {}
