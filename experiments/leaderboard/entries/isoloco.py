"""IsoLoCo (arXiv 2607.03011): DiLoCo, with equal singular values in the mean pseudo-gradient."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms, transforms
from jax_dsgd._internal import matrices

FAMILY = 'local steps'
START = {'learning_rate': 0.008, 'outer_rate': 1.8}
EXCHANGES = 1


def _flat(view: matrices.View, x: jax.Array) -> jax.Array:
  if not view.inputs:
    return x
  view = view if view.folded[-2] < view.folded[-1] else view.transposed()
  x = view.fold(x)
  # This iteration converges to U V'. On two cores, a run with LAPACK's batched SVD hung.
  polar = jax.lax.fori_loop(
    0,
    40,
    lambda _, y: 1.5 * y - 0.5 * y @ y.mT @ y,
    x / (jnp.linalg.norm(x, axis=(-2, -1), keepdims=True) + 1e-30),
  )
  mean = jnp.sum(x * polar, (-2, -1), keepdims=True) / x.shape[-2]
  return view.unfold(mean * polar)


def method(
  task: Task, learning_rate: float, outer_rate: float
) -> optax.GradientTransformation:
  flatten = optax.stateless(lambda x, _: matrices.layout(x).map(_flat, x))
  return algorithms.diloco(
    task.adamw(learning_rate),
    task.period,
    axis_name=task.axis_name,
    outer_rate=outer_rate,
    outer_momentum=0.8,
    mean=optax.chain(transforms.mean_over(task.axis_name), flatten),
  )
