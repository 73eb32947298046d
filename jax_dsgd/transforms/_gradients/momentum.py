"""Sign momentum, and a momentum that follows the learning rate."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import checks

# In float32: the momentum where the learning rate is 0
_LARGEST_BELOW_ONE = 1 - 2.0**-24


def sign_momentum(
  b1: float = 0.9, b2: float = 0.99
) -> optax.GradientTransformation:
  """Returns the sign of a momentum: `u = sign(b1 m + (1 - b1) g)`, `m' = b2 m + (1 - b2) g`.

  With b1 = b2 it is Signum. After a mean it is Lion on averaged gradients. As
  the outer transform of `local_steps` it is sign momentum on pseudo-gradients.
  It is `optax.scale_by_lion` with a float32 momentum, under the name that the
  distributed field uses.

  Args:
    b1: the weight of the momentum inside the sign, in [0, 1].
    b2: the decay of the momentum, in [0, 1).

  Returns:
    A transform whose updates are -1, 0 or 1. State: 4 bytes per entry. Sends
    nothing.

  Raises:
    ValueError: a weight outside its interval.

  >>> import jax.numpy as jnp
  >>> tx = sign_momentum()
  >>> tx.update(jnp.array([2.0, -0.5, 0.0]), tx.init(jnp.zeros(3)))[0].tolist()
  [1.0, -1.0, 0.0]

  Reference: Bernstein et al., "signSGD", arXiv 1802.04434; Chen et al.,
    "Symbolic Discovery of Optimization Algorithms", arXiv 2302.06675.
  """
  b1 = checks.number('sign_momentum: b1', b1, at_least=0, at_most=1)
  b2 = checks.number('sign_momentum: b2', b2, at_least=0, below=1)
  return optax.scale_by_lion(b1, b2, mu_dtype=jnp.float32)


def momentum_from_learning_rate(
  learning_rate: optax.ScalarOrSchedule,
  *,
  scale: float,
  exponent: float = 2 / 3,
) -> optax.ScalarOrSchedule:
  """Returns the momentum for a learning rate: `b = 1 - scale lr^exponent`.

  SGD with noise in the labels drifts along a valley of minima toward a flat
  one. Among all momenta this one makes the drift fastest: with exponent 2/3 the
  time scale of the momentum, 1 / (1 - b), is that of the drift, ((1 - b) /
  lr)^2. The drift then takes lr^(-2/3) steps instead of lr^-2.

  The rule is for a constant rate. While a schedule decays to 0, b goes to 1:
  gradients of the noisy past then move the model to the end, and the final loss
  was up to 27 times that of a constant momentum (noisy quadratics, cosine
  decay). So give the peak of the schedule as the rate;
  `algorithms.scaled_momentum_sgd` uses the largest rate so far.

  Args:
    learning_rate: a float >= 0, or a schedule of the step, whose values below 0
      count as 0.
    scale: C > 0, which depends on the problem: find the best momentum at one
      learning rate, and C gives it for all others.
    exponent: the exponent of the learning rate, > 0.

  Returns:
    A float, or a schedule of the step if the learning rate is one; clipped to
    [0, 1). Use it for instance as the momentum of
    `optax.inject_hyperparams(optax.sgd)`.

  Raises:
    ValueError: a scale or an exponent that is not positive; a negative learning
      rate.

  >>> round(momentum_from_learning_rate(0.008, scale=0.5), 6)
  0.98

  Reference: Cowsik, Can, Glorioso, "Flatter, faster: scaling momentum for
    optimal speedup of SGD", arXiv 2210.16400.
  """
  scale = checks.number('momentum_from_learning_rate: scale', scale, above=0)
  exponent = checks.number(
    'momentum_from_learning_rate: exponent', exponent, above=0
  )

  def momentum(rate: jax.typing.ArrayLike) -> jax.Array:
    # A schedule may end slightly below 0 by rounding.
    rate = jnp.maximum(rate, 0)
    return jnp.clip(1 - scale * rate**exponent, 0, _LARGEST_BELOW_ONE)

  if callable(learning_rate):
    return lambda count: momentum(learning_rate(count))
  # a traced value, as from optax.inject_hyperparams
  if isinstance(learning_rate, jax.Array):
    return momentum(learning_rate)
  rate = checks.number(
    'momentum_from_learning_rate: learning_rate', learning_rate, at_least=0
  )
  return min(max(1 - scale * rate**exponent, 0.0), _LARGEST_BELOW_ONE)
