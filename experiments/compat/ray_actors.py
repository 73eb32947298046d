"""`experiments.servers.actors`: a worker and a server for programs with their own driver."""

from __future__ import annotations

import os
import pathlib
import re
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from experiments.compat import ray_program as program
from jax_dsgd import checkpoint, servers, simulation
from jax_dsgd._internal import paths
from jax_dsgd.trainer.tasks import traces

# A worker's state between two computations.
WorkerAndShard = tuple[servers.WorkerState, servers.ShardState]


class Message(NamedTuple):
  """What the server sends to a worker: an encoded answer, and the server's version."""

  content: Any
  version: Any


class Worker:
  """Computes local steps.

  It keeps no state between calls, so that a worker that died can be replaced by
  a new one.
  """

  def __init__(self, settings: Mapping[str, Any], index: int):
    self._functions = program.program(settings)
    self._index: Any = np.int32(index)
    self._steps: Any = np.int32(settings['local_steps'][index])
    self._examples: Any = np.int32(settings['batch_size'])
    self._delay = settings['delays'][index] * settings['local_steps'][index]

  def compute(
    self, state: WorkerAndShard, message: Message
  ) -> tuple[tuple[float, int], Any, WorkerAndShard]:
    """Receives a message and computes the next push.

    Returns:
      The seconds that it took with the id of this process, the payload to push,
      and the new state.
    """
    start = time.monotonic()
    worker, shard = state
    worker = self._functions.receive(
      worker, self._index, message.content, message.version
    )
    work = servers.Work(
      worker=self._index,
      shard=self._index,
      count=shard.count,
      examples=self._examples,
    )
    payload, worker, shard = self._functions.compute(
      worker, shard, work, self._steps
    )
    payload, state = jax.device_get((payload, (worker, shard)))
    time.sleep(self._delay)
    return (time.monotonic() - start, os.getpid()), payload, state


