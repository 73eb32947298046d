"""Methods in which workers push to a parameter server without waiting for each other.

In the recurrences, x is the server's model, and view_k is the model that worker
k pulled last.
"""

from __future__ import annotations

from typing import Any

import optax

from jax_dsgd import compressors, memories, transforms
from jax_dsgd._internal import checks
from jax_dsgd.servers._server import ParameterServer
from jax_dsgd.transforms import Prox


def async_sgd(
  learning_rate: optax.ScalarOrSchedule, *, staleness_power: float = 0.0
) -> ParameterServer:
  """Applies every worker's gradient as soon as it arrives.

      x <- x - lr (1 + staleness)^-p g(view_k)     at every push

  Use it as the baseline of asynchronous methods.

  Args:
    learning_rate: lr, a float or a schedule over the steps on a shard of data.
    staleness_power: p; 0 does not discount late gradients.

  Returns:
    A parameter server. Sends the model once in each direction per step. State:
    none.

  >>> from jax_dsgd import clusters, simulation
  >>> trace = simulation.simulate_events(clusters.uniform(4), simulation.asp(), events=400)
  >>> def gradient(x, work):  # shard s of the data has the loss (x - s)^2 / 2
  ...   return x - work.shard
  >>> done = simulation.replay_events(trace, async_sgd(0.02), gradient, jnp.zeros(()))
  >>> print(done.server.params.round(1))
  1.5

  Reference: Dean et al., "Large Scale Distributed Deep Networks", NIPS 2012;
    the discount is that of Xie, Koyejo, Gupta, arXiv 1903.03934.
  """
  discount = transforms.discount_staleness(staleness_power)
  return ParameterServer(
    inner=optax.sgd(learning_rate),
    outer=optax.chain(discount, optax.scale(-1.0)),
  )


def dc_asgd(learning_rate: float, *, strength: float) -> ParameterServer:
  """Applies gradients as they arrive, corrected for their delay.

      x <- x - lr (g + s g g (x - view_k)),   g = g(view_k), products entry by entry

  Use it where gradients arrive so late that `async_sgd` needs a smaller rate.

  Args:
    learning_rate: lr.
    strength: s, of the compensation.

  Returns:
    A parameter server. Sends the model once in each direction per step. State:
    the server keeps every worker's view.

  >>> from jax_dsgd import clusters, simulation
  >>> trace = simulation.simulate_events(clusters.uniform(4), simulation.asp(), events=400)
  >>> def gradient(x, work):  # shard s of the data has the loss (x - s)^2 / 2
  ...   return x - work.shard
  >>> method = dc_asgd(0.02, strength=0.1)
  >>> done = simulation.replay_events(trace, method, gradient, jnp.zeros(()))
  >>> print(done.server.params.round(1))
  1.5

  Reference: Zheng et al., "Asynchronous Stochastic Gradient Descent with Delay
    Compensation", arXiv 1609.08326.
  """
  outer = optax.chain(
    transforms.compensate_delay(strength), optax.sgd(learning_rate)
  )
  return ParameterServer(inner=optax.sgd(1.0), outer=outer)


def async_local_sgd(
  inner: optax.GradientTransformation,
  workers: int,
  *,
  outer_rate: optax.ScalarOrSchedule = 0.7,
  momentum: float = 0.9,
  spread: float = 0.0,
) -> ParameterServer:
  """Applies displacements of local training as they arrive, with delayed Nesterov momentum.

      worker k   y <- view_k, then local steps of inner;   push d = view_k - y
      server     x <- x - lr d / N;   every N-th push a momentum step on the mean of the last N

  Use it for language models on workers of unequal speed. The trace gives the
  number of local steps in each task. `simulation.dynamic_local_updates` gives
  slow workers fewer steps (DyLU), and each task the shard that was visited
  least; without that, every asynchronous form settles at a biased point.

  Args:
    inner: the local optimizer. Its state and step count belong to the shard of
      data.
    workers: N, the pushes between two momentum steps.
    outer_rate: lr, the learning rate of the server, a float or a schedule over
      its pushes.
    momentum: the momentum of the server.
    spread: how much momentum is applied at each push, see
      `transforms.delayed_nesterov`.

  Returns:
    A parameter server. Sends the model once in each direction per task. State:
    the server keeps two more copies of the model.

  >>> from jax_dsgd import clusters, simulation
  >>> policy = simulation.dynamic_local_updates(10)
  >>> trace = simulation.simulate_events(clusters.uniform(4), policy, events=400)
  >>> def gradient(x, work):  # shard s of the data has the loss (x - s)^2 / 2
  ...   return x - work.shard
  >>> method = async_local_sgd(optax.sgd(0.02), 4, outer_rate=0.1)
  >>> done = simulation.replay_events(trace, method, gradient, jnp.zeros(()))
  >>> print(done.server.params.round(1))
  1.5

  Reference: Liu, Chhaparia, Douillard, Kale, Rusu, Shen, Szlam, Ranzato,
    "Asynchronous Local-SGD Training for Language Modeling", arXiv 2401.09135.
    Its code counts the steps of the inner schedule per shard. Here the whole
    state of inner stays with the shard, such as the moments of AdamW: a worker
    that takes over a shard continues with the moments of the worker before it.
    The bytes for moving them are not counted.
  """
  outer = transforms.delayed_nesterov(
    outer_rate, workers=workers, momentum=momentum, spread=spread
  )
  return ParameterServer(inner=inner, outer=outer)


