"""Cuts a model into the fragments of streaming DiLoCo, for a config."""

from __future__ import annotations

import fnmatch
from collections.abc import Callable, Sequence

import jax


def by_name(
  patterns: Sequence[str],
) -> Callable[[str, jax.ShapeDtypeStruct], list[int]]:
  """Returns the argument `fragment` of `algorithms.streaming_diloco`.

  A leaf is in the fragment of the first pattern that matches its name. Scanned
  layers share their leaves, so a fragment is a kind of matrix in all layers.

  >>> fragment = by_name(['*/mlp_*', '*'])
  >>> fragment('blocks/mlp_in/kernel', None), fragment('embed/embedding', None)
  ([0], [1])
  """
  if isinstance(patterns, str):
    raise ValueError(f'by_name: patterns must be a list, got {patterns!r}')

  def fragment(path, shape):
    return [i for i, x in enumerate(patterns) if fnmatch.fnmatchcase(path, x)][
      :1
    ]

  return fragment
