"""The workdir of a run: checkpoints, and the journal from which the policy's state follows.

`journal.npz` holds what the scheduler was told. It only grows, and `marks` says how
long it was at each checkpoint, so one file serves all of them.
"""

from __future__ import annotations

import contextlib
import functools
import os
import zipfile
import zlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import checkpoint, servers, simulation
from jax_dsgd._internal import leaves, paths
from jax_dsgd._internal.formats import stored
from jax_dsgd.actors._policies import drivers
from jax_dsgd.actors._shared import speeds

_JOURNAL = 'journal.npz'


class Store(contextlib.ExitStack):
  """Saves and resumes a driver. It creates nothing before the first save.

  Attributes:
    step: that of the newest checkpoint; 0 without one.
    pace: [W], what the policy first believed of the workers; None in a new run.
  """

  def __init__(self, workdir: str | os.PathLike[str] | None, run: str):
    """Reads a workdir, which must be that of the run with this description."""
    super().__init__()
    self._folder: Any = workdir and paths.absolute(workdir)
    self._run = run
    # By step: the length of the journal, and the bytes sent and received
    self._marks: dict[int, list[float]] = {}
    self._journal = np.zeros(0)
    self.step = 0
    self.pace: np.ndarray | None = None
    if workdir and paths.entries(self._folder / 'checkpoints'):
      self.step = self._checkpoints.latest_step() or 0
    if self.step:
      self._read_journal()

  def resume(self, driver: Any) -> None:
    """Brings a new driver to the newest checkpoint, and starts its clock."""
    flow = driver.flow
    seconds = 0.0
    if self.step:
      length, *flow.nbytes[:] = self._marks[self.step]
      driver.restore(self._journal[: int(length)])
      like = jax.tree.map(jnp.asarray, flow.snapshot())
      trace = driver.trace()
      flow.restore(jax.device_get(self._checkpoints.restore(like)), trace)
      if np.isnan(flow.nbytes).any():  # Formats 1 and 2 stored no byte counts.
        job = flow.program.job
        sizes = servers.message_bytes(job.method, job.params)
        flow.nbytes[:] = trace.pushes.sum() * np.array(sizes)
      seconds = float(trace.seconds[-1])
    flow.pool.start_clock(seconds)

  def save(self, step: int, driver: Any) -> None:
    """Saves a step. Raises `FloatingPointError` for a state that is not finite."""
    if not self._folder:
      return
    snapshot = driver.flow.snapshot()
    model = driver.flow.program.model(driver.flow.pool.get(driver.flow.model()))
    floats = filter(leaves.is_communicated, jax.tree.leaves(model))
    if not all(np.isfinite(x).all() for x in floats):
      raise FloatingPointError(f'the model is not finite at step {step}')

    # The journal goes first: a checkpoint could not be restored without it.
    checkpoints = self._checkpoints
    journal = driver.journal()
    self._marks[step] = [len(journal), *driver.flow.nbytes]
    with paths.replacing(self._folder / _JOURNAL) as file:
      np.savez_compressed(
        file,
        format=stored.FORMAT,
        run=self._run,
        pace=np.asarray(self.pace),
        journal=journal,
        marks=[[k, *mark] for k, mark in self._marks.items() if k <= step],
      )
    checkpoints.save(step, jax.tree.map(jnp.asarray, snapshot))

  def finish(self, trace: Any, cluster: str) -> None:
    """Writes the trace, and the file of the fitted cluster."""
    if self._folder:
      speeds.save_measured(self._folder, trace, cluster)

  @functools.cached_property
  def _checkpoints(self) -> checkpoint.Checkpoints:
    paths.make_folder(self._folder)
    return self.enter_context(
      checkpoint.Checkpoints(self._folder / 'checkpoints')
    )

  def _read_journal(self) -> None:
    path = self._folder / _JOURNAL
    older = self._folder / 'traces' / f'{self.step}.npz'
    if not path.exists() and older.exists():  # Formats 1 and 2
      self._journal = drivers.journal_of(simulation.EventTrace.load(older))
      self._marks[self.step] = [len(self._journal), np.nan, np.nan]
      return
    try:
      with path.open('rb') as stream, np.load(stream) as file:
        arrays = dict(file)
      self._marks = {int(k): mark for k, *mark in arrays['marks'].tolist()}
    except (
      FileNotFoundError,
      EOFError,
      KeyError,
      ValueError,
      zipfile.BadZipFile,
      zlib.error,
    ):
      arrays = {}
    if self.step not in self._marks:
      raise ValueError(
        f'{path} must be the journal of the checkpoint of step {self.step}, but is missing '
        'or damaged: only a run on actors resumes on actors'
      )
    stored.require_known(path, int(arrays['format']))
    if str(arrays['run']) != self._run:
      raise ValueError(
        f'{self._folder} holds a run of {arrays["run"]}, got {self._run}: take another workdir'
      )
    self._journal = arrays['journal']
    self.pace = arrays['pace']
