"""Local SGD whose outer optimizer is a trained network."""

from __future__ import annotations

import optax

from jax_dsgd import collectives, exchange, learned, ledger, transforms
from jax_dsgd._internal import costs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms import Period


def lopt_a(
  learning_rate: optax.ScalarOrSchedule,
  period: Period = 4,
  *,
  axis_name: str,
  theta: PyTree | str = 'lopt_a_wide',
) -> optax.GradientTransformationExtraArgs:
  """Takes local steps, then a step that a trained network computes from the mean displacement.

      every step        x_w <- x_w - lr g_w
      end of a round    x <- x + network(mean_w (x_w - x), its moving averages, x)

  Args:
    learning_rate: lr, a float or a schedule over local steps; 0.5 is that of
      the trained weights.
    period: local steps per round: an int, or a schedule over rounds.
    axis_name: the name of the workers' axis.
    theta: the weights of the network, or their name, see
      `learned.trained_theta`.

  Returns:
    A transform that needs `params`. Sends the model once per round. State: five
    copies of the model, and a few numbers per row and column.

  Reference: Joseph, Thérien, Moudgil, Knyazev, Belilovsky, "Meta-learning
    Optimizers for Communication-Efficient Learning", arXiv 2312.02204.
  """
  outer = learned.learned_outer(theta, axis_name=axis_name)
  return transforms.local_steps(optax.sgd(learning_rate), outer, period)


def lagg_a(
  learning_rate: optax.ScalarOrSchedule,
  period: Period = 4,
  *,
  axis_name: str,
  theta: PyTree | str = 'lagg_a_wide',
) -> optax.GradientTransformationExtraArgs:
  """Takes local steps, then a step that a trained network computes from all displacements.

      every step        x_w <- x_w - lr g_w
      end of a round    x <- x + network(x_1 - x, ..., x_W - x, moving averages of their mean, x)

  Args:
    learning_rate: lr, a float or a schedule over local steps; 0.5 is that of
      the trained weights.
    period: local steps per round: an int, or a schedule over rounds.
    axis_name: the name of the workers' axis.
    theta: the weights of the network, for the number of workers; those that
      come with the library are for 8.

  Returns:
    A transform that needs `params`. Sends the model once per round to all other
    workers: W - 1 copies of it cross each link. State: as `lopt_a`.

  Reference: Joseph, Thérien, Moudgil, Knyazev, Belilovsky, "Meta-learning
    Optimizers for Communication-Efficient Learning", arXiv 2312.02204.
  """
  tx = lopt_a(learning_rate, period, axis_name=axis_name, theta=theta)

  def update(updates, state, params=None, **extra):
    workers = collectives.worker_count(axis_name)
    nbytes = ledger.payload_bytes(leaves.communicated(updates, params))
    exchange.warn_above_dense(
      costs.link_bytes('all-gather', nbytes, workers),
      nbytes,
      workers,
      what=f'gathering the models of {workers} workers',
      advice='lopt_a needs only their mean',
    )
    return tx.update(updates, state, params, **extra)

  return optax.GradientTransformationExtraArgs(tx.init, update)
