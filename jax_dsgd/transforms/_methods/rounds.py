"""The inner and the outer optimizer of `local_steps`, as the period and the optimizer need them."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, memories
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base import probes
from jax_dsgd.transforms._base.active import skip_empty
from jax_dsgd.transforms._gradients.decay import decay_after
from jax_dsgd.transforms._local import steps

Transform = optax.GradientTransformationExtraArgs

_PERIODS = (
  8,
  36,
)  # The settings are measured at these, and constant beyond them.
_OUTER_GAIN = 1.85
_SLOW_DECAY = 0.97
_USUAL_DECAY = 0.9
_RESIDUAL_DECAY = 0.7  # per round, in Muon's matrices


class Settings(NamedTuple):
  """The outer Nesterov momentum, and the length of local steps."""

  learning_rate: float
  momentum: float
  damping: float = 1.0
  has_slow_momentum: bool = False


class SlowMomentumState(NamedTuple):
  """Two moving averages of the gradient, in float32."""

  slow: PyTree
  usual: PyTree


def in_rounds(
  optimizer: optax.GradientTransformation,
  exchange: optax.GradientTransformation,
  period: int,
  *,
  axis_name: str,
) -> Transform:
  """Takes local steps, and applies outer momentum to the exchanged sum of a round's steps."""
  negate = optax.scale(-1)  # A pseudo-gradient points against the steps.
  exchange = _with_fading_residual(exchange, optimizer)

  def build(settings):
    inner = _before_outer(optimizer, settings, axis_name)
    if settings.has_slow_momentum:
      inner = optax.chain(_slow_momentum(axis_name), inner)
    nesterov = optax.sgd(
      settings.learning_rate, momentum=settings.momentum, nesterov=True
    )
    outer = optax.chain(negate, exchange, negate, nesterov)
    return steps.local_steps(
      inner, skip_empty(outer, axis_name=axis_name), period
    )

  def init(params):
    return build(settings_of(optimizer, params, period)).init(params)

  def update(updates, state, params=None, **extra):
    settings = settings_of(
      optimizer, updates if params is None else params, period
    )
    if collectives.worker_count(axis_name) == 1:
      settings = settings._replace(learning_rate=1.0, momentum=0.0, damping=1.0)
    return build(settings).update(updates, state, params, **extra)

  return Transform(init, update)


def settings_of(
  optimizer: optax.GradientTransformation, params: PyTree, period: int
) -> Settings:
  """Returns the settings for an optimizer and a period.

  Workers drift further apart in a longer round, so its steps are shorter, and more of the
  outer step comes from momentum. With Muon's settings, AdamW on a transformer overshoots in
  the first rounds and does not recover.
  """
  shortness = _PERIODS[0] / float(np.clip(period, *_PERIODS))
  damping = shortness**0.3
  if not _muon_states(optimizer, params):
    return Settings(learning_rate=0.4, momentum=0.75, damping=damping)
  learning_rate = shortness**0.2
  momentum = 1 - learning_rate / _OUTER_GAIN
  return Settings(learning_rate, momentum, damping, has_slow_momentum=True)


def _muon_states(
  optimizer: optax.GradientTransformation, params: PyTree
) -> list[optax.contrib.MuonState]:
  state = jax.eval_shape(optimizer.init, params)
  return leaves.nodes(state, optax.contrib.MuonState)


def _with_fading_residual(
  exchange: optax.GradientTransformation,
  optimizer: optax.GradientTransformation,
) -> Transform:
  """Lets the residual of Muon's matrices decay before each exchange.

  Their steps are dense, so it holds only noise. In other leaves, such as embeddings, it also
  holds the steps of rare entries, and what must be taken back from unused ones.
  """
  exchange = optax.with_extra_args_support(exchange)

  def update(updates, state, params=None, **extra):
    matrices = {
      path
      for muon in _muon_states(optimizer, updates if params is None else params)
      for path, _ in jax.tree.leaves_with_path(muon.mu)
    }

    def fade(path, residual):
      return _RESIDUAL_DECAY * residual if path in matrices else residual

    def fade_all(memory):
      return memory._replace(
        residual=jax.tree.map_with_path(fade, memory.residual)
      )

    state = leaves.map_nodes(
      fade_all, state, lambda x: isinstance(x, memories.ResidualState)
    )
    return exchange.update(updates, state, params, **extra)

  return Transform(exchange.init, update)


def _slow_momentum(axis_name: str) -> Transform:
  """Replaces the momentum that follows by a slower one, as in MT-DAO.

      g' = g + m_0.97 - m_0.9

  Here m_b is the moving average of the gradient with decay b. A worker's small batch
  needs the longer average, and the fresh gradient keeps it from oscillating.
  """

  def init(params):
    def zeros():
      floats = leaves.at_least_float32(leaves.communicated(params))
      return jax.tree.map(jnp.zeros_like, floats)

    return SlowMomentumState(slow=zeros(), usual=zeros())

  def update(updates, state, params=None, **extra):
    if collectives.worker_count(axis_name) == 1:
      return updates, state
    grads = leaves.communicated(updates, params)
    slow = optax.tree.update_moment(grads, state.slow, _SLOW_DECAY, 1)
    usual = optax.tree.update_moment(grads, state.usual, _USUAL_DECAY, 1)
    mixed = optax.tree.add(grads, optax.tree.sub(slow, usual))
    mixed = optax.tree.cast_like(mixed, grads)
    return leaves.merge(mixed, updates), SlowMomentumState(slow, usual)

  return Transform(init, update)


def _before_outer(
  optimizer: optax.GradientTransformation, settings: Settings, axis_name: str
) -> Transform:
  """Returns the local optimizer under an outer one that multiplies by a over time.

      u' = (g u + d) / a,   g = damping min(W^(1/3), a), or 1 if it does not normalize

  So the weight decay d ends up as in dense training, and no local step is longer than u.
  """
  outer_gain = settings.learning_rate / (1 - settings.momentum)

  def scale(updates, state, params=None, **extra):
    gain = 1.0
    if probes.normalizes(optimizer, params, extra):
      workers = collectives.worker_count(axis_name)
      gain = settings.damping * min(workers ** (1 / 3), outer_gain)
    return optax.tree.scale(gain, updates), state

  gain = Transform(optax.identity().init, scale)
  tx = decay_after(optimizer, gain, axis_name=axis_name, warn=False)

  # The outer transform decides who is active.
  def update(updates, state, params=None, *, control=None, **extra):
    updates, state = tx.update(updates, state, params, **extra)
    return optax.tree.scale(1 / outer_gain, updates), state

  return Transform(tx.init, update)
