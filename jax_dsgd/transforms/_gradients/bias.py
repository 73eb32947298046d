"""A dual variable per worker, against the bias of normalized steps on non-IID data."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, ledger, memories
from jax_dsgd import exchange as exchange_lib
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import require_params, with_extra_args
from jax_dsgd.transforms._base.control import control_field

Transform = optax.GradientTransformationExtraArgs

_LARGEST_GROWTH = 4.0  # of a scale per exchange, so that one spike does little
# A lag is the size of e in steps, times the gain. Steps that shrink make it long, but so does a
# residual of signs that winds up on skewed data, where the scale is still needed.
_LONG_LAG = 0.3
_SLOW_GROWTH = 1.02  # per exchange at a long lag; a residual drains faster
_LONGEST_LAG = (
  1.5  # Beyond it, gain s e would outgrow the gradient that s is taken from.
)


class BiasState(NamedTuple):
  """The state of `correct_bias`, in the place of that of its exchange."""

  dual: PyTree  # in float32; the sum over workers is 0
  scales: jax.Array  # gain s of each leaf
  row_owner: jax.Array  # this worker's index + 1; 0 before the first exchange
  bytes_sent: jax.Array  # see `ledger.bytes_sent`
  exchange: Any

  coupled = ('dual', 'scales', 'row_owner')  # See `membership`
  optimizer_fields = ()  # See `checkpoint.from_dense`


class Sizes(NamedTuple):
  """The mean squares of each leaf before an exchange."""

  gradient: PyTree  # after the correction
  lag: PyTree  # of what earlier steps have left in the exchange's memory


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

  The scale at most quadruples per exchange. Once the steps are far shorter than e_w, it grows
  only slowly and then fades, as when the learning rate falls to 0.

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
  exchange = with_extra_args('correct_bias: exchange', exchange)

  def send(updates, state, params=None, **extra):
    sizes = extra.pop('bias_sizes')
    result, new = exchange.update(updates, state.exchange, params, **extra)
    steps, mean = (leaves.communicated(x, params) for x in (updates, result))
    both = (state.exchange, new)
    state = ascend(state, steps, mean, both, sizes, gain, axis_name)
    return result, state._replace(exchange=new)

  ascent = Transform(lambda params: init(params, exchange.init(params)), send)
  tx = with_extra_args('correct_bias: what method returns', method(ascent))

  def update(updates, state, params=None, **extra):
    (own,) = leaves.nodes(state, BiasState)
    updates, sizes = correct(
      own,
      updates,
      params,
      extra,
      axis_name,
      anticipate=anticipate,
      is_gossip=is_gossip,
    )
    return tx.update(updates, state, params, bias_sizes=sizes, **extra)

  return Transform(tx.init, update)


def init(params: PyTree, exchange_state: Any) -> BiasState:
  """Returns the first state, around that of an exchange."""
  dual = leaves.zeros(leaves.communicated(params))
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


def correct(
  state: BiasState,
  updates: PyTree,
  params: PyTree,
  extra: dict[str, Any],
  axis_name: str,
  *,
  anticipate: bool,
  is_gossip: bool,
) -> tuple[PyTree, Sizes]:
  """Returns g + h + gain s e, and the sizes that `ascend` needs."""
  if control_field(extra, 'active') is not None:
    raise ValueError(
      'correct_bias: the dual variables sum to 0 only if every worker takes part, so '
      'it cannot run with control.active, as under a policy'
    )
  held_back = _held_back(state.exchange, params, is_gossip)
  dual = state.dual
  scales = _by_leaf(state.scales, dual)
  for tree in held_back if anticipate else ():
    dual = jax.tree.map(lambda h, s, e: h + s * e, dual, scales, tree)
  is_copy = is_invalid(state, axis_name)
  corrected = jax.tree.map(
    lambda g, h: (g + jnp.where(is_copy, 0, h)).astype(g.dtype),
    leaves.communicated(updates, params),
    dual,
  )

  # The user's guards come later, so these sizes must survive a NaN themselves.
  def finite_square(g):
    return _mean_square(jnp.where(jnp.isfinite(g), g, 0))

  def lag(_, *parts):
    return sum(_mean_square(x) for x in parts if x is not None)

  references = leaves.nodes(state.exchange, memories.ReferenceState)
  pending = [*held_back, *(x.received for x in references if is_gossip)]
  return leaves.merge(corrected, updates), Sizes(
    gradient=jax.tree.map(finite_square, corrected),
    lag=jax.tree.map(lag, corrected, *pending),
  )


def ascend(
  state: BiasState,
  steps: PyTree,
  result: PyTree,
  exchange_states: tuple[Any, Any],
  sizes: Sizes,
  gain: float,
  axis_name: str,
) -> BiasState:
  """Moves the dual variable by the difference between a worker's step and the exchanged one.

  Args:
    state: the state before the exchange.
    steps: what this worker gave the exchange.
    result: what it received.
    exchange_states: those before and after it.
    sizes: from `correct`.
    gain: the step size.
    axis_name: the workers' axis.
  """
  workers = collectives.worker_count(axis_name)
  steps = leaves.at_least_float32(steps)
  if workers == 1 or not jax.tree.leaves(steps):
    return state

  # One all-reduce gives the scales, and tells all workers if any row is a copy.
  step_squares = _as_vector(jax.tree.map(_mean_square, steps))
  gradient_squares, lags = map(_as_vector, sizes)
  is_copy = jnp.float32(is_invalid(state, axis_name))
  calmed = _calmed(gradient_squares, step_squares, lags, state.scales, gain)
  own = (calmed, step_squares, is_copy)
  gradient_squares, step_squares, copies = collectives.mean(own, axis_name)
  scales = _limited(
    gain * jnp.sqrt(gradient_squares / step_squares), state.scales
  )

  # These differences sum to 0 over the workers.
  difference = optax.tree.sub(steps, result)
  for old, new in zip(*map(_residuals, exchange_states), strict=True):
    difference = optax.tree.sub(difference, optax.tree.sub(new, old))
  dual = jax.tree.map(
    lambda h, s, d: jnp.where(copies > 0, 0, h + s * d).astype(h.dtype),
    state.dual,
    _by_leaf(scales, steps),
    difference,
  )
  owner = collectives.worker_index(axis_name) + 1
  return state._replace(
    dual=dual,
    scales=collectives.vary_like(scales, state.scales),
    row_owner=collectives.vary_like(owner, state.row_owner),
    bytes_sent=exchange_lib.count_all_reduce(state.bytes_sent, own, axis_name),
  )


def _calmed(
  gradients: jax.Array,
  steps: jax.Array,
  lags: jax.Array,
  old_scales: jax.Array,
  gain: float,
) -> jax.Array:
  """Lowers a worker's mean squares of gradients where e is far longer than its steps."""
  is_long = (lags > (4 + _LONG_LAG / gain) ** 2 * steps) & (old_scales > 0)
  slow = (_SLOW_GROWTH * old_scales / gain * jnp.sqrt(steps)) ** 2
  divisor = jnp.where(lags > 0, lags, 1)  # A 0 would make the derivative NaN.
  fade = jnp.where(
    lags > 0, (4 + _LONGEST_LAG / gain) ** 2 * steps / divisor, 1
  )
  faded = gradients * jnp.minimum(fade, 1) ** 2
  return jnp.where(is_long, jnp.minimum(faded, slow), faded)


