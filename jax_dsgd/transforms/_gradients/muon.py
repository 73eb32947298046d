"""Muon for the hidden matrices of a model, and AdamW for its other leaves."""

from __future__ import annotations

import jax
import optax

from jax_dsgd import checks, leaves, matrices
from jax_dsgd.float32 import in_float32


def muon_adamw(
  learning_rate: optax.ScalarOrSchedule,
  *,
  hidden: matrices.Rules | None = None,
  momentum: float = 0.9,
  weight_decay: float = 0.0,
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

  def muon(views):
    return optax.contrib.muon(
      learning_rate,
      beta=momentum,
      weight_decay=weight_decay,
      adam_b2=0.99,
      muon_weight_dimension_numbers=views.muon_dimensions,
      consistent_rms=0.2,
    )

  tx = matrices.with_layout(muon, hidden, 'muon_adamw: hidden', selects=True)
  # Optax's Nesterov momentum makes integers NaN.
  return optax.masked(
    in_float32(tx), lambda params: jax.tree.map(leaves.is_communicated, params)
  )
