"""Persistent evolution strategies: gradients of a long training, from short pieces of it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import flatten_util

from jax_dsgd._internal.leaves import PyTree

Unroll = Callable[[PyTree, Any, jax.Array], tuple[Any, jax.Array]]


class EvolutionState(NamedTuple):
  """Two trainings whose weights are perturbed in opposite directions.

  Attributes:
    pair: the carries of both, leaves [2, ...].
    perturbation: the sum of the first one's perturbations since the start.
  """

  pair: Any
  perturbation: PyTree


class EvolutionGradient(NamedTuple):
  """What a piece of both trainings tells about theta."""

  gradient: PyTree  # an estimate; zeros if a loss is not finite
  losses: jax.Array  # of both, [2]
  is_finite: jax.Array  # whether both are


def start_evolution(carry: Any, theta: PyTree) -> EvolutionState:
  """Returns the state of two trainings that begin at the same carry."""
  return EvolutionState(
    pair=jax.tree.map(lambda x: jnp.stack([x, x]), carry),
    perturbation=jax.tree.map(jnp.zeros_like, theta),
  )


def evolution_gradient(
  unroll: Unroll,
  theta: PyTree,
  state: EvolutionState,
  key: jax.Array,
  *,
  deviation: float,
) -> tuple[EvolutionGradient, EvolutionState]:
  """Estimates the gradient of a piece of training, and of its effect on later ones.

      e ~ N(0, s^2);   E <- E + e
      L+, L- = losses of the next piece with theta + e and theta - e
      g = E (L+ - L-) / (2 s^2)

  The sum of g over all pieces of a training is an unbiased estimate of the
  gradient of the summed losses, smoothed by the perturbations. Backpropagation
  through one piece ignores what theta did in those before, and is biased. Use
  it where the training is too long or too chaotic for backpropagation.

  Average it over many trainings, by `jax.vmap` or `runtime.Workers`, and start
  these at different times.

  Args:
    unroll: trains for a piece, `(theta, carry, key) -> (carry, loss)`. Both
      trainings get the same key.
    theta: the weights.
    state: from `start_evolution`, or from the piece before.
    key: a random key of this piece.
    deviation: s.

  Returns:
    The estimate, and the new state. After a loss that is not finite, start the
    trainings again.

  >>> def unroll(theta, x, key):  # x grows by theta; the loss of a piece is x
  ...   return x + theta, x + theta
  >>> def sum_of_two(key):
  ...   state = start_evolution(jnp.zeros(()), jnp.zeros(()))
  ...   first, second = jax.random.split(key)
  ...   one, state = evolution_gradient(unroll, jnp.zeros(()), state, first, deviation=0.1)
  ...   two, state = evolution_gradient(unroll, jnp.zeros(()), state, second, deviation=0.1)
  ...   return one.gradient + two.gradient
  >>> estimates = jax.vmap(sum_of_two)(jax.random.split(jax.random.key(0), 10000))
  >>> print(estimates.mean().round())  # the gradient of theta + 2 theta
  3.0

  Reference: Vicol, Metz, Sohl-Dickstein, "Unbiased Gradient Estimation in
    Unrolled Computation Graphs with Persistent Evolution Strategies", arXiv
    2112.13835.
  """
  noise_key, unroll_key = jax.random.split(key)
  flat, unflatten = flatten_util.ravel_pytree(theta)
  noise = unflatten(deviation * jax.random.normal(noise_key, flat.shape))

  # Both trainings run as one batch.
  both = jax.tree.map(lambda x, e: jnp.stack([x + e, x - e]), theta, noise)
  pair, losses = jax.vmap(unroll, in_axes=(0, 0, None))(
    both, state.pair, unroll_key
  )

  perturbation = jax.tree.map(jnp.add, state.perturbation, noise)
  is_finite = jnp.isfinite(losses).all()
  slope = (losses[0] - losses[1]) / (2 * deviation**2)
  slope = jnp.where(is_finite, slope, 0)
  result = EvolutionGradient(
    gradient=jax.tree.map(lambda e: slope * e, perturbation),
    losses=losses,
    is_finite=is_finite,
  )
  return result, EvolutionState(pair=pair, perturbation=perturbation)