class Server:
  """Applies pushes, answers them, and keeps the trace and the checkpoints."""

  def __init__(self, settings: Mapping[str, Any], workdir: str):
    """Continues from the newest checkpoint in the workdir, if there is one."""
    self._functions = program.program(settings)
    self._settings = settings
    self._workdir = paths.of(workdir)
    self._checkpoints = checkpoint.Checkpoints(self._workdir / 'checkpoints')
    method = self._functions.method
    params = self._functions.params
    count = settings['workers']
    self._initial = jax.device_get(servers.init_server(method, params))
    state = (
      self._initial,
      [servers.init_worker(method, params)] * count,
      [servers.init_shard(method, params)] * count,
    )
    self._events: list[dict[str, Any]] = []
    step = self._checkpoints.latest_step()
    if step is not None:
      state = self._checkpoints.restore(jax.tree.map(jnp.asarray, state))
      path = self._trace_path(step)
      if not path.exists():  # The trainer has finished this run.
        path = self._workdir / traces.FILE
      self._events = _events(simulation.EventTrace.load(path, workers=count))

    # Each worker is kept as it was at its last push, and as it was after the
    # pull that followed.
    self.state, self._pushed, self._shards = jax.device_get(state)
    self._pulled = list(self._pushed)
    earlier_seconds = self._events[-1]['seconds'] if self._events else 0.0
    self._start_time = time.monotonic() - earlier_seconds

  def restored(self) -> tuple[int, int, list[WorkerAndShard]]:
    """Returns the id of this process, the pushes applied so far, and the state of each worker."""
    states = list(zip(self._pushed, self._shards, strict=True))
    return os.getpid(), int(self.state.version), states

  def pull(self, index: int) -> tuple[int, Message]:
    """Returns the version and an answer, for a worker that starts or restarts.

    If its last pull led to no push, that pull is removed from the trace, as if
    the worker had started only now. A worker that has never pushed starts with
    the initial parameters, which all workers pull at time 0.
    """
    events = [
      e for e, event in enumerate(self._events) if event['worker'] == index
    ]
    last = self._events[events[-1]] if events else None
    starts_at_zero = (
      last is not None and not last['pushes'] and last['seconds'] == 0
    )
    if starts_at_zero:
      return int(self.state.version), self._answer(index, self._initial)

    if last is not None and last['pushes']:
      last['pulls'] = False
    elif last is not None:
      del self._events[events[-1]]
    seconds = 0.0 if last is None else self._seconds()
    self._record(worker=index, seconds=seconds, started=seconds, pulls=True)
    return int(self.state.version), self._answer(index, self.state)

  def push(self, index: int, payload: Any, spent: float) -> tuple[int, Message]:
    """Applies a push that took a worker `spent` seconds; returns the new version and the answer."""
    worker = self._pulled[index]
    staleness = int(self.state.version - worker.version)
    state = self._functions.apply(self.state, worker, np.int32(index), payload)
    self.state = jax.device_get(state)
    self._pushed[index] = worker
    answer = self._answer(index, self.state)
    seconds = self._seconds()
    self._record(
      worker=index,
      seconds=seconds,
      started=max(seconds - spent, 0.0),
      pushes=True,
      pulls=True,
      staleness=staleness,
      steps=self._settings['local_steps'][index],
      examples=self._settings['batch_size'],
    )
    return int(self.state.version), answer

  def save(self, *states: WorkerAndShard) -> None:
    """Saves the run, with the states that the workers had after their last pushes.

    Raises:
      FloatingPointError: a parameter that is not finite.
    """
    version = int(self.state.version)
    if not all(
      np.isfinite(leaf).all() for leaf in jax.tree.leaves(self.state.params)
    ):
      raise FloatingPointError(
        f'the model is not finite after {version} pushes'
      )
    workers = [worker for worker, _ in states]
    shards = [shard for _, shard in states]

    # Write the trace first: a checkpoint without its trace could not be
    # restored. Of the older traces only that of the newest checkpoint is still
    # needed.
    newest = self._checkpoints.latest_step()
    folder = self._trace_path(version).parent
    for name in paths.entries(folder):
      if re.fullmatch(r'\d+\.npz', name) and name != f'{newest}.npz':
        (folder / name).unlink()
    self.trace().save(self._trace_path(version))
    self._checkpoints.save(
      version, jax.tree.map(jnp.asarray, (self.state, workers, shards))
    )

  def finish(self) -> dict[str, Any]:
    """Waits for the last checkpoint, writes the trace, and returns the measures of the model."""
    self._checkpoints.close()
    trace = self.trace()
    trace.save(self._workdir / traces.FILE)
    push_bytes, answer_bytes = servers.message_bytes(
      self._functions.method, self._functions.params
    )
    return {
      'seconds': float(trace.seconds[-1]),
      'staleness': float(trace.staleness[trace.pushes].mean()),
      'bytes_sent': float(trace.link_bytes(push_bytes, answer_bytes).mean()),
      **self._functions.measures(self.state.params),
    }

  def trace(self) -> simulation.EventTrace:
    """Returns the trace so far."""
    columns: Any = {
      name: [event[name] for event in self._events]
      for name in traces.EVENT_COLUMNS
    }
    return simulation.EventTrace(**columns, workers=self._settings['workers'])

  def _answer(self, index: int, state: servers.ServerState) -> Message:
    """Answers a worker, and remembers what it has pulled."""
    answer = self._functions.answer(state, self._pushed[index], np.int32(index))
    payload, self._pulled[index] = jax.device_get(answer)
    return Message(payload, state.version)

  def _record(self, *, worker: int, **event: Any) -> None:
    defaults = {
      'pushes': False,
      'pulls': False,
      'staleness': 0,
      'steps': 0,
      'examples': 0,
    }
    self._events.append(
      {**defaults, 'worker': worker, 'shard': worker, **event}
    )

  def _seconds(self) -> float:
    return time.monotonic() - self._start_time

  def _trace_path(self, step: int) -> pathlib.Path:
    folder = self._workdir / 'traces'
    paths.make_folder(folder)
    return folder / f'{step}.npz'


def _events(trace: simulation.EventTrace) -> list[dict[str, Any]]:
  """Returns the events of a trace, each as a dict of Python values."""
  columns = {
    name: getattr(trace, name).tolist() for name in traces.EVENT_COLUMNS
  }
  return [
    {name: columns[name][e] for name in columns}
    for e in range(len(trace.seconds))
  ]
