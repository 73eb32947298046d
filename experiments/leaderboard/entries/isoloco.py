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
  u, s, vt = jnp.linalg.svd(view.fold(x), full_matrices=False)
  return view.unfold(s.mean(-1)[..., None, None] * u @ vt)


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