def fed_buff(
  inner: optax.GradientTransformation,
  buffer: int,
  *,
  outer: optax.GradientTransformation,
) -> ParameterServer:
  """Collects several pushes, then steps along their mean.

      every K pushes   x <- x + outer(mean of the last K displacements)

  Use it for many clients that come and go: no client waits, and the server
  averages over several.

  Args:
    inner: the local optimizer.
    buffer: K, pushes per step of the server.
    outer: the server's optimizer, applied to mean pseudo-gradients. Its
      `control` is that of the last push.

  Returns:
    A parameter server. Sends the model once in each direction per task. State:
    the server keeps one more copy of the model.

  Raises:
    ValueError: a buffer below 1.

  >>> from jax_dsgd import clusters, simulation
  >>> trace = simulation.simulate_events(clusters.uniform(4), simulation.asp(), events=400)
  >>> def gradient(x, work):  # shard s of the data has the loss (x - s)^2 / 2
  ...   return x - work.shard
  >>> method = fed_buff(optax.sgd(0.1), 4, outer=optax.sgd(1.0))
  >>> done = simulation.replay_events(trace, method, gradient, jnp.zeros(()))
  >>> print(done.server.params.round(1))
  1.5

  Reference: Nguyen, Malik, Zhan, Yousefpour, Rabbat, Malek, Huba, "Federated
    Learning with Buffered Asynchronous Aggregation", arXiv 2106.06639.
  """
  checks.integer('fed_buff: buffer', buffer)
  steps: Any = optax.MultiSteps(outer, buffer)
  # Unlike `steps.gradient_transformation()`, this passes `control` on.
  buffered = optax.GradientTransformationExtraArgs(steps.init, steps.update)
  return ParameterServer(inner=inner, outer=buffered)


def dap_sgd(
  learning_rate: optax.ScalarOrSchedule,
  prox: Prox,
  *,
  estimator: optax.GradientTransformation | None = None,
) -> ParameterServer:
  """Lets workers compute proximal steps, and the server only adds the displacements.

      worker k   y = prox(view_k - lr g(view_k));   push view_k - y
      server     x <- x + y - view_k

  Use it for regularizers with an expensive proximal operator, which would slow
  the server down. At the optimum nothing moves. If prox sets entries to zero
  (l1), a constant rate with a delay may cycle forever: an entry at zero obeys
  `x' = x - view_k`.

  Args:
    learning_rate: lr, a float or a schedule over the steps on a shard of data.
    prox: the proximal operator of the regularizer, see `transforms.proximal`.
    estimator: None, or a transform of gradients; `transforms.reduce_variance`
      makes it DAP-SVRG.

  Returns:
    A parameter server. Sends the model once in each direction per step. State:
    none.

  >>> from jax_dsgd import clusters, simulation
  >>> trace = simulation.simulate_events(clusters.uniform(4), simulation.asp(), events=400)
  >>> def gradient(x, work):  # shard s of the data has the loss (x - s)^2 / 2
  ...   return x - work.shard
  >>> method = dap_sgd(0.02, lambda x, lr: x / (1 + 2 * lr))  # the regularizer x^2
  >>> done = simulation.replay_events(trace, method, gradient, jnp.zeros(()))
  >>> print(done.server.params.round(1))  # a third of the mean
  0.5

  Reference: Li, Xu, Zhong, Ling, "Make Workers Work Harder: Decoupled
    Asynchronous Proximal Stochastic Gradient Descent", arXiv 1605.06619;
    DAP-SVRG is arXiv 1609.06804.
  """
  inner = optax.chain(
    estimator or optax.identity(),
    optax.sgd(learning_rate),
    transforms.proximal(prox, learning_rate),
  )
  return ParameterServer(inner=inner, outer=optax.scale(-1.0))


