"""Muon for the hidden matrices of a model, and AdamW for its other leaves."""

from __future__ import annotations

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd._internal import checks, leaves, matrices
from jax_dsgd._internal.float32 import in_float32
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._gradients import muon_leaves, newton_schulz

_ADAM_B2 = 0.99
_RMS = 0.2  # of AdamW's updates


def muon_adamw(
  learning_rate: optax.ScalarOrSchedule,
  *,
  hidden: muon_leaves.Rules | None = None,
  momentum: float = 0.9,
  weight_decay: float = 0.0,
  newton_schulz_dtype: str = 'float32',
) -> optax.GradientTransformationExtraArgs:
  """Runs Muon on each layer's hidden matrices, and AdamW on the other leaves.

      m <- b m + (1 - b) g;   x <- x - lr (s O(b m + (1 - b) g) + l x)

  Here O makes a matrix nearly orthonormal, and s = 0.2 sqrt(max(rows, columns))
  gives the step the size of AdamW's. Use it as the optimizer of each worker when
  training a transformer from scratch. Unlike `optax.contrib.muon`, whose default
  is every leaf with two axes, it knows scanned layers, head axes and embeddings.
  `describe_muon` lists which leaves get which optimizer.

  If a worker of `runtime` or a site shards its model, each of its devices computes O
  for whole matrices. So it does for leaves whose type has Explicit axes.

  Args:
    learning_rate: lr of both optimizers, a float or a schedule.
    hidden: the matrices that get Muon. None for those in the model's repeated
      blocks, or without such blocks for all but embeddings and the output layer;
      both are found by their names. Otherwise a pattern of paths, such as
      '*block*', or a list of patterns and rules `(pattern, (input axes, output
      axes))`, such as `[('*/wq', (1, (2, 3))), '*block*']`. The axes are those of
      `optax.contrib.MuonDimensionNumbers`; all others are a stack, and `((), -1)`
      is a stack of vectors. Convolutions and ambiguous leaves get AdamW. A third
      entry splits the outputs of a fused kernel into separate matrices: a number of
      equal parts, as in `('*/qkv', (-2, -1), 3)`, or their proportions, such as
      `(4, 1, 1)` for grouped-query attention.
    momentum: b. AdamW has the decays 0.9 and 0.99, and Nesterov momentum.
    weight_decay: l, for the hidden matrices only.
    newton_schulz_dtype: in which O is computed. 'bfloat16' is what Muon's authors
      use, and moves fewer bytes on TPUs and on GPUs from Ampere on. The state is
      the same.

  Returns:
    A transform that needs `params`. Sends nothing. State: one moment for hidden
    matrices and two for other leaves, in float32.

  Raises:
    ValueError: in `init`, for a pattern that matches no matrix, for an ambiguous leaf,
      and without `hidden` for names that may mislead the choice.

  >>> params = {'embedding': jnp.eye(2), 'blocks': {'kernel': jnp.zeros((3, 2, 2))}}
  >>> tx = muon_adamw(1.0)
  >>> gradients = jax.tree.map(jnp.ones_like, params)
  >>> updates, _ = tx.update(gradients, tx.init(params), params)
  >>> print(updates['blocks']['kernel'][0].round(1))  # a matrix of rank 1
  [[-0.1 -0.1]
   [-0.1 -0.1]]

  Reference: Jordan et al., "Muon: An optimizer for hidden layers in neural
    networks", 2024; the scale is that of Liu et al., "Muon is Scalable for LLM
    Training", arXiv 2502.16982.
  """
  checks.number('muon_adamw: momentum', momentum, at_least=0, below=1)
  checks.number('muon_adamw: weight_decay', weight_decay, at_least=0)
  checks.choice(
    'muon_adamw: newton_schulz_dtype',
    newton_schulz_dtype,
    ('float32', 'bfloat16'),
  )

  dtype = jnp.dtype(jnp.bfloat16) if newton_schulz_dtype == 'bfloat16' else None
  where = 'muon_adamw: hidden'
  rules, splits = muon_leaves.without_splits(hidden, where)

  def for_views(views):
    for name, view in views.items():  # Raises in `init` already.
      muon_leaves.widths(name, view, splits)

    def labels(tree):
      return views.map(
        lambda view, x: 'muon' if muon_leaves.gets_muon(view) else 'adam', tree
      )

    def orthonormalize(updates, params):
      return _orthonormal_steps(updates, views, splits, dtype)

    # The states are those of `optax.contrib.muon`.
    muon = optax.chain(
      _nesterov(momentum),
      optax.stateless(orthonormalize),
      optax.add_decayed_weights(weight_decay),
      optax.scale_by_learning_rate(learning_rate),
    )
    adamw = optax.adamw(
      learning_rate, b2=_ADAM_B2, weight_decay=0, nesterov=True
    )
    return optax.partition({'muon': muon, 'adam': adamw}, labels)

  tx = matrices.with_layout(for_views, rules, where, selects=True)
  # Optax's Nesterov momentum makes integers NaN.
  return optax.masked(
    in_float32(tx), lambda params: jax.tree.map(leaves.is_communicated, params)
  )


def _nesterov(decay: float) -> optax.GradientTransformation:
  """Returns Muon's momentum. Of the bias correction, O leaves only the ratio of its terms."""

  def init(params):
    return optax.contrib.MuonState(
      count=jnp.zeros((), jnp.int32),
      mu=optax.tree.zeros_like(params),
      ns_coeffs=jnp.asarray(newton_schulz.COEFFICIENTS),
    )

  def update(updates, state, params=None):
    mu = optax.tree.update_moment(updates, state.mu, decay, 1)
    count = optax.safe_increment(state.count)
    updates = optax.tree.update_moment(
      optax.tree.bias_correction(updates, decay, count),
      optax.tree.bias_correction(mu, decay, optax.safe_increment(count)),
      decay,
      1,
    )
    return updates, state._replace(count=count, mu=mu)

  return optax.GradientTransformation(init, update)


def _orthonormal_steps(
  updates: PyTree,
  views: matrices.Layout,
  splits: muon_leaves.Splits,
  dtype: jnp.dtype | None,
) -> PyTree:
  """Returns s O(x) for all matrices of a tree, which share their batches."""

  def split(path, x):
    name = leaves.leaf_name(path)
    widths = muon_leaves.widths(name, views[name], splits)
    return jnp.split(views[name].fold(x), np.cumsum(widths)[:-1], axis=-1)

  def join(path, x, parts):
    scaled = [_RMS * math.sqrt(max(y.shape[-2:])) * y for y in parts]
    return views[leaves.leaf_name(path)].unfold(jnp.concatenate(scaled, -1))

  stacks, structure = jax.tree.flatten(jax.tree.map_with_path(split, updates))
  parts = structure.unflatten(newton_schulz.orthonormalize(stacks, dtype))
  return jax.tree.map_with_path(join, updates, parts)
