"""Thresholds of staleness: which steps converge with old gradients, and how fast.

Take a quadratic with curvature c and SGD with step size eta. If gradients are d
updates old,

    x_{k+1} = x_k - h x_{k-d},   h = eta c

All steps in this file are such products h.

Reference: Yu, Chen and Poor, "Distributed SGD with staleness: a stochastic
delay differential equation based framework", arXiv 2406.11159. The closed
forms for a fixed delay are derived from its characteristic equation.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from numpy import typing as npt

from jax_dsgd._internal import checks


class BestStep(NamedTuple):
  """The result of `best_step`.

  Attributes:
    step: h, the step size times the curvature.
    rate: the factor by which the error shrinks per update, asymptotically.
  """

  step: float
  rate: float


class WorkerCount(NamedTuple):
  """The result of `best_worker_count`.

  Attributes:
    count: the number of workers with the highest speed.
    speeds: [most] float64, the speed of 1, 2, ... workers: -log of the factor
      by which the error shrinks while one gradient is computed. Negative where
      the iteration diverges.
  """

  count: int
  speeds: np.ndarray


def stability_threshold(delay: int) -> float:
  """Returns the step from which SGD with a fixed delay no longer converges.

      h = 2 cos(delay pi / (2 delay + 1))

  Args:
    delay: the age of every gradient, in updates.

  >>> [round(stability_threshold(delay), 3) for delay in (0, 1, 2, 5)]
  [2.0, 1.0, 0.618, 0.285]

  Reference: Yu, Chen and Poor, arXiv 2406.11159 (there in continuous time).
  """
  delay = checks.integer('stability_threshold: delay', delay, at_least=0)
  return 2 * math.cos(delay * math.pi / (2 * delay + 1))


def best_step(delay: int) -> BestStep:
  """Returns the step that converges fastest with a fixed delay, and its rate.

      h = delay^delay / (delay + 1)^(delay + 1),   rate = delay / (delay + 1)

  At this step the characteristic equation has a double root. Any other h is
  slower.

  Args:
    delay: the age of every gradient, in updates.

  >>> best_step(1)
  BestStep(step=0.25, rate=0.5)
  """
  delay = checks.integer('best_step: delay', delay, at_least=0)
  rate = delay / (delay + 1)
  return BestStep(step=rate**delay / (delay + 1), rate=rate)


def contraction(step: float, law: npt.ArrayLike) -> float:
  """Returns the factor by which the mean E[x] shrinks per update, if gradients have random ages.

  It is the spectral radius of the companion matrix of

      x_{k+1} = x_k - h sum_d law[d] x_{k-d}

  The iteration does not converge if the factor is 1 or more.

  Args:
    step: h >= 0.
    law: [ages] the probabilities of the ages 0, 1, ...

  >>> [round(contraction(0.25, np.eye(7)[delay]), 2) for delay in (0, 1, 2, 6)]
  [0.75, 0.5, 0.77, 1.0]
  """
  step = checks.number('contraction: step', step, at_least=0)
  law = _check_law('contraction: law', law)
  companion = np.diag(np.ones(len(law) - 1), -1)
  companion[0] = -step * law
  companion[0, 0] += 1
  return float(np.abs(np.linalg.eigvals(companion)).max())


def best_worker_count(step: float, most: int) -> WorkerCount:
  """Returns how many workers make an asynchronous server converge fastest, if they take turns.

      speed(M) = -M log(contraction(h, age M - 1))

  With M workers every gradient is M - 1 updates old, and M updates are applied
  while one gradient is computed. More workers are not always faster: they make
  more updates, but older ones.

  Args:
    step: h > 0, the step size times the curvature.
    most: the largest number of workers to consider.

  >>> best_worker_count(0.25, 8).count
  2

  Reference: Yu, Chen and Poor, arXiv 2406.11159.
  """
  step = checks.number('best_worker_count: step', step, above=0)
  most = checks.integer('best_worker_count: most', most)
  factors = [
    contraction(step, np.eye(count)[-1]) for count in range(1, most + 1)
  ]
  # A factor of 0 means the exact solution after one update, at infinite speed.
  with np.errstate(divide='ignore'):
    speeds = -np.arange(1, most + 1) * np.log(factors)
  return WorkerCount(count=int(np.argmax(speeds)) + 1, speeds=speeds)


def dominant_root(
  gain: float, delays: npt.ArrayLike, *, law: npt.ArrayLike | None = None
) -> complex:
  """Returns the rate at which SGD with random delays converges in continuous time.

  It is the rightmost root s of `s + gain E[exp(-s D)] = 0` for a delay D. Then
  `dx/dt = -gain x(t - D)` decays as exp(Re(s) t), and is stable if Re(s) < 0.

  Args:
    gain: step size x curvature x updates per second, > 0.
    delays: [m] the values of D in seconds, or samples of it.
    law: [m] the probabilities of the delays; None if they are equal.

  >>> dominant_root(1.0, [0.0])
  (-1+0j)
  >>> [bool(dominant_root(gain, [2.0]).real < 0) for gain in (0.99 * np.pi / 4, 1.01 * np.pi / 4)]
  [True, False]

  Reference: Yu, Chen and Poor, arXiv 2406.11159. The root is found as in Breda,
    Maset and Vermiglio, "Pseudospectral differencing methods for characteristic
    roots of delay differential equations", 2005.
  """
  gain = checks.number('dominant_root: gain', gain, above=0)
  delays = np.atleast_1d(np.asarray(delays, np.float64))
  if (
    delays.ndim != 1
    or not delays.size
    or not ((delays >= 0) & (delays < np.inf)).all()
  ):
    raise ValueError(
      f'dominant_root: delays must be a list of finite seconds >= 0, got {delays.tolist()}'
    )
  law = np.full(delays.size, 1 / delays.size) if law is None else law
  law = _check_law('dominant_root: law', law)
  if law.size != delays.size:
    raise ValueError(
      f'dominant_root: law must have {delays.size} entries, got {law.size}'
    )
  if not delays.any():
    return complex(-gain)

  # Polish the approximate root by Newton's method.
  root = _rightmost_eigenvalue(gain, delays, law)
  for _ in range(20):
    decay = law * np.exp(-root * delays)
    slope = 1 - gain * (decay @ delays)
    # Near a double root the slope vanishes, and Newton's method cannot improve
    # the eigenvalue.
    if abs(slope) < 1e-6:
      break
    root -= (root + gain * decay.sum()) / slope
  return complex(root.real, abs(root.imag))


def _rightmost_eigenvalue(
  gain: float, delays: np.ndarray, law: np.ndarray
) -> complex:
  """Returns the rightmost eigenvalue of the equation's generator, on Chebyshev points.

  The generator differentiates x on [-max delay, 0]; at 0 it applies the
  equation itself.
  """
  longest = delays.max()
  # The roots of interest lie within `gain` of 0, and the polynomial must follow
  # exp(s t) there.
  degree = int(min(200, 20 + 2 * gain * longest))
  numbers = np.arange(degree + 1)
  # from 1, the present, to -1, the longest delay
  points = np.cos(np.pi * numbers / degree)

  # The differentiation matrix on these points.
  signs = (-1.0) ** numbers * np.where(numbers % degree, 1, 2)
  differences = points[:, None] - points + np.eye(degree + 1)
  derivative = np.outer(signs, 1 / signs) / differences
  derivative -= np.diag(derivative.sum(axis=1))
  generator = derivative * (2 / longest)

  # The values at the delays, by barycentric interpolation. A delay on a point
  # has its value.
  offsets = (1 - 2 * delays / longest)[:, None] - points
  on_point = np.abs(offsets) < 1e-14
  basis = (1 / signs) / np.where(on_point, 1, offsets)
  basis = np.where(on_point.any(axis=1, keepdims=True), on_point, basis)
  generator[0] = -gain * (law @ (basis / basis.sum(axis=1, keepdims=True)))

  eigenvalues = np.linalg.eigvals(generator)
  return complex(eigenvalues[np.argmax(eigenvalues.real)])


def _check_law(where: str, law: npt.ArrayLike) -> np.ndarray:
  """Returns probabilities as an array."""
  law = np.asarray(law, np.float64)
  if (
    law.ndim != 1
    or not law.size
    or not (law >= 0).all()
    or abs(law.sum() - 1) > 1e-9
  ):
    raise ValueError(
      f'{where} must be a list of probabilities that sum to 1, got {law.tolist()}'
    )
  return law
