"""A dual variable per worker, against the bias of normalized steps on non-IID data."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, ledger, memories
from jax_dsgd import exchange as exchange_lib
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import control_field

Transform = optax.GradientTransformationExtraArgs


class BiasState(NamedTuple):
  """The state of `correct_bias`, in the place of that of its exchange."""

  dual: PyTree  # in float32; the sum over workers is 0
  scales: jax.Array  # gain s of each leaf
  row_owner: jax.Array  # this worker's index + 1; 0 before the first exchange
  bytes_sent: jax.Array  # see `ledger.bytes_sent`
  exchange: Any

  coupled = ('dual', 'scales', 'row_owner')  # See `membership`


def correct_bias(
  method: Callable[[Transform], optax.GradientTransformation],
  exchange: optax.GradientTransformation,
  *,
  axis_name: str,
  gain: float = 0.015,
  anticipate: bool = True,
  is_gossip: bool = False,
) -> Transform:
  """Corrects each worker's gradient by a dual variable, so that their steps agree.

      u_w = optimizer(g_w + h_w + gain s e_w);   v_w = exchange(u_w)
      h_w <- h_w + gain s (u_w - (e_w' - e_w) - v_w)

  Adam and Muon normalize each worker's gradient, so on non-IID data the mean of their steps
  vanishes where the mean gradient does not. The dual variable h_w grows until it cancels
  the worker's share of the difference. The scale s turns steps into gradients: it is the
  ratio of their root mean squares in a leaf, over all workers. What compression holds
  back, e_w, enters h_w only once it is sent, so the sum of all h_w stays 0. Until then it
  corrects the gradient directly, since with that delay h_w would oscillate.

  Args:
    method: builds the transform around an exchange, which it must give the optimizer's steps.
    exchange: a mean or gossip, also compressed. It must keep the sum over workers, which a
      vote and a decaying residual do not.
    axis_name: the workers' axis.
    gain: the step size of the dual variable, per exchange.
    anticipate: whether e_w corrects the gradient. After local steps it holds mostly noise.
    is_gossip: whether the exchange mixes models through a `memories.reference`. Then e_w is
      the model minus its reference.

  Returns:
    A transform that also all-reduces 8 bytes per leaf in each exchange. State: one more
    float32 copy of the model. It restarts at zero when the workers change.

  Raises:
    ValueError: `control.active` is set, since the sum needs every worker; or the exchange has
      a residual per chunk, as with `server=`.

  >>> from jax_dsgd import transforms
  >>> adam = optax.adam(optax.linear_schedule(0.1, 0.0, 600))
  >>> tx = correct_bias(lambda mean: optax.chain(adam, mean),
  ...                   transforms.mean_over('workers'), axis_name='workers', gain=0.05)
  >>> x = jnp.zeros(3)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(600):  # the workers' minima are at 0, 1 and 8
  ...   updates, state = update(x - jnp.array([0.0, 1.0, 8.0]), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [3. 3. 3.]

  Reference: Mishchenko et al., "ProxSkip: Yes! Local Gradient Steps Provably Lead to
    Communication Acceleration! Finally!", arXiv 2202.09357.
  """
  checks.number('correct_bias: gain', gain, above=0)
  checks.transform('correct_bias: exchange', exchange)
  ascent = _with_dual_ascent(
    optax.with_extra_args_support(exchange), gain, axis_name
  )
  tx = optax.with_extra_args_support(
    checks.transform('correct_bias: what method returns', method(ascent))
  )

  def update(updates, state, params=None, **extra):
    if control_field(extra, 'active') is not None:
      raise ValueError(
        'correct_bias: the dual variables sum to 0 only if every worker takes part, so '
        'non_iid=True cannot run with control.active, as under a policy'
      )
    grads = leaves.communicated(updates, params)
    (own,) = leaves.nodes(state, BiasState)
    dual = own.dual
    if anticipate:
      scales = _by_leaf(own.scales, dual)
      for held_back in _held_back(own.exchange, params, is_gossip):
        dual = jax.tree.map(lambda h, s, e: h + s * e, dual, scales, held_back)
    is_copy = _is_copy(own, axis_name)
    corrected = jax.tree.map(
      lambda g, h: (g + jnp.where(is_copy, 0, h)).astype(g.dtype), grads, dual
    )
    return tx.update(
      leaves.merge(corrected, updates),
      state,
      params,
      gradient_squares=_mean_squares(corrected),
      **extra,
    )

  return Transform(tx.init, update)


def _with_dual_ascent(
  exchange: Transform, gain: float, axis_name: str
) -> Transform:
  """Moves the dual variable by the difference between a worker's step and the exchanged one."""

  def update(updates, state, params=None, **extra):
    gradient_squares = extra.pop('gradient_squares')
    result, exchange_state = exchange.update(
      updates, state.exchange, params, **extra
    )
    workers = collectives.worker_count(axis_name)
    steps = leaves.at_least_float32(leaves.communicated(updates, params))
    if workers == 1 or not jax.tree.leaves(steps):
      return result, state._replace(exchange=exchange_state)

    # One all-reduce gives the scales, and tells all workers if any row is a copy.
    is_copy = jnp.float32(_is_copy(state, axis_name))
    own = (gradient_squares, _mean_squares(steps), is_copy)
    gradient_squares, step_squares, copies = collectives.mean(own, axis_name)
    scales = gain * jnp.sqrt(
      gradient_squares / jnp.where(step_squares > 0, step_squares, jnp.inf)
    )

    # These differences sum to 0 over the workers.
    difference = optax.tree.sub(steps, leaves.communicated(result, params))
    for old, new in zip(
      _residuals(state.exchange), _residuals(exchange_state), strict=True
    ):
      unsent = optax.tree.sub(new, old)
      difference = optax.tree.sub(difference, unsent)
    dual = jax.tree.map(
      lambda h, s, d: jnp.where(copies > 0, 0, h + s * d).astype(h.dtype),
      state.dual,
      _by_leaf(scales, steps),
      difference,
    )
    owner = collectives.worker_index(axis_name) + 1
    message = ('all-reduce', ledger.payload_bytes(own), workers)
    return result, BiasState(
      dual=dual,
      scales=collectives.vary_like(scales, state.scales),
      row_owner=collectives.vary_like(owner, state.row_owner),
      bytes_sent=exchange_lib.count_messages(state.bytes_sent, [message]),
      exchange=exchange_state,
    )

  return Transform(functools.partial(_init, exchange), update)


def _init(exchange: Transform, params: PyTree) -> BiasState:
  dual = leaves.zeros(leaves.communicated(params))
  exchange_state = exchange.init(params)
  shapes = [x.shape for x in jax.tree.leaves(dual)]
  for residual in _residuals(exchange_state):
    if [x.shape for x in jax.tree.leaves(residual)] != shapes:
      raise ValueError(
        "correct_bias: the exchange's residual must have the shapes of the parameters, "
        'got one per chunk; leave out server='
      )
  state = BiasState(
    dual=dual,
    scales=jnp.zeros(len(shapes), jnp.float32),
    row_owner=jnp.zeros((), jnp.int32),
    bytes_sent=ledger.new_meter(),
    exchange=(),
  )
  state = collectives.vary_like_any(state, params)
  return state._replace(exchange=exchange_state)


def _held_back(state: Any, params: PyTree, is_gossip: bool) -> list[PyTree]:
  """Returns the parts of a worker's earlier steps that no other worker has seen."""
  if not is_gossip:
    return _residuals(state)
  require_params('correct_bias', params)
  return [
    optax.tree.sub(leaves.communicated(params), x.reference)
    for x in leaves.nodes(state, memories.ReferenceState)
  ]


def _by_leaf(values: jax.Array, like: PyTree) -> PyTree:
  return jax.tree.unflatten(jax.tree.structure(like), list(values))


def _is_copy(state: BiasState, axis_name: str) -> jax.Array:
  """Whether the state was another worker's, as after a resume from one row."""
  owner = state.row_owner
  return (owner > 0) & (owner != collectives.worker_index(axis_name) + 1)


def _mean_squares(tree: PyTree) -> jax.Array:
  """Returns one number per leaf."""
  arrays = jax.tree.leaves(leaves.at_least_float32(tree))
  return jnp.array(
    [jnp.sum(x**2) / max(x.size, 1) for x in arrays], jnp.float32
  )


def _residuals(state: Any) -> list[PyTree]:
  return [x.residual for x in leaves.nodes(state, memories.ResidualState)]
