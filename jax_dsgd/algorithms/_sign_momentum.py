"""Sign momentum: methods that step by the sign of a momentum, or by a vote on such signs."""

from __future__ import annotations

import optax

from jax_dsgd import memories, transforms
from jax_dsgd.transforms import Period


def signum(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  momentum: float = 0.9,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Steps by the sign that most workers vote for.

      m_w <- b m_w + (1 - b) g_w;   x <- x - lr sign(sum_w sign(m_w))

  Use it where one bit per entry is all that can be sent, and the workers' data
  are alike. The vote is not the sign of the mean: on skewed data the majority
  overrules a minority with large gradients, and the method may settle away from
  the optimum. Entries with a tie do not move.

  Args:
    learning_rate: lr, the length of the step of every entry; a float or a
      schedule over steps.
    axis_name: the name of the workers' axis.
    momentum: b, the decay of m.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.vote_majority`.

  Returns:
    A transform. Sends 1 bit per entry and 4 bytes per leaf, once per step.
    State: m, in the dtype of the parameters.

  >>> tx = signum(0.125, axis_name='workers')
  >>> x = jnp.zeros(3)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # the workers' minima are at 0, 1 and 8
  ...   updates, state = update(x - jnp.array([0.0, 1.0, 8.0]), state, x)
  ...   x = x + updates
  >>> print(x)  # the median, not the mean
  [1. 1. 1.]

  Reference: Bernstein, Zhao, Azizzadenesheli, Anandkumar, "signSGD with
    Majority Vote is Communication Efficient And Fault Tolerant", arXiv
    1810.05291; without its weight decay.
  """
  return optax.chain(
    optax.ema(momentum, debias=False),
    transforms.vote_majority(axis_name=axis_name, server=server),
    optax.scale_by_learning_rate(learning_rate),
  )


def distributed_sign_momentum(
  inner: optax.GradientTransformation,
  learning_rate: optax.ScalarOrSchedule,
  period: Period = 12,
  *,
  axis_name: str,
  b1: float = 0.95,
  b2: float = 0.98,
  outer_rate: float = 1.0,
  weight_decay: float = 0.1,
) -> optax.GradientTransformationExtraArgs:
  """Trains locally, then steps by the sign of a momentum of mean displacements.

      d = (x - mean_w x_w) / lr;   c = b1 m + (1 - b1) d;   m <- b2 m + (1 - b2) d
      x <- x - e lr (sign(c) + l x)

  Use it for transformers. It is Lion with one round in place of one gradient:
  one worker with SGD as inner and period 1 is `optax.lion(e lr, b1, b2,
  weight_decay=l)`.

  Under a schedule, lr in the outer step is the mean learning rate of the round's
  steps, and not that of a single step; see `transforms.in_local_units`.

  Args:
    inner: the local optimizer, AdamW in the paper. Every worker keeps its own
      moments.
    learning_rate: lr, the rate of `inner`: a float or a schedule over local
      steps.
    period: local steps per round: an int, or a schedule over rounds.
    axis_name: the name of the workers' axis.
    b1: the weight of the momentum in c.
    b2: the decay of the momentum.
    outer_rate: e.
    weight_decay: l.

  Returns:
    A transform that needs `params`. Sends the whole model once per round, since
    the sign is taken of the mean. State: two copies of the model, and the state
    of `inner`.

  >>> tx = distributed_sign_momentum(optax.sgd(0.02), 0.02, 4, axis_name='workers', weight_decay=0)
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(1000):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Yu, Zhou, Xie, Xu, Zhang, Liu, Kar, "Distributed Sign Momentum with
    Local Steps for Training Transformers", arXiv 2411.17866, as in its code.
    Its general theorem is about a random sign whose mean is proportional to c,
    and not the plain sign used here. The abstract of its second version adds a
    rate of T^(-1/4) in the l1 norm for local SGD; we could not read that theorem.
  """
  lion = optax.chain(
    transforms.sign_momentum(b1, b2),
    optax.add_decayed_weights(weight_decay),
    optax.scale(-outer_rate),
  )
  outer = optax.chain(
    transforms.mean_over(axis_name),
    transforms.in_local_units(lion, learning_rate, period),
  )
  outer = transforms.skip_empty(outer, axis_name=axis_name)
  return transforms.local_steps(inner, outer, period)