def _limited(scales: jax.Array, old_scales: jax.Array) -> jax.Array:
  """Returns 0 without a step, and at most a multiple of the last scale."""
  scales = jnp.where(jnp.isfinite(scales), scales, 0)
  limit = jnp.where(old_scales > 0, _LARGEST_GROWTH * old_scales, jnp.inf)
  return jnp.minimum(scales, limit)


def _held_back(state: Any, params: PyTree, is_gossip: bool) -> list[PyTree]:
  """Returns the parts of a worker's earlier steps that no other worker has seen."""
  if not is_gossip:
    return _residuals(state)
  require_params('correct_bias', params)
  return [
    optax.tree.sub(leaves.communicated(params), x.reference)
    for x in leaves.nodes(state, memories.ReferenceState)
  ]


def _by_leaf(values: Any, like: PyTree) -> PyTree:
  return jax.tree.unflatten(jax.tree.structure(like), list(values))


def is_invalid(state: Any, axis_name: str) -> jax.Array:
  """Whether the state is not this worker's, as after a resume from one row."""
  owner = state.row_owner
  return (owner != 0) & (owner != collectives.worker_index(axis_name) + 1)


def _mean_square(x: jax.Array) -> jax.Array:
  return jnp.sum(leaves.at_least_float32(x) ** 2) / max(x.size, 1)


def _as_vector(scalars: PyTree) -> jax.Array:
  return jnp.array(jax.tree.leaves(scalars), jnp.float32)


def _residuals(state: Any) -> list[PyTree]:
  return [x.residual for x in leaves.nodes(state, memories.ResidualState)]
