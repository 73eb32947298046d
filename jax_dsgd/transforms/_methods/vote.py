"""The parts of `sign_momentum`: a majority vote with the length of a dense step.

In step t, worker w abstains below 0.1 + 0.9 (k + 0.5) / W times the size of its step, where
k = (w + t) mod W; see `_vote`. The gain is that of the workers' gradients over that of their steps,
and at least 1. It is measured anew in every step, and warms up over 64 steps.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, compressors, exchange, memories
from jax_dsgd._internal import costs, custom_rules, devices, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.introspection import (
  LeafTraits,
  TracedOptimizer,
)
from jax_dsgd._internal.sketches import is_flipped, sketch
from jax_dsgd.transforms._mean.vote import BALLOT, abstention
from jax_dsgd.transforms._methods import exchanges, sampling, step_gain
from jax_dsgd.transforms._methods.exchanges import Message
from jax_dsgd.transforms._methods.method import Extra, Method, Taken
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.recipe import Recipe
from jax_dsgd.transforms._methods.states import Working

_EXACT = compressors.identity()
_SIGNS = compressors.scaled_sign()
_BLOCK = 256
_THREE_LEVELS = compressors.scaled_blocks(2, block=_BLOCK)


class Vote(Method):
  """A method whose exchange measures and applies the gain, so that it keeps no state for it."""

  @property
  def shares_size_of_moments(self) -> bool:
    return True

  def limitation(self, leaf: LeafTraits, x: jax.Array) -> str | None:
    return super().limitation(leaf, x) or _limitation(leaf, x)

  def init_gain(self, params: PyTree) -> Any:
    return None

  def before_moments(
    self, traced: TracedOptimizer, grads: PyTree, working: Working, extra: Extra
  ) -> TracedOptimizer:
    return self.with_own_moments(traced, working.count == 0)

  def gradient_sums(self, traced: TracedOptimizer) -> PyTree:
    units = step_gain.in_units(traced)
    return _partial_sums(units, traced.traits, self.axis_name, self.recipe)

  def gains(self, taken: Taken, working: Working) -> tuple[PyTree, Any]:
    if not self.has_peers:
      return None, None
    args = step_gain.is_active(taken.extra), self.axis_name, self.recipe
    return None, _agreement_sample(
      taken.sums, taken.step.steps, taken.traced.traits, *args
    )

  def measure_gain(
    self, working: Working, message: Message, header: PyTree
  ) -> Working:
    return working


def scaled_majority_vote(axis_name: str, recipe: Recipe) -> exchanges.Exchange:
  """Steps by the majority's sign, with the root mean square of the steps in each leaf.

  Layers with their own learning rate have their own size. Steps that are not normalized get
  the size of their mean over the workers, which is the dense step.
  """

  def choose(message):
    traits, signs = message.traits, message.signs
    layers = jax.tree.map(_axes_of_layer, traits, message.tree)
    send = functools.partial(_send, traits, layers, axis_name, recipe)
    return send, _with_header(signs and signs.payload)

  return exchanges.mean_exchange(choose, memories.none(), axis_name)


def _limitation(leaf: LeafTraits, step: jax.Array) -> str | None:
  """Returns the first reason why a vote cannot follow a leaf, if there is one."""
  is_uneven = leaf.decay == 'own' and not (leaf.is_plain or leaf.is_adaptive)
  # Divided by its own second moment, a penalty takes full steps in dense training too.
  is_divided = leaf.is_divided and not leaf.is_late
  if (
    (leaf.decay == 'coupled' and not is_divided)
    or is_uneven
    or leaf.is_averaged
  ):
    return (
      'weight decay cannot be separated from its step, so entries without a gradient would not '
      'decay as in dense training; use decoupled decay, as adamw does, or error_feedback'
    )
  if not leaf.has_momentum:
    return (
      'step has no momentum, so the vote follows the median of noisy steps, not their mean; '
      'give it one, as with optax.ema(0.9) before its weight decay, or use error_feedback'
    )
  if leaf.rates != _learning_rate_shape(leaf, jnp.shape(step)):
    return 'step has a factor per entry, which a vote erases; chain that factor after the method'
  return None


def _learning_rate_shape(
  leaf: LeafTraits, shape: tuple[int, ...]
) -> tuple[int, ...]:
  """Returns the shape of a leaf's learning rate; () if a size per rate would outweigh the votes."""
  is_small = math.prod(leaf.rates) <= max(math.prod(shape) // 32, 64)
  return leaf.rates if is_small and len(leaf.rates) == len(shape) else ()


def _with_header(header: PyTree) -> memories.Memory:
  """Returns the memory that only pairs a message with a header, which each shard then gets."""
  plain = memories.none()
  if header and (axes := collectives.inner_axes()):
    # `from_each_device` cuts every leaf, but all devices need the same gain.
    header = [jnp.tile(x, math.prod(axes.values())) for x in header]

  def prepare(state, x):
    message, state = plain.prepare(state, x)
    return (header, message), state

  def record(state, *pairs):
    return plain.record(state, *(x for _, x in pairs))

  return plain._replace(prepare=prepare, record=record)


def _takes_gain(leaf: LeafTraits) -> bool:
  return step_gain.has_second_moment(leaf) and leaf.has_momentum


def _sample_size(axis_name: str, recipe: Recipe) -> int:
  count = recipe.samples // 2
  return count + -count % (8 * collectives.worker_count(axis_name))


def _partial_sums(
  tree: PyTree, traits: PyTree, axis_name: str, recipe: Recipe
) -> PyTree:
  """Returns the `sampling.partial_sums` of the leaves that take a gain."""
  chosen = jax.tree.map(lambda x: x if _takes_gain(x) else None, traits)
  recipe = dataclasses.replace(recipe, samples=_sample_size(axis_name, recipe))
  return sampling.partial_sums(leaves.pruned(tree, chosen), recipe)


def _agreement_sample(
  gradient_sums: PyTree,
  steps: PyTree,
  traits: PyTree,
  is_active: Any,
  axis_name: str,
  recipe: Recipe,
) -> step_gain.SignSample | None:
  """Returns the signs of random sums of the gradients and of the steps, in whole bytes per worker.

  The gradients' signs give |dense step| / |mean step|, and the steps' signs give
  |own step| / |mean step|. The ratio of the two is the gain, which thus needs no state.
  """
  size = optax.tree.size(trained_leaves(steps, traits))
  if size < recipe.least_vote_gain_size or not jax.tree.leaves(gradient_sums):
    return None
  count = _sample_size(axis_name, recipe)

  def sums_of(partial):
    sums = sampling.random_sums(partial)
    return sums[np.arange(count) * sums.size // count]

  # Workers meet a rarely used leaf independently, so one without a gradient sends random signs.
  grads = sums_of(gradient_sums)
  steps = sums_of(_partial_sums(steps, traits, axis_name, recipe))
  start = count * collectives.worker_index(axis_name)
  random = is_flipped((start + np.arange(count)).astype(jnp.uint32))
  negative = (
    jnp.where((grads == 0) & (steps != 0), random, grads < 0),
    steps < 0,
  )
  signs = [jnp.where(x & is_active, np.float32(-1), 1) for x in negative]
  return step_gain.SignSample(signs[0], signs)


def _gain_from_sample(
  results: list[jax.Array], workers: int, recipe: Recipe
) -> jax.Array:
  """Returns the gain, given the mean signs, whose square counts the pairs of workers that agree."""
  squares = jnp.stack([jnp.mean(x**2) for x in results])
  disagreement = (1 - squares) * workers / (2 * (workers - 1))
  # On equal batches, the random signs of unused leaves would be the only disagreement.
  disagreement = jnp.minimum(
    disagreement, recipe.rare_disagreement * disagreement[1]
  )
  of_gradients, of_steps = step_gain.gain_from_disagreement(
    disagreement, workers, recipe
  )
  return jnp.maximum(of_gradients / of_steps, 1)


def _send(
  traits: PyTree,
  layers: PyTree,
  axis_name: str,
  recipe: Recipe,
  pair: tuple[PyTree, PyTree],
  state: tuple[()],
  key: jax.Array,
  time: jax.Array,
) -> exchange.Delivery:
  """Votes on the signs of a pair (header, steps), and scales the result to the steps' size."""
  # The leaves keep their paths in the pair, by which their shardings are found.
  tree = None, pair[1]
  header = jax.tree.map(lambda x: x[: _sample_size(axis_name, recipe)], pair[0])
  steps, structure = jax.tree.flatten(leaves.at_least_float32(tree))
  steps = custom_rules.to_be_packed(steps, 'the vote')
  axes = structure.flatten_up_to((None, layers))

  # The sizes of all leaves follow from the mean of one vector, which travels with the votes.
  own_squares = [
    jnp.mean(x**2, y, keepdims=True) for x, y in zip(steps, axes, strict=True)
  ]
  sketches = {
    i: sketch(steps[i], recipe.norm_sums, time)
    for i, leaf in enumerate(jax.tree.leaves(traits))
    if not leaf.is_normalized and leaf.gain is None
  }
  norms = {i: jnp.sum(x**2) for i, x in sketches.items()}
  parts, layout = jax.tree.flatten((own_squares, sketches, norms))
  own = jnp.concatenate([x.ravel() for x in parts])

  # The workers take turns at thresholds of abstention, so a longer step gets more votes.
  worker = collectives.worker_index(axis_name)
  workers = collectives.worker_count(axis_name)
  turn = ((worker + time) % workers + 0.5) / workers
  threshold = recipe.abstain_below + (1 - recipe.abstain_below) * turn
  vote = functools.partial(_vote, recipe, threshold, abstention(time, worker))
  votes = structure.unflatten(
    map(vote, jax.tree.leaves(traits), steps, own_squares)
  )
  sent = _majority_channel(own, header, time, axis_name).send(
    votes, state, key, time
  )
  results = jax.tree.leaves(sent.received)
  means = devices.split(sent.state['sizes'], [x.size for x in parts])
  squares, sketches, norms = layout.unflatten(
    map(jnp.reshape, means, map(jnp.shape, parts))
  )
  if header:
    gain = _gain_from_sample(sent.state['agreement'], workers, recipe)
    gain = 1 + (gain - 1) * jnp.minimum(time / recipe.vote_warmup, 1)
    pairs = zip(squares, jax.tree.leaves(traits), strict=True)
    squares = [gain**2 * x if _takes_gain(y) else x for x, y in pairs]
  for i, norm in norms.items():
    squares[i] *= jnp.sum(sketches[i] ** 2) / jnp.where(norm > 0, norm, 1)

  _, result = structure.unflatten(map(_scaled_signs, results, squares, axes))
  return sent._replace(
    own=pair, received=(pair[0], result), state=state, lost=None
  )


def _vote(
  recipe: Recipe,
  threshold: jax.Array,
  abstained: Any,
  leaf: LeafTraits,
  x: jax.Array,
  square: jax.Array,
) -> jax.Array:
  """Votes on the entries of a step beyond a threshold, in units of their root mean square.

  Behind a second moment, the unit grows with the kurtosis beyond that of a Gaussian. The long step
  of a word that one worker has met would otherwise count no more than the others' short ones.
  """
  if step_gain.has_second_moment(leaf):
    # One pass over the step gives both of its moments.
    fourth = jnp.mean(x**4, _axes_of_layer(leaf, x), keepdims=True)
    if devices.platform() == 'gpu':
      # Without this barrier, XLA schedules the first message after the last gradient.
      square, fourth = jax.lax.optimization_barrier((square, fourth))
    kurtosis = jnp.mean(fourth / jnp.where(fourth > 0, square**2, 1))
    square *= jnp.clip(kurtosis / 3, 1, recipe.largest_threshold**2)
  return jnp.where(x**2 > threshold**2 * square, jnp.sign(x), abstained)


def _scaled_signs(
  result: jax.Array, square: jax.Array, axes: tuple[int, ...]
) -> jax.Array:
  """Returns the signs of a result, with this mean square along the axes."""
  signs = jnp.sign(result)
  share = jnp.mean(signs**2, axes, keepdims=True)
  return signs * jnp.sqrt(square / jnp.maximum(share, share.size / signs.size))


def _axes_of_layer(leaf: LeafTraits, step: jax.Array) -> tuple[int, ...]:
  """Returns the axes along which a leaf has one learning rate."""
  rates = _learning_rate_shape(leaf, step.shape) or (1,) * step.ndim
  return tuple(i for i, length in enumerate(rates) if length == 1)


def _majority_channel(
  sizes: jax.Array, header: PyTree, time: jax.Array, axis_name: str
) -> exchange.Channel:
  """Returns a vote in which abstentions cancel: an odd worker gets a partner that abstains.

  The messages also average `sizes` and `header`, which take the place of the channel's state.
  """
  workers = collectives.worker_count(axis_name)

  def break_tie(state, means):
    partner = abstention(time, workers)
    votes = jax.tree.map(
      lambda x: jnp.round(workers * x) + partner, means['votes']
    )
    return means | {'votes': votes}, state

  server = memories.none()
  if workers % 2:
    server = server._replace(prepare=break_tie)
  channel = exchange.two_phase_mean_channel(
    exchanges.policy_by_label(
      {'sizes': _EXACT, 'agreement': _sign_code(), 'votes': BALLOT}
    ),
    axis_name=axis_name,
    server=server,
    server_compressor=exchanges.policy_by_label(
      {'sizes': _EXACT, 'agreement': _rms_code(), 'votes': _ternary_code()}
    ),
  )

  def send(votes, state, key, time):
    # In a small model, padding `sizes` to a chunk per worker costs more than an all-reduce.
    entries = sum(x.size for x in jax.tree.leaves(votes))
    is_apart = entries < _BLOCK * (workers**2 + sizes.size)
    # Votes need no scales, so small leaves share their chunks.
    labels = ['votes'] * len(jax.tree.leaves(votes))
    pools = exchange.by_label(votes, labels, is_pooled=lambda _: True)
    tree = {
      'sizes': None if is_apart else sizes,
      'agreement': header,
      'votes': pools.message['votes'],
    }
    sent = channel.send(tree, channel.init(tree), key, time)
    if is_apart:
      on_link = costs.link_bytes('all-reduce', sizes.nbytes, workers)
      sent = sent._replace(
        received=sent.received | {'sizes': collectives.mean(sizes, axis_name)},
        nbytes=sent.nbytes + sizes.nbytes,
        on_link=(sent.on_link or 0) + on_link,
      )
    return sent._replace(
      own=votes,
      received=pools.restore(sent.received),
      state=sent.received,
      lost=None,
    )

  return exchange.Channel(lambda like: (), send)


def _ternary_code() -> compressors.Compressor:
  """Returns the code of -1, 0 and 1 in two bits. A NaN arrives through the sizes instead."""

  def encode(key, x):
    return _THREE_LEVELS.encode(key, jnp.sign(x))['levels']

  def decode(levels, like, key):
    scales = jax.eval_shape(_THREE_LEVELS.encode, key, like)['scales']
    payload = {'levels': levels, 'scales': jnp.ones_like(scales)}
    return _THREE_LEVELS.decode(payload, like, key)

  return compressors.Compressor('three levels', encode, decode)


def _sign_code() -> compressors.Compressor:
  """Returns the code of -1 and 1."""

  def decode(bits, like, key):
    return _SIGNS.decode({'bits': bits, 'magnitude': np.float32(1)}, like, key)

  return compressors.Compressor(
    'bare signs', lambda key, x: _SIGNS.encode(key, x)['bits'], decode
  )


def _rms_code() -> compressors.Compressor:
  """Returns the code that sends only the root mean square of numbers up to 1, in one byte."""

  # With 240 levels, no common fraction lies halfway between two.
  def encode(key, x):
    return jnp.round(240 * jnp.sqrt(jnp.mean(x**2))).astype(jnp.uint8)

  def decode(level, like, key):
    return jnp.full(like.shape, level.astype(jnp.float32) / 240)

  return compressors.Compressor('root mean square', encode, decode)
