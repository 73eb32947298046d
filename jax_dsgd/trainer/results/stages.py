"""Reads a model from the checkpoint of pipelines, which stores it layer by layer."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Mapping

import numpy as np

_Read = Callable[[], np.ndarray]
_LEAF = re.compile(
  r'(?:first|last|shared|layer_(\d+))/(?:params|frozen)/\w+(?:/(.*))?'
)


def model_of(saved: Mapping[str, _Read]) -> dict[str, _Read]:
  """Returns the readers of the whole model's leaves; none for another checkpoint."""
  pieces: dict[str, dict[int, _Read]] = {}
  for name, read in saved.items():
    if found := _LEAF.fullmatch(name):
      pieces.setdefault(found[2] or '', {})[int(found[1] or 0)] = read
  return {name: functools.partial(_joined, x) for name, x in pieces.items()}


def _joined(layers: dict[int, _Read]) -> np.ndarray:
  arrays = [layers[i]() for i in sorted(layers)]
  return np.concatenate(arrays) if len(arrays) > 1 else arrays[0]