def tap_sgd(
  learning_rate: optax.ScalarOrSchedule, prox: Prox
) -> ParameterServer:
  """Lets workers push gradients, and the server compute proximal steps.

      x <- prox(x - lr g(view_k))

  Use it where the proximal operator is cheap; otherwise see `dap_sgd`.

  Args:
    learning_rate: lr, a float or a schedule over the server's pushes.
    prox: the proximal operator of the regularizer, see `transforms.proximal`.

  Returns:
    A parameter server. Sends the model once in each direction per step. State:
    none.

  >>> from jax_dsgd import clusters, simulation
  >>> trace = simulation.simulate_events(clusters.uniform(4), simulation.asp(), events=400)
  >>> def gradient(x, work):  # shard s of the data has the loss (x - s)^2 / 2
  ...   return x - work.shard
  >>> method = tap_sgd(0.02, lambda x, lr: x / (1 + 2 * lr))  # the regularizer x^2
  >>> done = simulation.replay_events(trace, method, gradient, jnp.zeros(()))
  >>> print(done.server.params.round(1))  # a third of the mean
  0.5

  Reference: the baseline of Li, Xu, Zhong, Ling, arXiv 1605.06619.
  """
  outer = optax.chain(
    optax.sgd(learning_rate), transforms.proximal(prox, learning_rate)
  )
  return ParameterServer(inner=optax.sgd(1.0), outer=outer)


def dgs(
  learning_rate: optax.ScalarOrSchedule,
  fraction: float = 0.01,
  *,
  momentum: float = 0.7,
  answer_fraction: float | None = None,
) -> ParameterServer:
  """Sends sparse messages in both directions, with momentum that does not decay while entries wait.

      worker k   u <- m u + lr g(view_k);   push top_k(u);   u <- u where sent, else u / m
      server     x <- x - push;   answer top_k(x - view_k);   view_k <- view_k + answer

  Use it where both the push and the answer must be small.

  Args:
    learning_rate: lr, a float or a schedule over the steps on a shard of data.
    fraction: the fraction of the entries of each leaf in a push.
    momentum: m, in (0, 1).
    answer_fraction: the fraction of the entries in an answer; None for
      `fraction`, 1 for the whole model.

  Returns:
    A parameter server. Sends some entries in each direction per step. State:
    each worker keeps u.

  >>> from jax_dsgd import clusters, simulation
  >>> trace = simulation.simulate_events(clusters.uniform(5), simulation.asp(), events=2000)
  >>> def gradient(x, work):  # shard s of the data has the loss |x - eye[s]|^2 / 2
  ...   return x - jnp.eye(5)[work.shard]
  >>> done = simulation.replay_events(trace, dgs(0.002, 0.2), gradient, jnp.zeros(5))
  >>> print(done.server.params.round(1), done.push_bytes, done.answer_bytes)  # one entry each way
  [0.2 0.2 0.2 0.2 0.2] 6 6

  Reference: Yan, Xiao, Chen, Zhou, Wu, "Dual-Way Gradient Sparsification for
    Asynchronous Distributed Deep Learning", arXiv 1910.10929, without its dense
    answer every 150 versions. In its code the fraction of a push follows the
    rate, 0.01 lr / lr_0; here it is constant, as payloads have static shapes.
  """
  if answer_fraction is None:
    answer_fraction = fraction
  down = (
    compressors.identity()
    if answer_fraction == 1
    else compressors.top_k(answer_fraction)
  )
  return ParameterServer(
    inner=optax.sgd(learning_rate),
    outer=optax.scale(-1.0),
    up=compressors.top_k(fraction),
    memory=memories.momentum_residual(momentum),
    down=down,
  )
