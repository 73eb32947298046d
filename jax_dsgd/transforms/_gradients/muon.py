"""Muon for the hidden matrices of a model, and AdamW for its other leaves."""

from __future__ import annotations

import math

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import checks, leaves, matrices
from jax_dsgd._internal.float32 import in_float32

_ADAM_B2 = 0.99
_RMS = 0.2  # of AdamW's updates


def muon_adamw(
  learning_rate: optax.ScalarOrSchedule,
  *,
  hidden: matrices.Rules | None = None,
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

  Args:
    learning_rate: lr of both optimizers, a float or a schedule.
    hidden: the matrices that get Muon. None for those in the model's repeated
      blocks, or without such blocks for all but embeddings and the output layer;
      both are found by their names. Otherwise a pattern of paths, such as
      '*block*', or a list of patterns and rules `(pattern, (input axes, output
      axes))`, such as `[('*/wq', (1, (2, 3))), '*block*']`. The axes are those of
      `optax.contrib.MuonDimensionNumbers`; all others are a stack, and `((), -1)`
      is a stack of vectors. Convolutions and ambiguous leaves get AdamW.
    momentum: b. AdamW has the decays 0.9 and 0.99, and Nesterov momentum.
    weight_decay: l, for the hidden matrices only.
    newton_schulz_dtype: in which O is computed. 'bfloat16' is what Muon's authors
      use, and moves fewer bytes on TPUs and on GPUs from Ampere on. The state is
      the same.

  Returns:
    A transform that needs `params`. Sends nothing. State: one moment for hidden
    matrices and two for other leaves, in float32.

  Warns:
    UserWarning: a pattern that matches no matrix, an ambiguous leaf (in `init`).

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

  def muon(views):
    if newton_schulz_dtype == 'bfloat16':
      return _with_bfloat16(views, learning_rate, momentum, weight_decay)
    return optax.contrib.muon(
      learning_rate,
      beta=momentum,
      weight_decay=weight_decay,
      adam_b2=_ADAM_B2,
      muon_weight_dimension_numbers=views.muon_dimensions,
      consistent_rms=_RMS,
    )

  tx = matrices.with_layout(muon, hidden, 'muon_adamw: hidden', selects=True)
  # Optax's Nesterov momentum makes integers NaN.
  return optax.masked(
    in_float32(tx), lambda params: jax.tree.map(leaves.is_communicated, params)
  )


def _with_bfloat16(
  views: matrices.Layout,
  learning_rate: optax.ScalarOrSchedule,
  momentum: float,
  weight_decay: float,
) -> optax.GradientTransformation:
  """Returns the chain of `optax.contrib.muon`, whose O has the dtype of its momentum."""

  def orthonormal(view, x):
    step = optax.contrib.scale_by_muon(
      beta=0.0,
      nesterov=False,
      weight_dimension_numbers=optax.contrib.MuonDimensionNumbers(
        view.inputs, view.outputs
      ),
    )
    narrow = x.astype(jnp.bfloat16)
    result, _ = step.update(narrow, step.init(narrow))
    scale = _RMS * math.sqrt(max(view.folded[-2:]))
    return scale * jnp.asarray(result, x.dtype)

  def labels(tree):
    return views.map(
      lambda view, x: 'adam' if view is None or view.is_guess else 'muon', tree
    )

  muon = optax.chain(
    optax.contrib.scale_by_muon(
      ns_steps=0,
      beta=momentum,
      weight_dimension_numbers=views.muon_dimensions,
    ),
    optax.stateless(lambda updates, _: views.map(orthonormal, updates)),
    optax.add_decayed_weights(weight_decay),
    optax.scale_by_learning_rate(learning_rate),
  )
  adamw = optax.adamw(learning_rate, b2=_ADAM_B2, weight_decay=0, nesterov=True)
  return optax.partition({'muon': muon, 'adam': adamw}, labels)
