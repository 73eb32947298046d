"""The exchange of `sign_momentum`: a majority vote with the length of a dense step."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import flatten_util

from jax_dsgd import collectives, exchange, memories
from jax_dsgd._internal import costs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.probes import Guess
from jax_dsgd.transforms._mean.vote import abstention, ballot_channel
from jax_dsgd.transforms._methods import exchanges
from jax_dsgd.transforms._methods.guesses import rates_of
from jax_dsgd.transforms._methods.recipe import Recipe


def sized_vote(
  axis_name: str, recipe: Recipe
) -> optax.GradientTransformationExtraArgs:
  """Steps by the majority's sign, with the root mean square of the steps in each leaf.

  Layers with their own learning rate have their own size. Steps that are not normalized get
  the size of their mean over the workers, which is the dense step. Its `update` needs the
  keyword `guesses`.
  """

  def mean(guesses, steps):
    layers = jax.tree.map(_axes_of_layer, guesses, steps)
    send = functools.partial(_send, guesses, layers, axis_name, recipe)
    return exchanges.mean(send, memories.none(), axis_name)

  def update(updates, state, params=None, **extra):
    return mean(extra.pop('guesses'), updates).update(
      updates, state, params, **extra
    )

  return optax.GradientTransformationExtraArgs(mean(None, None).init, update)


def _send(
  guesses: PyTree,
  layers: PyTree,
  axis_name: str,
  recipe: Recipe,
  tree: PyTree,
  state: tuple[()],
  key: jax.Array,
  time: jax.Array,
) -> exchange.Delivery:
  steps, structure = jax.tree.flatten(leaves.at_least_float32(tree))
  axes = structure.flatten_up_to(layers)

  # One all-reduce gives all sizes.
  own_squares = [
    jnp.mean(x**2, y, keepdims=True) for x, y in zip(steps, axes, strict=True)
  ]
  sketches = {
    i: _sketch(steps[i], time, recipe.sketch_size)
    for i, guess in enumerate(jax.tree.leaves(guesses))
    if not guess.is_normalized and guess.gain is None
  }
  norms = {i: jnp.sum(x**2) for i, x in sketches.items()}
  own, unravel = flatten_util.ravel_pytree((own_squares, sketches, norms))
  squares, sketches, norms = unravel(collectives.mean(own, axis_name))
  for i, norm in norms.items():
    squares[i] *= jnp.sum(sketches[i] ** 2) / jnp.where(norm > 0, norm, 1)

  # A worker abstains on tiny steps, such as what a momentum leaves of an old gradient.
  blank = abstention(time, collectives.worker_index(axis_name))
  votes = [
    jnp.where(x**2 > recipe.abstain_below**2 * square, jnp.sign(x), blank)
    for x, square in zip(steps, own_squares, strict=True)
  ]
  sent = _even_ballot(time, axis_name).send(votes, state, key, time)

  def sized(result, square, axes):
    signs = jnp.sign(result)
    share = jnp.mean(signs**2, axes, keepdims=True)
    return signs * jnp.sqrt(
      square / jnp.maximum(share, share.size / signs.size)
    )

  workers = collectives.worker_count(axis_name)
  return exchange.Delivery(
    own=tree,
    received=structure.unflatten(map(sized, sent.received, squares, axes)),
    state=state,
    nbytes=sent.nbytes + own.nbytes,
    on_link=(sent.on_link or 0)
    + costs.link_bytes('all-reduce', own.nbytes, workers),
  )


def _axes_of_layer(guess: Guess, step: jax.Array) -> tuple[int, ...]:
  """Returns the axes along which a leaf has one learning rate."""
  rates = rates_of(guess, step.shape) or (1,) * step.ndim
  return tuple(i for i, length in enumerate(rates) if length == 1)


def _sketch(x: jax.Array, time: jax.Array, size: int) -> jax.Array:
  """Returns sums of the entries with pseudo-random signs, whose squares estimate |x|^2."""
  columns = leaves.to_rows(x, size)
  # A multiplicative hash of the position, since a generator would cost more than the vote.
  bits = jnp.arange(columns.size, dtype=jnp.uint32) + time.astype(jnp.uint32)
  bits *= np.uint32(0x9E3779B1)
  bits = (bits ^ bits >> 15) * np.uint32(0x85EBCA6B)
  is_negative = (bits >> 31).reshape(columns.shape) > 0
  return jnp.where(is_negative, -columns, columns).sum(1)


def _even_ballot(time: jax.Array, axis_name: str) -> exchange.Channel:
  """Returns a vote in which abstentions cancel: an odd worker gets a partner that abstains."""
  workers = collectives.worker_count(axis_name)

  def add_partner(state, means):
    partner = abstention(time, workers)
    return jax.tree.map(
      lambda x: jnp.round(workers * x) + partner, means
    ), state

  server = memories.none()
  if workers % 2:
    server = server._replace(prepare=add_partner)
  ballot = ballot_channel(axis_name, server)
  return exchange.pool_small_leaves(ballot, axis_name=axis_name)
