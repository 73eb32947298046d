"""The exchange of `sign_momentum`: a majority vote with the length of a dense step."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import optax
from jax import flatten_util

from jax_dsgd import collectives, compressors, exchange, memories
from jax_dsgd._internal import costs, custom_rules, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.probes import Guess
from jax_dsgd.transforms._mean.vote import BALLOT, abstention
from jax_dsgd.transforms._methods import exchanges, step_size
from jax_dsgd.transforms._methods.guesses import rates_of
from jax_dsgd.transforms._methods.recipe import Recipe

_EXACT = compressors.identity()
_BLOCK = 256
_THREE_LEVELS = compressors.scaled_blocks(2, block=_BLOCK)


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
  steps = custom_rules.to_be_packed(steps, 'the vote')
  axes = structure.flatten_up_to(layers)

  # The mean of this vector gives all sizes. It travels with the votes.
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

  # The workers take turns at thresholds of abstention, so a longer step gets more votes.
  worker = collectives.worker_index(axis_name)
  workers = collectives.worker_count(axis_name)
  turn = ((worker + time) % workers + 0.5) / workers
  threshold = recipe.abstain_below + (1 - recipe.abstain_below) * turn
  blank = abstention(time, worker)
  votes = structure.unflatten(
    jnp.where(x**2 > threshold**2 * square, jnp.sign(x), blank)
    for x, square in zip(steps, own_squares, strict=True)
  )
  sent = _even_ballot(own, time, axis_name).send(votes, state, key, time)
  results = jax.tree.leaves(sent.received)
  squares, sketches, norms = unravel(sent.state)
  for i, norm in norms.items():
    squares[i] *= jnp.sum(sketches[i] ** 2) / jnp.where(norm > 0, norm, 1)

  def sized(result, square, axes):
    signs = jnp.sign(result)
    share = jnp.mean(signs**2, axes, keepdims=True)
    return signs * jnp.sqrt(
      square / jnp.maximum(share, share.size / signs.size)
    )

  return exchange.Delivery(
    own=tree,
    received=structure.unflatten(map(sized, results, squares, axes)),
    state=state,
    nbytes=sent.nbytes,
    on_link=sent.on_link,
  )


def _axes_of_layer(guess: Guess, step: jax.Array) -> tuple[int, ...]:
  """Returns the axes along which a leaf has one learning rate."""
  rates = rates_of(guess, step.shape) or (1,) * step.ndim
  return tuple(i for i, length in enumerate(rates) if length == 1)


def _sketch(x: jax.Array, time: jax.Array, size: int) -> jax.Array:
  """Returns sums of the entries with pseudo-random signs, whose squares estimate |x|^2."""
  columns = leaves.to_rows(x, size)
  positions = jnp.arange(columns.size, dtype=jnp.uint32) + time.astype(
    jnp.uint32
  )
  is_negative = step_size.is_flipped(positions).reshape(columns.shape)
  return jnp.where(is_negative, -columns, columns).sum(1)


def _even_ballot(
  sizes: jax.Array, time: jax.Array, axis_name: str
) -> exchange.Channel:
  """Returns a vote in which abstentions cancel: an odd worker gets a partner that abstains.

  Its messages also average `sizes`, whose mean takes the place of the channel's state.
  """
  workers = collectives.worker_count(axis_name)

  def add_partner(state, means):
    partner = abstention(time, workers)
    votes = jax.tree.map(
      lambda x: jnp.round(workers * x) + partner, means['votes']
    )
    return means | {'votes': votes}, state

  def unless_sizes(compressor):
    return lambda name, like: _EXACT if name == 'sizes' else compressor

  server = memories.none()
  if workers % 2:
    server = server._replace(prepare=add_partner)
  ballot = exchange.two_phase_mean_channel(
    unless_sizes(BALLOT),
    axis_name=axis_name,
    server=server,
    server_compressor=unless_sizes(_result()),
  )

  def send(votes, state, key, time):
    # `sizes` is padded to a chunk per worker. That may cost what the result saves in scales.
    entries = sum(x.size for x in jax.tree.leaves(votes))
    is_apart = entries < _BLOCK * (workers**2 + sizes.size)
    tree = {'sizes': None if is_apart else sizes, 'votes': votes}
    sent = ballot.send(tree, ballot.init(tree), key, time)
    if is_apart:
      on_link = costs.link_bytes('all-reduce', sizes.nbytes, workers)
      sent = sent._replace(
        received=sent.received | {'sizes': collectives.mean(sizes, axis_name)},
        nbytes=sent.nbytes + sizes.nbytes,
        on_link=(sent.on_link or 0) + on_link,
      )
    return sent._replace(
      own=votes,
      received=sent.received['votes'],
      state=sent.received['sizes'],
      lost=None,
    )

  channel = exchange.Channel(lambda like: (), send)
  return exchange.pool_small_leaves(channel, axis_name=axis_name)


def _result() -> compressors.Compressor:
  """Returns the code of -1, 0 and 1 in two bits. It needs no scales, and `sizes` has any NaN."""

  def encode(key, x):
    return _THREE_LEVELS.encode(key, jnp.sign(x))['levels']

  def decode(levels, like, key):
    scales = jax.eval_shape(_THREE_LEVELS.encode, key, like)['scales']
    payload = {'levels': levels, 'scales': jnp.ones_like(scales)}
    return _THREE_LEVELS.decode(payload, like, key)

  return compressors.Compressor('three levels', encode, decode)
