"""Tries a user's compressor on example vectors, and warns where it does not suit a method."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from jax_dsgd import compressors, memories
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.optimizers.introspection import LeafTraits
from jax_dsgd.transforms._mean.compressed import with_memory

_SIZE = 4096


def checked_compressor(
  name: str, compressor: Any
) -> compressors.Compressor | None:
  """Returns the compressor, and raises `ValueError` if its error would grow in a residual."""
  if compressor is None:
    return None
  example = 'a compressor, such as compressors.scaled_blocks(2)'
  checks.instance(
    f'{name}: compressor', compressor, compressors.Compressor, example
  )
  with_memory(name, compressor, memories.residual())
  if name != 'compression' and density(compressor, _SIZE) < 0.5:
    warnings.warn(
      f'{name}: {compressor!r} leaves out most entries, but this method is made for a quantizer '
      'and may diverge; pass it to compression, or for gossip to transforms.mix_compressed',
      stacklevel=4,
    )
  return compressor


def warn_of_lag(
  name: str,
  compressor: compressors.Compressor,
  traits: Sequence[LeafTraits | None],
) -> None:
  """Warns if entries of SGD with momentum would arrive late, as with plain signs or top 1 %."""
  if not any(x and x.is_linear_momentum for x in traits):
    return
  share, spike = density(compressor, _SIZE), _SIZE**0.5
  is_sign = (
    share >= 0.5 and _round_trip(compressor, _SIZE, spike)[0] < spike / 2
  )
  if is_sign or (name == 'compression' and 0 < share <= 0.02):
    warnings.warn(
      f'{name}: {compressor!r} passes on entries late, so SGD with momentum may diverge at '
      "a tenth of dense training's largest learning rate; use the default compressor, or "
      'compressors.scaled_blocks(4)',
      stacklevel=3,
    )


def density(compressor: compressors.Compressor, size: int) -> float:
  """Returns the share of a vector's entries that is sent, if all are equally large."""
  return float(np.mean(_round_trip(compressor, min(size, _SIZE), 1.0) != 0))


@leaves.cached
def _round_trip(
  compressor: compressors.Compressor, size: int, first: float
) -> np.ndarray:
  """Returns C(x) for random signs x, except for the first entry."""
  x = np.random.default_rng(0).choice([-1, 1], size).astype(np.float32)
  x[:1] = first

  @jax.jit
  def round_trip(x):
    key = jax.random.key(0)
    payload = compressor.encode(key, x)
    return compressor.decode(payload, leaves.shape_of(x), key)

  with jax.ensure_compile_time_eval():
    return np.asarray(round_trip(x))
