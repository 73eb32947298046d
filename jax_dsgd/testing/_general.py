"""The laws that hold at any period and sparsity."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

from jax_dsgd import runtime
from jax_dsgd._internal import leaves
from jax_dsgd.testing._methods import Subject, expect, require

_EXCHANGES = 8  # after which a worker's data should have spread


def equal_data(subject: Subject, must_arrive: bool) -> str:
  """With equal data, every worker reaches the optimum."""
  A, c = (x[[0] * len(x)] for x in subject.problem.data)
  size = np.linalg.norm(c[0])
  error = np.linalg.norm(_models(subject, A, c)[-1] - c, axis=1).max() / size
  found = f'with equal data, a worker ends {error:.2g} away from the optimum'
  is_close = error <= subject.tolerance
  if not (is_close or subject.error() <= subject.tolerance):
    # Without gradients, the workers of a slow, unstable or regularized method stay equal.
    apart = np.linalg.norm(np.ptp(_models(subject, 0 * A, c), axis=1), axis=1)
    require(
      not (apart > subject.tolerance * size).any(),
      f'{found}, and equal models move apart without gradients; the workers probably average '
      'different entries, so draw the indices from a key that they share',
    )
    require(
      not must_arrive,
      f'{found}; check the sign of the update and that mixing weights sum to 1, or give a slow '
      'method more `steps` and an unstable one a lower learning rate',
      error,
    )
  expect(is_close, found)
  return f'every worker ends within {error:.0e} of the optimum'


def influence(subject: Subject) -> str:
  """One worker's data moves every other worker."""
  # [source, step, worker, entry]
  moved = np.stack([_moved(subject, x) for x in range(subject.problem.count)])
  counts = moved.any(1).sum(2)
  # Frozen entries do not count, since they move on no worker.
  shares = counts.min(1) / np.maximum(counts.max(1), 1)
  found = f"one worker's data moves {shares.min():.0%} of another's entries"
  exchanges = [len(np.unique(x, axis=0)) for x in subject.emulated[1]]
  had_time = max(exchanges, default=0) > _EXCHANGES
  if had_time and shares.max() < 0.5 and subject.error() > subject.tolerance:
    require(
      shares.any(),
      f"worker 0's data never moves worker {counts[0].argmin()}; the graph is probably not "
      'connected, or the update ignores what it receives',
    )
    # A sparse method reaches ever more entries, and a personalized one whole leaves.
    reached = np.all(moved.any(1), 1)
    early = np.all(moved[:, : subject.steps // 2].any(1), 1)
    ends = np.cumsum([x.size for x in jax.tree.leaves(subject.problem.start)])
    by_leaf = np.split(reached.any(0), ends[:-1])
    require(
      (early != reached).any() or all(x.all() == x.any() for x in by_leaf),
      f'{found}, and always the same; the random key or the offset probably never advances',
    )
  expect(shares.min() >= 0.5, f'{found} in {subject.steps} steps')
  return found


def extra_args(subject: Subject, around: Callable[[Any], Any]) -> str:
  """The optimizer receives the extra arguments. `around` builds the method around one."""
  optimizer = optax.with_extra_args_support(subject.optimizer)
  calls = []

  def update(updates, state, params=None, **extra):
    calls.append('value' in extra or 'grad_fn' in extra)
    return optimizer.update(updates, state, params, **extra)

  tx = around(optax.GradientTransformationExtraArgs(optimizer.init, update))

  def step(x):
    tx.update(x, tx.init(x), x, value=np.float32(1), grad_fn=lambda x: x)

  try:
    _trace(subject, step)
  except TypeError as error:  # Such a method drops nothing in silence.
    expect(False, f'takes no `**extra`: {error}')
  require(
    any(calls) or not calls,
    'the optimizer does not receive the extra arguments of `update`; call '
    'optax.with_extra_args_support(optimizer).update(updates, state, params, **extra)',
  )
  return 'reach the optimizer'


def aliasing(subject: Subject) -> str:
  """No leaf of the initial state is a parameter, unless the optimizer's own is."""

  def aliases(tx, params):
    state = jax.tree.leaves_with_path({'state': tx.init(params)})
    ids = set(map(id, jax.tree.leaves(params)))
    return [leaves.path_text(path) for path, x in state if id(x) in ids]

  def init(params):
    found = aliases(subject.tx, params)
    require(
      not found or aliases(subject.optimizer, params),
      f'{", ".join(found)} alias the parameters, so a step cannot donate both; store '
      'jax.tree.map(jnp.copy, params) in `init`',
    )

  _trace(subject, init)
  return 'the method keeps no alias of the parameters'


def _trace(subject: Subject, function: Callable[[Any], None]) -> None:
  """Traces a function of one worker's parameters."""
  workers = runtime.emulate(subject.problem.count)
  params = workers.replicate(subject.problem.start)
  jax.eval_shape(workers.spmd(function), params)


def _models(subject: Subject, A: np.ndarray, c: np.ndarray) -> np.ndarray:
  """Trains on other quadratics, and returns the models [steps, workers, entries]."""
  history = jax.tree.leaves(jax.device_get(subject.train(A, c)[0]))
  rows = [x.reshape(*x.shape[:2], -1) for x in history]
  return np.concatenate(rows, 2, dtype=np.float64)


def _moved(subject: Subject, source: int) -> np.ndarray:
  """Returns which entries of `_models` depend on one worker's data."""
  A, c = subject.problem.data
  A = A * np.eye(c.shape[1], dtype=A.dtype)  # No gradient couples two entries.
  # An outlier on each side moves even a median.
  shift = 30 * np.eye(len(c), dtype=c.dtype)[:, [source]]
  runs = [_models(subject, A, x) for x in (c - shift, c, c + shift)]
  return ~np.isclose(runs, runs[1], rtol=0, atol=1e-4).min(0)
