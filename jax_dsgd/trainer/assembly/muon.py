"""The two forms of Muon that a config can name as its optimizer."""

from __future__ import annotations

import functools
from typing import Any

import optax

from jax_dsgd._internal import matrices
from jax_dsgd.transforms import muon_adamw

__all__ = ('muon', 'muon_adamw')


@functools.wraps(optax.contrib.muon)
def muon(
  learning_rate: optax.ScalarOrSchedule, **options: Any
) -> optax.GradientTransformation:
  """Returns optax's Muon, on the hidden matrices where its own choice would miss them.

  It takes the leaves with two axes. With scanned layers, these are no hidden
  matrices, but the embeddings, the output layer and the scales of norms.
  """
  plain = optax.contrib.muon(learning_rate, **options)
  if 'muon_weight_dimension_numbers' in options:
    return plain

  def for_tree(tree):
    views = matrices.layout(tree)
    is_plain = not any(
      matrices.is_embedding(name) or (view.stack and not view.is_guess)
      for name, view in views.items()
    )
    if is_plain:
      return plain
    dimensions = matrices.hidden(views, None).muon_dimensions
    return optax.contrib.muon(
      learning_rate, muon_weight_dimension_numbers=dimensions, **options
    )

  def init(params):
    tx = for_tree(params)
    if tx is not plain:
      matrices.require_clear(
        matrices.layout(params), None, 'muon', selects=True
      )
    return tx.init(params)

  def update(updates, state, params=None, **extra):
    return for_tree(updates).update(updates, state, params)

  return optax.GradientTransformationExtraArgs(init, update)
