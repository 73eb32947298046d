"""Federated methods whose clients hold a part of the model."""

from __future__ import annotations

from collections.abc import Sequence

import optax

from jax_dsgd import transforms
from jax_dsgd.algorithms._federated import fed_avg
from jax_dsgd.transforms import Period


def adds(
  learning_rate: optax.ScalarOrSchedule,
  period: Period,
  units: transforms.Units,
  *,
  axis_name: str,
  budget: float | Sequence[float],
  mask_rate: float = 1.0,
  examples: Sequence[float] | None = None,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Trains clients on subnets that fit their budgets, and learns which units each one needs.

      M_k  a subnet of client k, drawn anew in each round, see `transforms.sample_subnets`
      x_k = local steps of SGD from x on the loss at M_k x
      x_i <- sum_k n_k M_ki x_ki / sum_k n_k M_ki;   unchanged if nobody holds entry i

  Use it if clients cannot hold or send the whole model. With a budget of 1 it
  is `fed_avg`. The logits of units stay with their client, so a client must be
  the same worker in all rounds. An entry is the mean of the clients that chose
  it: learned subnets may specialize so far that it is not that of all clients.

  Args:
    learning_rate: the rate of local SGD, a float or a schedule over local
      steps.
    period: local steps per round: an int, or a schedule over rounds.
    units: from a leaf's path and shape to the layer of each axis, whose units may
      be left out, or None; see `transforms.sample_subnets`.
    axis_name: the name of the clients' axis.
    budget: the fraction of the parameters that a client may hold, in (0, 1]; one
      number, or one per client.
    mask_rate: the learning rate of the logits; 0 for random subnets.
    examples: n_k, one positive number per client; None for equal weights, or
      those of `control`.
    seed: the seed of the subnets.

  Returns:
    A transform that needs `params` and `grad_fn`. Once per round it counts the
    subnet and its mask, as bits. Clients on `actors` hold and send only subnets;
    a compiled program sends the model twice. State: one copy of the model.

  >>> tx = adds(
  ...   0.02, 1, lambda path, x: ['entries'], axis_name='workers', budget=0.5, mask_rate=0.0)
  >>> def step(x, state, w):  # worker w minimizes |x - 2 w|^2 / 2 in half of the entries
  ...   gradients, grad_fn = transforms.gradients_of(lambda x: x - 2 * w, x)
  ...   updates, state = tx.update(gradients, state, x, grad_fn=grad_fn)
  ...   return x + updates, state
  >>> x = jnp.zeros((4, 6))
  >>> state = jax.vmap(tx.init)(x)
  >>> step = jax.jit(jax.vmap(step, axis_name='workers'))
  >>> for _ in range(1000):
  ...   x, state = step(x, state, jnp.arange(4.0))
  >>> print(x[0].round())
  [3. 3. 3. 3. 3. 3.]

  Reference: after Gong, Gao, Wu, Qin, "ADDS: Adaptive Differentiable Sampling
    for Robust Multi-Party Learning", arXiv 2110.15522. We did not find its
    equations: these are a reconstruction from the abstract.
  """
  return transforms.sample_subnets(
    fed_avg(learning_rate, period, axis_name=axis_name, examples=examples),
    units,
    axis_name=axis_name,
    budget=budget,
    learning_rate=mask_rate,
    seed=seed,
  )
