"""Migrates the momentum of `demo` in format 2, whose tiles were padded to 64 x 64.

The shapes come from the parameters in the same checkpoint. Without them,
`stored_matrices` restarts the momentum.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

_SIDE = 64
_MOMENTUM = re.compile(r'(?:.*/)?1/memory/residual(/.*|)')
_DCT: dict[str, Any] = {'axes': (-2, -1), 'norm': 'ortho'}


def upgrade(
  arrays: Mapping[str, np.ndarray],
  expected: Mapping[str, str],
  layout: Callable[..., Any],
) -> dict[str, np.ndarray]:
  """Returns the leaves with the same momentum in today's tiles.

  Args:
    arrays: the stored leaves, by name.
    expected: the dtype and shape of today's leaves.
    layout: `matrices.layout`, which is of a higher layer.
  """
  matches = filter(None, map(_MOMENTUM.fullmatch, arrays))
  paths = {x[0]: x[1] for x in matches if arrays[x[0]].ndim == 2}
  if all(_description(arrays[x]) == expected.get(x) for x in paths):
    return dict(arrays)

  # The parameters are another subtree with the same paths.
  first = next(iter(paths.values()))
  for other in arrays.keys() - paths.keys():
    prefix = other.removesuffix(first)
    if not all(np.ndim(arrays.get(prefix + x, 0)) for x in paths.values()):
      continue
    names = {name: x.removesuffix('/value') for name, x in paths.items()}
    views = layout(
      {names[k]: arrays[prefix + x][0, ...] for k, x in paths.items()}
    )
    try:
      new = {
        name: np.stack(
          [_retiled(row, views[names[name]]) for row in arrays[name]]
        )
        for name in paths
      }
    except ValueError:  # Other shapes, or another basis
      continue
    if all(_description(x) == expected.get(name) for name, x in new.items()):
      return {**arrays, **new}
  return dict(arrays)


def _retiled(coefficients: np.ndarray, view: Any) -> np.ndarray:
  """Converts one worker's coefficients of a leaf."""
  from scipy import fft  # Slow to import

  *stack, rows, columns = (1, 1, *view.shape)
  height = _SIDE if len(view.shape) > 1 else 1
  grid = (int(np.prod(stack)), -(-rows // height), -(-columns // _SIDE))
  tiles = np.asarray(
    fft.idctn(coefficients.reshape(*grid, height, _SIDE), **_DCT)
  )
  padded = tiles.swapaxes(2, 3).reshape(grid[0], grid[1] * height, -1)
  momentum = padded[:, :rows, :columns].reshape(view.shape)
  tiles = np.asarray(view.to_tiles(momentum, view.tile(_SIDE)))
  return np.asarray(fft.dctn(tiles, **_DCT)).reshape(-1)


def _description(x: np.ndarray) -> str:
  return f'{x.dtype}{list(x.shape)}'
