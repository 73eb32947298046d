"""Persistent evolution strategies on a linear recurrence, where the gradient is known."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import learned

# x <- A x + b theta, and the loss is sum(x). At first theta[0] lowers the loss,
# and later, through the second coordinate, it raises it more.
A = jnp.array([[0.5, 0.8], [0.0, 0.9]])
B = jnp.array([[-1.0, 0.2], [1.0, 0.0]])
PIECES = 5
THETA = jnp.array([0.3, -0.2])


def unroll(theta, x, key):
  """Two steps; the loss is their mean."""
  del key
  first = A @ x + B @ theta
  second = A @ first + B @ theta
  return second, (first[0] + second[0]) / 2


def total(theta, truncated=False):
  """The sum of the losses, without what earlier pieces contribute if it is truncated."""
  x = jnp.zeros(2)
  losses = []
  for _ in range(PIECES):
    x, loss = unroll(theta, jax.lax.stop_gradient(x) if truncated else x, None)
    losses.append(loss)
  return sum(losses)


@pytest.mark.slow
def test_unbiased_where_truncated_gradients_are_not():
  def estimate(key):
    def piece(state, key):
      result, state = learned.evolution_gradient(
        unroll, THETA, state, key, deviation=0.1
      )
      return state, result.gradient

    state = learned.start_evolution(jnp.zeros(2), THETA)
    return jax.lax.scan(piece, state, jax.random.split(key, PIECES))[1].sum(0)

  keys = jax.random.split(jax.random.key(0), 40000)
  estimates = np.asarray(jax.jit(jax.vmap(estimate))(keys))
  exact = np.asarray(jax.grad(total)(THETA))
  truncated = np.asarray(jax.grad(total)(THETA, truncated=True))
  error = estimates.std(0) / len(keys) ** 0.5
  assert (np.abs(estimates.mean(0) - exact) < 4 * error).all()
  assert np.sign(truncated[0]) == -np.sign(exact[0])
  assert np.abs(truncated[0] - exact[0]) > 20 * error[0]


def test_a_loss_that_is_not_finite_gives_no_gradient():
  def diverging(theta, x, key):
    return x, jnp.where(theta[0] > THETA[0], jnp.nan, theta[1])

  state = learned.start_evolution(jnp.zeros(2), THETA)
  result, _ = learned.evolution_gradient(
    diverging, THETA, state, jax.random.key(0), deviation=0.1
  )
  assert np.isnan(result.losses).sum() == 1
  assert not result.is_finite
  assert result.gradient.tolist() == [0.0, 0.0]
