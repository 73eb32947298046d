"""Elastic consistency: how far the points at which workers take gradients are from the iterate.

SGD with gradients at the views v_i converges as if all workers held the same x,
up to terms in B^2, if `E |x - v_i|^2 <= B^2 learning_rate^2` holds for every
worker.

Reference: Nadiradze, Markov, Chatterjee, Kungurtsev and Alistarh, "Elastic
consistency", arXiv 2001.05918.
"""

from __future__ import annotations

import math

import numpy as np
from numpy import typing as npt

from jax_dsgd._internal import checks


def elastic_constant(
  views: npt.ArrayLike, iterate: npt.ArrayLike, *, learning_rate: float
) -> float:
  """Returns the B^2 of elastic consistency that one step shows.

      B^2 = max_i |x - v_i|^2 / learning_rate^2

  If it stays bounded, SGD whose gradients are taken at the views v_i converges
  as if all workers held x, up to terms in B^2. Synchronous SGD has 0.

  Args:
    views: [workers, ...] the point at which each worker takes its gradient.
    iterate: [...] the point x that represents all workers: the server's
      parameters, or the mean.
    learning_rate: > 0.

  >>> elastic_constant([[1.0, 0.0], [1.0, 3.0]], [1.0, 1.0], learning_rate=0.5)
  16.0

  Reference: Nadiradze et al., "Elastic consistency", arXiv 2001.05918.
  """
  views = np.asarray(views, np.float64)
  iterate = np.asarray(iterate, np.float64)
  if not views.ndim or not len(views) or views.shape[1:] != iterate.shape:
    raise ValueError(
      f'elastic_constant: views must have shape [workers, *{iterate.shape}], got {views.shape}'
    )
  rate = checks.number(
    'elastic_constant: learning_rate', learning_rate, above=0
  )
  distances = np.square(views - iterate).reshape(len(views), -1).sum(axis=1)
  return float(distances.max() / rate**2)


def error_feedback_bound(kept: float, gradient_norm: float) -> float:
  """Returns a bound on the B^2 of error feedback.

      B^2 = (M sqrt(kept) / (1 - sqrt(kept)))^2

  Suppose |C(x) - x| <= sqrt(kept) |x| and |g| <= M. Then the memory e' = e + lr
  g - C(e + lr g) satisfies |e'| <= sqrt(kept) (|e| + lr M), so |e| / lr never
  exceeds the root of this bound.

  Args:
    kept: the fraction of the squared norm that compression drops, and the
      memory keeps; in [0, 1).
    gradient_norm: M >= 0.

  >>> error_feedback_bound(0.25, 2.0)
  4.0
  """
  kept = checks.number('error_feedback_bound: kept', kept, at_least=0, below=1)
  norm = checks.number(
    'error_feedback_bound: gradient_norm', gradient_norm, at_least=0
  )
  return (norm * math.sqrt(kept) / (1 - math.sqrt(kept))) ** 2


def staleness_bound(missing: int, gradient_norm: float) -> float:
  """Returns the B^2 of views that lack at most `missing` updates `lr g` with |g| <= M.

      B^2 = (missing M)^2,   since |x - v| <= lr missing M

  Args:
    missing: how many updates a view may lack.
    gradient_norm: M >= 0.

  >>> staleness_bound(3, 2.0)
  36.0
  """
  missing = checks.integer('staleness_bound: missing', missing, at_least=0)
  norm = checks.number(
    'staleness_bound: gradient_norm', gradient_norm, at_least=0
  )
  return (missing * norm) ** 2
