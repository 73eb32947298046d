"""Brings a few numbers per worker from the state of a method to the host."""

from __future__ import annotations

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import runtime
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.transforms._methods import (
  delay,
  drift,
  dual,
  recipe,
  sampling,
  step_gain,
)


class Readings(NamedTuple):
  """What a state shows. Arrays have one row per worker, and are None if the state lacks them."""

  exchanges: int
  drift: np.ndarray  # [workers]
  offsets: (
    np.ndarray
  )  # [workers, samples], of the last window; see `drift.measure_drift`
  models: np.ndarray | None  # [workers, samples], up to a common shift
  weights: np.ndarray | None  # [workers, samples], for the scale of the models
  residual: float | None = None
  gain: float | None = None
  not_finite: str | None = None  # the name of the first such leaf
  # [workers]: the squared norm of the dual variable, over that of a corrected gradient
  duals: np.ndarray | None = None
  is_vote: bool = False
  sends_steps: bool = True
  is_delayed: bool = False
  # Whether the method is the only transform that communicates, without rounds around it
  is_one_exchange: bool = False


def read(
  state: PyTree, params: PyTree, has_rows: bool = True
) -> Readings | None:
  """Returns the readings of a state, or None if it has none of the six methods."""
  wrapped = leaves.nodes(state, runtime.WorkerState)
  if not (methods := leaves.nodes(state, drift.DriftState)):
    return None
  exchanges = [x.exchange.exchange for x in methods]
  rows = jax.tree.leaves(methods[0].client_drift)[0].shape
  checked = _finite_by_design(state, rows)
  references = _arrays(leaves.fields(exchanges, 'reference'))
  residuals = _arrays(leaves.fields(exchanges, 'residual'))
  weights = references or _arrays(leaves.our_fields(state, 'anchor'))
  models, axes = _arrays([x.offsets for x in wrapped]) or references, len(rows)
  if params is not None and not wrapped:
    models = weights = _rows_of_params(params, rows[:1])
    axes = min(axes, 1)
  arrays = [x for _, x in checked], residuals, models, weights
  found = _reduced(len(rows), axes, *arrays)

  host = functools.partial(_on_host, has_rows and bool(rows))
  is_finite, squares, models, weights = map(host, found)
  drifts = host([x.client_drift for x in methods]).mean(1)
  workers = len(drifts)
  windows = [
    host(x).reshape(workers, -1, *x.shape[-2:])[:, :, 1].reshape(workers, -1)
    for x in jax.tree.leaves([x.offsets for x in methods])
  ]
  gain = host(leaves.our_fields(state, 'disagreement'))
  if gain is not None:
    gain = float(
      step_gain.gain_from_disagreement(gain, workers, recipe.DEFAULT, np).mean()
    )
  controls = leaves.nodes(state, dual.ControlState)
  if (duals := host([x.dual_squares for x in controls])) is not None:
    gradient = (
      np.square(host([x.gradient_norms for x in controls])).sum(1).mean()
    )
    duals = duals.sum(1) / max(gradient, 1e-30)
  bad = np.flatnonzero(~is_finite.reshape(-1, len(checked)).all(0))
  return Readings(
    exchanges=int(host([x.count for x in exchanges]).max()),
    drift=drifts,
    offsets=np.concatenate(windows, 1),
    models=np.zeros((workers, 1)) if wrapped and models is None else models,
    weights=weights,
    residual=None if squares is None else float(np.sqrt(squares.mean())),
    gain=gain,
    not_finite=leaves.leaf_name(checked[bad[0]][0]) if bad.size else None,
    duals=duals,
    is_vote=not exchanges[0].memory,
    sends_steps=len(leaves.our_fields(state, 'all_reduce')) < len(methods),
    is_delayed=bool(leaves.nodes(state, delay.DelayState)),
    is_one_exchange=len(leaves.meters(state)) == len(rows) == 1,
  )


def _finite_by_design(state: PyTree, rows: tuple[int, ...]) -> list[Any]:
  """Returns the leaves that must be finite, after their paths."""
  # A scalar may be infinite by design, as the best loss of a plateau schedule is. So may the
  # anchor of a frozen leaf, and that of another is never the only one.
  anchors = set(map(id, jax.tree.leaves(leaves.our_fields(state, 'anchor'))))
  return [
    (path, x)
    for path, x in jax.tree.leaves_with_path(state)
    if _is_on_device(x)
    and x.ndim > len(rows)
    and x.shape[: len(rows)] == rows
    and id(x) not in anchors
  ]


def _is_on_device(x: Any) -> bool:
  """Whether a leaf is a float array that is not offloaded."""
  kind = getattr(getattr(x, 'sharding', None), 'memory_kind', None)
  return leaves.is_communicated(x) and kind != 'pinned_host'


def _arrays(tree: PyTree) -> list[jax.Array]:
  return list(filter(_is_on_device, jax.tree.leaves(tree)))


def _rows_of_params(params: PyTree, rows: tuple[int, ...]) -> list[jax.Array]:
  for x in (arrays := _arrays(params)):
    if x.shape[: len(rows)] != rows:
      raise ValueError(
        f'diagnostics: params must have a row for each of {rows[0]} workers, got a leaf of shape '
        f'{x.shape}; leave params out if the workers share them'
      )
  return arrays


@functools.partial(jax.jit, static_argnums=(0, 1))
def _reduced(
  axes: int,
  model_axes: int,
  checked: PyTree,
  residuals: PyTree,
  *sampled: PyTree,
) -> list[Any]:
  """Reduces each row where it is, so that nothing crosses between workers."""

  def by_row(function, arrays, axes):
    for _ in range(axes):
      function = jax.vmap(function)
    return function(arrays) if arrays else None

  def are_finite(arrays):
    return jnp.stack([jnp.isfinite(x).all() for x in arrays])

  def mean_square(arrays):
    return leaves.squared_norm(arrays) / float(sum(x.size for x in arrays))

  return [
    by_row(are_finite, checked, axes),
    by_row(mean_square, residuals, axes),
    *(by_row(sampling.sample_entries, x, model_axes) for x in sampled),
  ]


def _on_host(has_rows: bool, tree: PyTree) -> Any:
  """Joins small arrays as [workers, entries], with the rows of all processes; None without any."""

  def whole(x):
    if jax.process_count() > 1 and isinstance(x, jax.Array):
      # Under `pmap`, an array has only this process's rows, one on each of its devices.
      is_part = (
        x.shape[:1] == (jax.local_device_count(),) == (len(x.devices()),)
      )
      if is_part or not x.is_fully_addressable:
        x = multihost_utils.process_allgather(x, tiled=True)
    return np.asarray(x, float).reshape(len(x) if has_rows else 1, -1)

  arrays = list(map(whole, jax.tree.leaves(tree)))
  return np.concatenate(arrays, 1) if arrays else None
