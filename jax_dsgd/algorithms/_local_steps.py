"""Methods that take many local steps between means over workers."""

from __future__ import annotations

import optax

from jax_dsgd import checks, matrices, transforms
from jax_dsgd.formats import deprecation
from jax_dsgd.transforms import OnSync, Period


@deprecation.takes_old_calls
def local_sgd(
  learning_rate: optax.ScalarOrSchedule,
  period: Period,
  *,
  axis_name: str,
  momentum: float | None = None,
  on_sync: OnSync | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Takes several local steps, then averages the models.

      every step        x_w <- x_w - lr g_w
      end of a round    x_w <- mean_v x_v

  Use it where communication is slow. On heterogeneous data it is biased: if
  worker i has Hessian A_i and minimum b_i, the method settles at `(mean_i
  M_i)^-1 mean_i M_i b_i`, `M_i = I - (I - lr A_i)^period`, and not at the
  common minimum.

  Args:
    learning_rate: lr, a float or a schedule over local steps.
    period: local steps per round: an int, or a schedule over rounds, such as
      `transforms.growing_period` (few means for many steps), `listed_period`
      (one-shot averaging) and `post_local_period`.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of each worker; None for no momentum.
    on_sync: what happens to the local momentum at the end of a round. By
      default every worker keeps its own.

  Returns:
    A transform that needs `params`. Sends the model once per round. State: one
    copy of the model, and the momentum.

  >>> tx = local_sgd(0.5, 4, axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(20):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Stich, "Local SGD Converges Fast and Communicates Little", arXiv
    1805.09767; Gonzalez Ortiz, Frankle, Rabbat, Morcos, Ballas, "Trade-offs of
    Local SGD at Scale", arXiv 2110.08133; Spiridonoff, Olshevsky, Paschalidis,
    "Communication-efficient SGD: From Local SGD to One-Shot Averaging", arXiv
    2106.04759.
  """
  outer = optax.chain(transforms.mean_over(axis_name), optax.sgd(1.0))
  inner = optax.sgd(learning_rate, momentum=momentum)
  return transforms.local_steps(inner, outer, period, on_sync=on_sync)


@deprecation.takes_old_calls
def slow_mo(
  learning_rate: optax.ScalarOrSchedule,
  period: Period,
  *,
  axis_name: str,
  slow_momentum: float = 0.5,
  slow_rate: float = 1.0,
  momentum: float | None = None,
  on_sync: OnSync | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Runs local SGD, and applies momentum to the mean displacement of each round.

      u <- b u + (x_0 - mean_w x_w) / lr;   x_0 <- x_0 - a lr u

  Use it where lr is small: there it is faster than local SGD. It has the same
  fixed point, so the bias on heterogeneous data stays.

  Under a schedule, lr in the outer step is the mean learning rate of the round's
  steps, and not that of a single step; see `transforms.in_local_units`.

  Args:
    learning_rate: lr, a float or a schedule over local steps.
    period: local steps per round: an int, or a schedule over rounds.
    axis_name: the name of the workers' axis.
    slow_momentum: b, the decay of u.
    slow_rate: a.
    momentum: the heavy-ball momentum of each worker; None for no momentum.
    on_sync: what happens to the local momentum at the end of a round.

  Returns:
    A transform that needs `params`. Sends the model once per round. State: two
    copies of the model, and the local momentum.

  >>> tx = slow_mo(0.05, 4, axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Wang, Tantia, Ballas, Rabbat, "SlowMo", arXiv 1910.00643; compared
    in Gonzalez Ortiz et al., "Trade-offs of Local SGD at Scale", arXiv
    2110.08133.
  """
  slow = optax.chain(optax.trace(slow_momentum), optax.scale(-slow_rate))
  outer = optax.chain(
    transforms.mean_over(axis_name),
    transforms.in_local_units(slow, learning_rate, period),
  )
  outer = transforms.skip_empty(outer, axis_name=axis_name)
  inner = optax.sgd(learning_rate, momentum=momentum)
  return transforms.local_steps(inner, outer, period, on_sync=on_sync)


def diloco(
  inner: optax.GradientTransformation,
  period: Period = 50,
  *,
  axis_name: str,
  outer_rate: float = 0.7,
  outer_momentum: float = 0.9,
  mean: optax.GradientTransformation | None = None,
  delay: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Trains locally with any optimizer, then applies Nesterov momentum to the mean displacement.

      every step        x_w <- inner step of worker w
      end of a round    x <- x - Nesterov(mean_w (x - x_w))

  Use it for language models on machines that are far apart.

  Args:
    inner: the local optimizer, AdamW in the paper. Every worker keeps its own
      state.
    period: local steps per round: an int, or a schedule over rounds.
    axis_name: the name of the workers' axis.
    outer_rate: the learning rate of the outer SGD.
    outer_momentum: the momentum of the outer SGD.
    mean: what averages the displacements, such as `transforms.compressed_mean`,
      or `transforms.mean_over(axis_name, dtype='bfloat16')` for half of the
      bytes; None for a plain mean.
    delay: local steps until the outer step is applied, in which its mean can be
      sent, see `runtime.one_round`.

  Returns:
    A transform that needs `params`. Sends what `mean` sends once per round: by
    default the model. State: two copies of the model, and the states of `inner`
    and `mean`.

  >>> tx = diloco(optax.sgd(0.1), 4, axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(1000):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Douillard et al., "DiLoCo: Distributed Low-Communication Training
    of Language Models", arXiv 2311.08105.
  """
  if mean is None:
    mean = transforms.mean_over(axis_name)
  outer = optax.chain(
    checks.transform('diloco: mean', mean),
    optax.sgd(outer_rate, momentum=outer_momentum, nesterov=True),
  )
  outer = transforms.skip_empty(outer, axis_name=axis_name)
  return transforms.local_steps(inner, outer, period, delay=delay)


def muloco(
  learning_rate: optax.ScalarOrSchedule,
  period: Period = 30,
  *,
  axis_name: str,
  hidden: matrices.Rules | None = '*',
  outer_rate: float = 0.9,
  outer_momentum: float = 0.8,
  mean: optax.GradientTransformation | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Runs DiLoCo with Muon as the local optimizer.

      every step        hidden matrices: a step of Muon;   other leaves: a step of AdamW
      end of a round    x <- x - Nesterov(mean_w (x - x_w))

  Use it instead of `diloco` for transformers.

  Args:
    learning_rate: a float or a schedule over local steps. It serves both
      optimizers, because Muon's steps are scaled to the size of AdamW's.
    period: local steps per round: an int, or a schedule over rounds.
    axis_name: the name of the workers' axis.
    hidden: the matrices that get Muon, see `transforms.muon_adamw`. The default
      also matches embeddings and the output layer: for a transformer pass None, or
      a pattern such as '*block*'.
    outer_rate: the learning rate of the outer SGD; 0.7 for one worker.
    outer_momentum: the momentum of the outer SGD; 0.6 for one worker.
    mean: what averages the displacements, see `diloco`. The paper sends 4 bits
      per entry both ways, as `transforms.compressed_mean` does with a `server`.

  Returns:
    A transform that needs `params`. Sends what `mean` sends once per round: by
    default the model. State: two copies of the model, one moment for hidden
    matrices and two for other leaves in float32, and the state of `mean`.

  Warns:
    UserWarning: a pattern that matches no matrix, an ambiguous leaf (in `init`).

  >>> tx = muloco(optax.linear_schedule(0.1, 0.0, 400), 4, axis_name='workers')
  >>> x = jnp.zeros((4, 2, 2))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # every worker minimizes |x - 3|^2 / 2
  ...   updates, state = update(x - 3, state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [[3. 3.]
   [3. 3.]]

  Reference: Therien et al., "MuLoCo: Muon is a Practical Inner Optimizer for
    DiLoCo", arXiv 2505.23725. It explains its gain by displacements that agree
    more between workers. This was not reproduced: in a small model those of Muon
    agreed less than those of AdamW, and the loss was lower all the same. Here
    AdamW has Nesterov momentum, as in optax's Muon.
  """
  return diloco(
    transforms.muon_adamw(learning_rate, hidden=hidden),
    period,
    axis_name=axis_name,
    outer_rate=outer_rate,
    outer_momentum=outer_momentum,
    mean=mean,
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
    The paper's convergence theorems are about another sign, a random one whose
    mean is proportional to c. They do not cover the plain sign used here.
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
