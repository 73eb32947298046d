"""Methods in which every worker applies the exact mean of this step's gradients."""

from __future__ import annotations

import optax

from jax_dsgd import (
  transforms,
)


def allreduce_sgd(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  momentum: float | None = None,
  nesterov: bool = False,
) -> optax.GradientTransformationExtraArgs:
  """Steps along the mean gradient of all workers.

      x <- x - lr mean_w g_w

  This is synchronous data-parallel SGD, the baseline for all other methods.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of the mean gradient; None for no
      momentum.
    nesterov: whether the momentum is Nesterov's.

  Returns:
    A transform. Sends each gradient entry once per step, in its own dtype.
    State: the momentum.

  >>> tx = allreduce_sgd(0.5, axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(10):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]
  """
  tx = optax.chain(
    transforms.mean_over(axis_name),
    optax.sgd(learning_rate, momentum=momentum, nesterov=nesterov),
  )
  return transforms.skip_empty(tx, axis_name=axis_name)


def lsgd(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  inner_axis_name: str,
  momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages gradients inside each node, then over nodes.

      g_n = mean_{w in n} g_w;   x <- x - lr mean_n g_n

  Layered SGD computes the same steps as `allreduce_sgd`. Use it for nodes with
  several workers and slow links between nodes. The mean over nodes may run
  while the next batch is loaded; `planning.layered_seconds` estimates the time
  that this saves.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    axis_name: the name of the axis of nodes.
    inner_axis_name: the name of the axis of workers in a node. Every node has
      equally many.
    momentum: the heavy-ball momentum of the mean gradient; None for no
      momentum.

  Returns:
    A transform. Each node sends the gradient once to other nodes per step: each
    of its L workers sends an L-th. Inside the node, each worker sends the
    gradient and an L-th of it. State: the momentum.

  >>> tx = lsgd(0.5, axis_name='nodes', inner_axis_name='workers')
  >>> x = jnp.zeros((2, 2))  # [nodes, workers]
  >>> state = jax.vmap(jax.vmap(tx.init))(x)
  >>> update = jax.vmap(jax.vmap(tx.update, axis_name='workers'), axis_name='nodes')
  >>> for _ in range(10):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = jax.jit(update)(x - jnp.array([[0.0, 1.0], [2.0, 3.0]]), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [[1.5 1.5]
   [1.5 1.5]]

  Reference: Yu, Flynn, Yoo, D'Imperio, "Layered SGD: A Decentralized and
    Synchronous SGD Algorithm for Scalable Deep Neural Network Training", arXiv
    1906.05936. There one more process per node sums and sends the gradient;
    here the workers share this work.
  """
  tx = optax.chain(
    transforms.mean_over(axis_name, inner_axis_name=inner_axis_name),
    optax.sgd(learning_rate, momentum=momentum),
  )
  return transforms.skip_empty(tx, axis_name=(axis_name, inner_axis_name))
