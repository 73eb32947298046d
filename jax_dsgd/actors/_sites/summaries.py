"""A few numbers per leaf, by which the driver compares models that it never sees.

A summary holds a leaf's largest magnitude, its root mean square, and a count sketch: sums of all
entries with random signs. Two sketches are about as far apart as their leaves. So unlike a hash,
a summary tolerates rounding.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.metadata
import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, membership
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._sites import rows
from jax_dsgd.actors._sites.learner import Learner, Row

_SUMS = 32
_LARGEST = 1e12  # Sums of its square stay finite.


def identity(learner: Learner, frozen: PyTree) -> dict[str, str | float]:
  """Returns the versions, shapes and fingerprints by which a site is admitted."""
  versions = {}
  for name in ('jax-dsgd', 'jax', 'optax'):
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
      versions[f'version of {name}'] = importlib.metadata.version(name)
  shapes = {
    f'shape of {name}': f'{x.dtype}{list(x.shape)}'
    for name, x in leaves.by_name(learner.shapes).items()
  }
  shapes['number of leaves'] = str(len(shapes))
  known: dict[str, Any] = versions | dict(learner.fingerprints()) | shapes
  if frozen is not None:
    known['norm of the frozen weights'] = float(rows.magnitude(frozen))
  return known


def models(row: Row) -> Mapping[str, Any]:
  """Returns the floats of the parameters and anchors, by name."""
  named = leaves.by_name(membership.models(row))
  return {k: x for k, x in named.items() if leaves.is_communicated(x)}


def of_row(row: Row, mesh: Any) -> dict[str, np.ndarray]:
  """Returns the summaries of `models`. It needs memory for one leaf at a time."""
  return {k: np.asarray(_summary(x, mesh)) for k, x in models(row).items()}


def distance(stacked: np.ndarray) -> float:
  """Returns the largest relative distance to the median, from [sites, leaves, summary]."""
  median = np.median(stacked, 0)
  lengths = np.linalg.norm((stacked - median)[..., 2:], axis=(1, 2))
  return float(lengths.max() / (np.linalg.norm(median[:, 1]) or 1))


def differences(
  stacked: np.ndarray, own: np.ndarray, scale: np.ndarray
) -> np.ndarray:
  """Returns how much each leaf differs from one site's, relative to a summary: [sites, leaves]."""
  delta = np.abs(stacked - own)
  overall = np.linalg.norm(delta[..., 2:], axis=-1) / scale[..., 1]
  # In a large leaf, one wrong entry shows in the largest magnitude. So does the worst
  # rounding error, at about 4 standard deviations.
  return np.maximum(overall, delta[..., 0] / scale[..., 0] / 4)


def drift(port: collectives.Port, row: Row) -> Sequence[float]:
  """Returns the largest distance of a leaf to its anchor, and that norm, in the six methods."""
  anchors = membership.models(row)['anchors']
  if len(anchors) != 1 or not membership.has_builtin_method(row['state']):
    return 0.0, 0.0
  return port.compute(_drift, row, anchors[0]).tolist()


@jax.jit
def _drift(row: Row, anchor: PyTree) -> jax.Array:
  own = leaves.by_name(rows.own_params(row))
  pairs = [
    [rows.magnitude(own[name] - x), rows.magnitude(x)]
    for name, x in leaves.by_name(anchor).items()
    if leaves.is_communicated(x) and name in own and own[name].shape == x.shape
  ]
  norms = jnp.nan_to_num(jnp.array([[0.0, 0.0], *pairs]))
  return norms[norms[:, 0].argmax()]


@functools.partial(jax.jit, static_argnums=1)
def _summary(x: jax.Array, mesh: Any) -> jax.Array:
  x = jnp.atleast_1d(x.real + x.imag).astype(jnp.float32)
  # A mask of -inf must not hide the other entries.
  x = jnp.nan_to_num(x, nan=_LARGEST, neginf=0).clip(-_LARGEST, _LARGEST)
  # The signs are a hash of the position, so each shard computes its own.
  bits = jnp.uint32(1)
  for index in jnp.indices(x.shape, jnp.uint32, sparse=True):
    bits = (bits + index) * jnp.uint32(0x9E3779B1)
    bits = (bits ^ bits >> 15) * jnp.uint32(0x85EBCA6B)
  shorter_axes = np.argsort(x.shape, kind='stable')[:-1].tolist()
  sums = jnp.where(bits >> 31, x, -x).sum(shorter_axes)
  sums = jnp.pad(sums, (0, -len(sums) % _SUMS)).reshape(-1, _SUMS).sum(0)
  sizes = jnp.stack([jnp.abs(x).max(), jnp.sqrt(jnp.mean(x * x))])
  summary = jnp.append(sizes, sums / math.sqrt(x.size))
  if mesh is None:
    return summary
  everywhere = jax.NamedSharding(mesh, jax.P())
  return jax.lax.with_sharding_constraint(summary, everywhere)
