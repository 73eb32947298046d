"""Moves the singular values of an outer step toward each other, for `outer='flat'`.

    N = p R / |R| + (1 - p) P / |P|;    v <- D + c |R| N / |N|

D is the part of a matrix's step v that rescales the anchor's rows, R = v - D, and P = U V' is the
polar factor of R. The norms are Frobenius norms. The idea is that of IsoLoCo (arXiv 2607.03011),
which has p = 0.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp

from jax_dsgd._internal import leaves, matrices
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._gradients import newton_schulz
from jax_dsgd.transforms._methods.recipe import Recipe


def flatten(steps: PyTree, anchor: PyTree, recipe: Recipe) -> PyTree:
  """Returns the new steps of the hidden matrices, as Muon finds them, and None elsewhere."""

  def of_leaf(view, step, x):
    if view is None or min(view.folded[-2:]) < 2 or jnp.iscomplexobj(step):
      return None
    if view.folded[-2] < view.folded[-1]:
      view = view.transposed()
    v, x = map(view.fold, leaves.at_least_float32((step, x)))

    # Weight decay is a part of D. So it keeps its strength, also in rows without a gradient.
    x = _unit(x, -1)
    along = x * jnp.sum(v * x, -1, keepdims=True)
    rest = _unit(v - along)
    length = jnp.sum((v - along) * rest, (-2, -1), keepdims=True)
    # GPUs of different kinds round products differently in TF32, and their models would part.
    with jax.default_matmul_precision('highest'):
      (polar,) = newton_schulz.orthonormalize([rest])
    mixed = recipe.flat_share * rest + (1 - recipe.flat_share) * _unit(polar)
    new = along + recipe.flat_gain * length * _unit(mixed)
    return view.unfold(new).astype(step.dtype)

  # With its tables flattened too, the leaderboard's GPT ends 0.5 nats higher.
  hidden = matrices.hidden(matrices.layout(anchor), None)
  return hidden.map(of_leaf, steps, leaves.pruned(anchor, steps))


def _unit(x: jax.Array, axis: int | tuple[int, int] = (-2, -1)) -> jax.Array:
  """Divides by the norm over some axes. Zeros stay zeros."""
  norm = jnp.linalg.norm(x, axis=axis, keepdims=True)
  return x / jnp.where(norm > 0, norm, 1)
