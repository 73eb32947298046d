"""The formats of what releases store, and the migrations of their traces and metrics.

Format 1 is that of release 60c01fe, and format 2 that of 838597a. Neither is
marked. Format 3 is that of 0bd8b73, and format 4 lasted up to 31f84971. Format 5
is that of 849b53c3. Migrations happen in memory while a file is read.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

FORMAT = 6


def stamp() -> dict[str, int | str]:
  """Returns what a workdir or checkpoint records of its writer. Readers test only the format."""
  return {'format': FORMAT, 'version': sys.modules['jax_dsgd'].__version__}


def shape_in(description: str) -> tuple[int, ...]:
  """Returns the shape of a described leaf, such as 'float32[8, 4]'."""
  return tuple(json.loads(description[description.index('[') :]))


def require_known(where: object, version: int) -> None:
  """Raises `ValueError` for a format that a later release has written."""
  if version > FORMAT:
    raise ValueError(
      f'{where} has format {version}, and this version reads up to {FORMAT}: upgrade jax-dsgd'
    )


def upgrade_trace(
  kind: str, arrays: Mapping[str, np.ndarray]
) -> dict[str, np.ndarray]:
  """Adds the columns that rounds of format 1 lack: equal batches, and whole models."""
  if kind != 'RoundTrace' or arrays.keys() & {'active', 'examples', 'tier'} != {
    'active'
  }:
    return dict(arrays)
  ones = arrays['active'].astype(np.int32)
  return {**arrays, 'examples': ones, 'tier': np.zeros_like(ones)}


def upgrade_metrics(line: dict[str, Any]) -> dict[str, Any]:
  """Completes a log step of format 1, which counted neither link bytes nor compilation."""
  if 'step' in line and 'bytes_sent' in line:
    return {'bytes_on_link': None, 'compile_seconds': 0.0} | line
  return line


def table_options(
  saved: Mapping[str, Any], config: Mapping[str, Any]
) -> set[str]:
  """Returns the fields that a run of format 2 may add, to say how its table was read.

  That release guessed where a table is ambiguous, and this one asks.
  """
  if saved.get('dataset.name') != 'arrays':
    return set()
  options = ('categorical', 'decimal', 'delimiter', 'header', 'regression')
  return {f'dataset.{x}' for x in options} & (config.keys() - saved.keys())


def ignored_fields(saved: Mapping[str, Any], has_checkpoints: bool) -> set[str]:
  """Returns the fields that a stored run ignored, so that they may differ."""
  # Up to format 3, a simulated parameter server saved no checkpoints.
  if saved.get('cluster') is not None and not has_checkpoints:
    return {'eval_every', 'checkpoint_every', 'evaluation'}
  return set()


def has_optax_muon(saved: Mapping[str, Any], version: int) -> bool:
  """Whether `muon` is optax's in a stored config, which may be a copy without its format."""
  return version <= 3 and 'new_schedule' not in saved
