"""Writes metrics as JSON Lines and TensorBoard events, also where files cannot grow."""

from __future__ import annotations

import json
import pathlib
import tempfile
import time
from collections.abc import Mapping, Sequence
from typing import Any

from jax_dsgd._internal import paths
from jax_dsgd.trainer.results import trackers

_UPLOAD_EVERY = 30  # seconds


class Sink:
  """The metrics files of one run.

  A bucket cannot append, and gcsfuse shows appended lines only after a close. For
  both, the files grow in a local folder and are uploaded whole.

  Args:
    path: the JSON Lines file. Events go beside it.
    lines: what it begins with.
    start: the step after which TensorBoard drops earlier events.
  """

  def __init__(
    self, path: pathlib.Path, lines: Sequence[Mapping[str, Any]], *, start: int
  ):
    self._workdir = path.parent
    self._staging = None
    self._next_upload = 0.0
    if paths.is_object_store(path):
      self._staging = tempfile.TemporaryDirectory()
      path = pathlib.Path(self._staging.name, path.name)
    paths.write_text(path, ''.join(json.dumps(line) + '\n' for line in lines))
    self._file = path.open('a', encoding='utf-8')
    self._events = trackers.TensorBoard()
    self._events.start(str(path.parent), {}, start)

  def add(self, line: Mapping[str, Any], scalars: Mapping[str, float]) -> None:
    """Appends a line, and events for the scalars at its step."""
    self._file.write(json.dumps(line) + '\n')
    self._file.flush()
    self._events.log(line['step'], scalars)
    if time.monotonic() >= self._next_upload:
      self.flush()

  def flush(self) -> None:
    """Uploads the files, if they are staged."""
    if self._staging is None:
      return
    for local in pathlib.Path(self._staging.name).iterdir():
      with paths.replacing(self._workdir / local.name) as file:
        file.write(local.read_bytes())
    self._next_upload = time.monotonic() + _UPLOAD_EVERY

  def close(self) -> None:
    """Closes and uploads the files."""
    self._file.close()
    self._events.close()
    self.flush()
    if self._staging is not None:
      self._staging.cleanup()
