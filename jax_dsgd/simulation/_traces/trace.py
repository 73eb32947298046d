"""Traces: the schedule of a run, as arrays that a replay reads."""

from __future__ import annotations

import dataclasses
import os
import zipfile
from typing import Any, ClassVar, Self

import numpy as np

from jax_dsgd._internal import checks, paths
from jax_dsgd._internal.formats import stored


class Trace:
  """What both kinds of traces share: columns of exact dtypes, and one .npz file."""

  dtypes: ClassVar[dict[str, str]]  # of each column
  seconds: np.ndarray

  def _freeze(self) -> None:
    """Converts the columns to read-only arrays of their dtypes, if no value is lost."""
    kind = type(self).__name__
    for name, dtype in self.dtypes.items():
      original = np.asarray(getattr(self, name))
      message = f'{kind}: {name} must be {dtype}, got {original.dtype}'
      if original.dtype.kind not in 'biuf':
        raise ValueError(message)
      with np.errstate(invalid='ignore'):  # nan as an integer: refused below
        array = original.astype(dtype)
      # Weights may be rounded to float32; nothing else may change.
      if dtype != 'float32' and not np.array_equal(
        array, original, equal_nan=True
      ):
        raise ValueError(message)
      array.setflags(write=False)
      object.__setattr__(self, name, array)

  def _require(self, name: str, wrong: np.ndarray, rule: str) -> None:
    """Raises `ValueError` for the first entry of a column that breaks a rule."""
    where = f'{type(self).__name__}: {name}'
    checks.entries(where, getattr(self, name), wrong, rule)

  def _check_times(self) -> None:
    seconds = self.seconds
    wrong = ~np.isfinite(seconds) | (np.diff(seconds, prepend=0.0) < 0)
    self._require('seconds', wrong, 'not decrease')

  def save(self, path: str | os.PathLike[str]) -> None:
    """Writes the trace to one .npz file of exactly this name."""
    fields = {name: getattr(self, name) for name in _field_names(self)}
    with paths.replacing(path) as file:
      np.savez_compressed(
        file, kind=np.array(type(self).__name__), format=stored.FORMAT, **fields
      )

  @classmethod
  def load(
    cls, path: str | os.PathLike[str], *, workers: int | None = None
  ) -> Self:
    """Reads a trace that `save` wrote.

    Args:
      path: the file.
      workers: the number of workers that the trace must have; None for any.

    Raises:
      ValueError: the file is not a trace, or a trace of another kind, dtype or
        number of workers, or not valid.
    """
    source = paths.with_data(paths.of(path))
    try:
      with (
        source.open('rb') as stream,
        np.load(stream, allow_pickle=False) as file,
      ):
        arrays = {name: file[name] for name in file.files}
    except (zipfile.BadZipFile, ValueError, EOFError, AttributeError):
      raise ValueError(
        f'{path} must be a file of {cls.__name__}.save, got another file'
      ) from None

    # Check that the arrays are those of this kind of trace.
    kind = str(arrays.pop('kind', 'a file without a kind'))
    if kind != cls.__name__:
      raise ValueError(f'{path} must hold one {cls.__name__}, got {kind}')
    if 'format' in arrays:
      stored.require_known(path, int(arrays.pop('format')))
    else:
      arrays = stored.upgrade_trace(kind, arrays)
    names = _field_names(cls)
    if sorted(arrays) != sorted(names):
      raise ValueError(
        f'{path} must hold {", ".join(names)}, got {", ".join(sorted(arrays))}'
      )
    for name, dtype in cls.dtypes.items():
      if arrays[name].dtype != dtype:
        raise ValueError(
          f'{path}: {name} must be {dtype}, got {arrays[name].dtype}'
        )

    fields = {
      name: array if array.ndim else array.item()
      for name, array in arrays.items()
    }
    trace: Any = cls(**fields)
    if workers is not None and trace.workers != workers:
      raise ValueError(
        f'{path} must have {workers} workers, got {trace.workers}'
      )
    return trace


def describe(trace: Any, unit: str) -> str:
  seconds = trace.seconds
  end = seconds[-1] if seconds.size else 0
  kind = type(trace).__name__
  return (
    f'{kind}({unit}={seconds.size}, workers={trace.workers}, seconds={end:g})'
  )


def _field_names(trace: Any) -> list[str]:
  return [field.name for field in dataclasses.fields(trace)]
