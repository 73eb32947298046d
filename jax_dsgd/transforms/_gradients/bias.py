"""A dual variable per worker, against the bias of normalized steps on non-IID data.

The six methods put a gate before the same rules; see `_methods.dual`.
"""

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
from jax_dsgd._internal.optimizers.introspection import TracedOptimizer
from jax_dsgd.transforms._base.arguments import require_params, with_extra_args
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._gradients import dual_rules

Transform = optax.GradientTransformationExtraArgs


class BiasState(NamedTuple):
  """The state of `correct_bias`, in the place of that of its exchange."""

  dual: PyTree  # in float32; the sum over workers is 0
  scales: jax.Array  # gain s of each leaf
  row_owner: jax.Array  # this worker's index + 1; 0 before the first exchange
  bytes_sent: jax.Array  # see `ledger.bytes_sent`
  exchange: Any

  coupled = ('dual', 'scales', 'row_owner')  # See `membership`
  optimizer_fields = ()  # See `checkpoint.from_dense`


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

  An entry that no worker trains comes to rest, since the optimizer gets little or none of its h_w.
  The dual variable of a leaf whose gradients have vanished is cleared.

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
    A transform that also all-reduces 16 bytes per leaf in each exchange. State: one more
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

  def around(send):
    ascent = Transform(lambda params: init(params, exchange.init(params)), send)
    return with_extra_args('correct_bias: what method returns', method(ascent))

  def update(updates, state, params=None, **extra):
    if control_field(extra, 'active') is not None:
      raise ValueError(
        'correct_bias: the dual variables sum to 0 only if every worker takes part, so '
        'it cannot run with control.active, as under a policy'
      )
    (own,) = leaves.nodes(state, BiasState)
    alone = around(lambda steps, state, *args, **extra: (steps, state))
    traced = TracedOptimizer(alone, updates, state, params, extra)
    grads = leaves.communicated(updates, params)
    held_back = _held_back(own, params, is_gossip)
    is_copy = dual_rules.is_invalid(own, axis_name)

    def correct(leaf, g, h, e, rate, divisor, momentum):
      h = jnp.where(is_copy, 0, h)
      square = _finite_square(g + h)
      h += anticipate * rate * e
      new = dual_rules.corrected(
        leaf, g, h, divisor, momentum, jnp.sqrt(square), True
      )
      return new, jnp.stack([square, _finite_square(g), _finite_square(e)])

    trees = (
      traced.traits,
      grads,
      own.dual,
      held_back,
      dual_rules.by_leaf(own.scales, grads),
    )
    found = jax.tree.map(
      correct, *trees, traced.entry_divisors(), traced.momenta()
    )
    grads, squares = jax.tree.transpose(jax.tree.structure(grads), None, found)

    def send(steps, state, params=None, **extra):
      scales = ~is_copy * state.scales / gain
      steps = dual_rules.followed(
        traced.traits, steps, traced.momenta(), state.dual, scales
      )
      result, new = exchange.update(steps, state.exchange, params, **extra)
      own, mean = (leaves.communicated(x, params) for x in (steps, result))
      state = _ascend(state, own, mean, new, squares, gain, axis_name)
      return result, state._replace(exchange=new)

    updates = leaves.merge(grads, updates)
    return around(send).update(updates, state, params, **extra)

  return Transform(around(exchange.update).init, update)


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


def _ascend(
  state: BiasState,
  steps: PyTree,
  result: PyTree,
  exchange_state: Any,
  squares: PyTree,
  gain: float,
  axis_name: str,
) -> BiasState:
  """Moves h after an exchange, given |g + h|^2, |g|^2 and |e|^2 of each leaf."""
  if collectives.worker_count(axis_name) == 1 or not state.scales.size:
    return state
  of_sums, of_grads, of_held_back = jnp.stack(jax.tree.leaves(squares), 1)
  of_steps, of_duals = (
    jnp.stack(list(map(_finite_square, jax.tree.leaves(x))))
    for x in (steps, state.dual)
  )

  # One all-reduce gives the scales, and tells all workers what to clear.
  is_copy = jnp.float32(dual_rules.is_invalid(state, axis_name))
  is_used = jnp.float32(~dual_rules.is_idle(of_duals, of_grads))
  own = of_sums, of_steps, of_held_back, is_used, is_copy
  of_sums, of_steps, lags, used, copies = collectives.mean(own, axis_name)
  # The scale fades where e is far longer than the steps, as when the learning rate falls to 0.
  of_steps = (of_steps + gain**2 * lags) ** 2 / (of_steps + 1e-30)
  scales = dual_rules.new_scales(
    gain * jnp.sqrt(of_sums), of_steps, state.scales
  )
  keeps = (used > 0) & (copies == 0)
  factors = dual_rules.by_leaf(
    keeps[:, None] * jnp.stack([keeps, scales], 1), steps
  )

  residuals = [
    _sum(_residuals(x), steps) for x in (state.exchange, exchange_state)
  ]
  owner = collectives.worker_index(axis_name) + 1
  return state._replace(
    dual=jax.tree.map(
      dual_rules.moved, state.dual, factors, steps, result, *residuals
    ),
    scales=collectives.vary_like(scales, state.scales),
    row_owner=collectives.vary_like(owner, state.row_owner),
    bytes_sent=exchange_lib.count_all_reduce(state.bytes_sent, own, axis_name),
  )


def _held_back(state: BiasState, params: PyTree, is_gossip: bool) -> PyTree:
  """Returns the part of a worker's earlier steps that no other worker has seen."""
  if not is_gossip:
    return _sum(_residuals(state.exchange), state.dual)
  require_params('correct_bias', params)
  references = leaves.nodes(state.exchange, memories.ReferenceState)
  x = leaves.communicated(params)
  return _sum([optax.tree.sub(x, r.reference) for r in references], x)


def _sum(trees: list[PyTree], like: PyTree) -> PyTree:
  return jax.tree.map(lambda _, *x: sum(x, jnp.float32(0)), like, *trees)


def _finite_square(x: jax.Array) -> jax.Array:
  """Returns |x|^2 of the finite entries, since the user's guards come later."""
  return leaves.squared_norm(jnp.where(jnp.isfinite(x), x, 0))


def _residuals(state: Any) -> list[PyTree]:
  return [x.residual for x in leaves.nodes(state, memories.ResidualState)]
