"""Experiment trackers. A config names one of `__all__`, or a function of the user's."""

from __future__ import annotations

import importlib
import secrets
import sys
import tempfile
import time
from collections.abc import Mapping
from typing import Any

from jax_dsgd._internal import paths
from jax_dsgd.trainer import extras, ownership

__all__ = ('Tracker', 'wandb')


class Tracker:
  """Gets the metrics of a run, on process 0. Override what you need."""

  def start(self, workdir: str, config: Mapping[str, Any], step: int) -> None:
    """Begins a run, or resumes it after a step."""

  def log(self, step: int, metrics: Mapping[str, float]) -> None:
    """Records the finite metrics of a log step."""

  def flush(self) -> None:
    """Writes what is buffered."""

  def close(self) -> None:
    """Ends the run, also after an error."""


class TensorBoard(Tracker):
  """Writes event files into a local folder."""

  def start(self, workdir: str, config: Mapping[str, Any], step: int) -> None:
    """Opens a file that hides earlier events after the step."""
    from tensorboardX import event_file_writer

    # `SummaryWriter` would block forever once a write has failed in its thread.
    # Without a suffix, the file would replace one that was opened in the same second.
    suffix = f'.{time.time_ns()}'
    self._events = event_file_writer.EventsWriter(f'{workdir}/events', suffix)
    self._write(step + 1, session_log={'status': 'START'})

  def log(self, step: int, metrics: Mapping[str, float]) -> None:
    """Adds one scalar per metric."""
    values = [{'tag': k, 'simple_value': x} for k, x in metrics.items()]
    self._write(step, summary={'value': values})

  def _write(self, step: int, **content: Any) -> None:
    event = importlib.import_module('tensorboardX.proto.event_pb2').Event
    self._events.write_event(event(wall_time=time.time(), step=step, **content))
    self._events.flush()

  def close(self) -> None:
    """Closes the file."""
    self._events.close()


class _Wandb(Tracker):
  def __init__(self, options: Mapping[str, Any]):
    self._options = dict(options)

  def start(self, workdir: str, config: Mapping[str, Any], step: int) -> None:
    import wandb

    folder = paths.absolute(workdir)
    if 'wandb_id' not in paths.entries(folder):
      ownership.write_text(folder, 'wandb_id', secrets.token_hex(8))
    ownership.claim(folder, 'wandb/')
    defaults = {
      'id': (folder / 'wandb_id').read_text(),
      'resume': 'allow',
      'name': folder.name,
      'dir': tempfile.gettempdir()
      if paths.is_object_store(folder)
      else workdir,
      'config': dict(config),
      'allow_val_change': True,
    }
    try:
      self._run = wandb.init(**defaults | self._options)
    except wandb.Error as error:
      raise ValueError(f'wandb: {error}') from error
    # W&B's own step cannot go back to that of a checkpoint.
    self._run.define_metric('*', step_metric='step')

  def log(self, step: int, metrics: Mapping[str, float]) -> None:
    self._run.log({'step': step, **metrics})

  def close(self) -> None:
    self._run.finish(exit_code=int(sys.exception() is not None))


def wandb(*, project: str = 'jax-dsgd', **options: Any) -> Tracker:
  """Logs to Weights & Biases. A workdir is one run there, however often it resumes.

  Args:
    project: the project.
    **options: further arguments of `wandb.init`, such as `entity` or `mode`.
  """
  extras.require('wandb')
  return _Wandb({'project': project, **options})
