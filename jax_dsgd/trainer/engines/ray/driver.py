"""Runs a parameter server and its workers as processes that never wait for each other, with Ray.

Between a push and its answer only payloads are sent. The state of a worker is
sent only if the worker restarts or a checkpoint is saved.
"""

from __future__ import annotations

import importlib
import os
import time
import warnings
from typing import Any, NamedTuple

import jax
import ml_collections
import numpy as np
from absl import logging

import jax_dsgd
from jax_dsgd import paths, simulation
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.engines.ray import actors, program
from jax_dsgd.trainer.results import metrics
from jax_dsgd.trainer.tasks import traces

_ROOT = os.path.dirname(os.path.dirname(jax_dsgd.__file__))
_CONTINUE = 'the same command continues from the last checkpoint'


class LostError(errors.ConfigError):
  """A process died or does not answer: one line that names it, and what to do."""


class _Computation(NamedTuple):
  """References to the results of `actors.Worker.compute`, which a worker is computing."""

  report: Any  # the seconds that it took, and the id of the process
  payload: Any
  state: Any


class _Driver:
  """Starts the server and the workers, passes on their messages, and restarts lost workers.

  Payloads and states go from process to process; the driver has only references
  to them.
  """

  def __init__(self, ray: Any, settings: dict[str, Any], workdir: str):
    count = settings['workers']
    self._ray = ray
    self._settings = settings
    self._server = self._start_actor(actors.Server, settings, workdir)
    self._workers = [
      self._start_actor(actors.Worker, settings, k) for k in range(count)
    ]
    # By worker, the longest pending first
    self._pending: dict[int, _Computation] = {}
    self._since = [0.0] * count  # when each worker began to compute
    self._processes = [0] * count
    self.restarts = [0] * count

    process, self._version, states = self._ask('restored')[0]
    if self._version > settings['steps']:
      raise errors.ConfigError(
        f'config.steps must be >= {self._version}, the push that {workdir} is at, '
        f'got {settings["steps"]}'
      )
    logging.info(
      'the server is process %d, and starts at push %d', process, self._version
    )
    self._states = [ray.put(state) for state in states]

  def run(self) -> dict[str, Any]:
    """Runs to the last push, and returns the measures of the model."""
    for worker in range(self._settings['workers']):
      self._pull(worker)
    while self._version < self._settings['steps']:
      # Wait for the next push, or a second.
      reports = {
        computation.report: worker
        for worker, computation in self._pending.items()
      }
      ready, _ = self._ray.wait(list(reports), timeout=1.0)
      for report in ready:
        self._push(reports[report])
      self._restart_silent_worker()
    return self._ask('finish')[0]

  def _push(self, worker: int) -> None:
    """Passes a finished computation on to the server, and its answer to the worker."""
    computation = self._pending.pop(worker)
    try:
      spent, process = self._ray.get(computation.report)
    except self._ray.exceptions.RayActorError:
      self._restart(worker, 'died')
      return
    if process != self._processes[worker]:
      self._processes[worker] = process
      logging.info('worker %d is process %d', worker, process)

    self._version, answer = self._ask(
      'push', worker, computation.payload, spent, returns=2
    )
    self._states[worker] = computation.state
    steps = self._settings['steps']
    if (
      self._version % self._settings['checkpoint_every'] == 0
      or self._version == steps
    ):
      self._ask('save', *self._states)
      logging.info(
        'push %d/%d, restarts %d', self._version, steps, sum(self.restarts)
      )
    self._compute(worker, answer)

  def _pull(self, worker: int) -> None:
    """Lets a worker that starts or restarts continue from its last push, with a new answer."""
    _, answer = self._ask('pull', worker, returns=2)
    self._compute(worker, answer)

  def _compute(self, worker: int, message: Any) -> None:
    compute = self._workers[worker].compute.options(num_returns=3)
    self._pending[worker] = _Computation(
      *compute.remote(self._states[worker], message)
    )
    self._since[worker] = time.monotonic()

  def _restart_silent_worker(self) -> None:
    patience = self._settings['patience']
    for worker in self._pending:
      if time.monotonic() - self._since[worker] > patience:
        self._restart(worker, f'did not answer within {patience:g} s')
        return  # the others are checked after the next push

  def _restart(self, worker: int, reason: str) -> None:
    self.restarts[worker] += 1
    most = self._settings['restarts']
    if self.restarts[worker] > most:
      raise LostError(
        f'worker {worker} {reason}, after {most} restarts (config.restarts); {_CONTINUE}'
      )
    logging.warning('worker %d %s, and is restarted', worker, reason)
    self._ray.kill(self._workers[worker])
    self._pending.pop(worker, None)
    self._workers[worker] = self._start_actor(
      actors.Worker, self._settings, worker
    )
    self._pull(worker)

  def _start_actor(self, kind: type, *args: Any) -> Any:
    actor = self._ray.remote(kind).options(
      num_cpus=1, scheduling_strategy='SPREAD'
    )
    return actor.remote(*args)

  def _ask(self, name: str, *args: Any, returns: int = 1) -> tuple[Any, ...]:
    """Calls a method of the server.

    Returns:
      The first result of the method, and references to its other results.
    """
    method = getattr(self._server, name).options(num_returns=returns)
    references = method.remote(*args)
    first, *others = [references] if returns == 1 else references
    patience = self._settings['patience']
    try:
      return self._ray.get(first, timeout=patience), *others
    except self._ray.exceptions.GetTimeoutError as error:
      raise LostError(
        f'the server did not answer {name!r} within {patience:g} s (config.patience); {_CONTINUE}'
      ) from error
    except self._ray.exceptions.RayActorError as error:
      raise LostError(
        f'the server died before it answered {name!r}; {_CONTINUE}'
      ) from error


def run(
  config: ml_collections.ConfigDict, workdir: str, *, address: str
) -> dict[str, Any]:
  """Runs, continues a run, or finds it finished.

  Args:
    config: a config with the fields of `configs/asynchronous.py`.
    workdir: a folder that the server can write to; created if it does not
      exist.
    address: the address of a Ray cluster, or 'local'.

  Returns:
    The summary, as in `summary.json`.

  Raises:
    errors.ConfigError: a wrong field, a workdir of another config, Ray is
      missing, or a process is lost.
    FloatingPointError: a model that is not finite.
  """
  settings = config.to_dict()
  summary = metrics.finished(workdir, settings)
  if summary is not None:
    return summary
  program.program(settings)  # refuses a wrong config before anything is written
  ray = _import_ray()
  with metrics.locked(workdir):
    return _run(ray, settings, str(paths.absolute(workdir)), address)


def _run(
  ray: Any, settings: dict[str, Any], workdir: str, address: str
) -> dict[str, Any]:
  """Starts the processes, runs to the last push, and writes the summary."""
  metrics.save_config(workdir, settings)
  _connect(ray, address, workers=settings['workers'])
  try:
    driver = _Driver(ray, settings, workdir)
    measures = driver.run()
  except ray.exceptions.RayTaskError as error:
    # Ray wraps the error of an actor into its whole traceback.
    if isinstance(error.cause, FloatingPointError):
      raise error.cause from error
    raise
  finally:
    ray.shutdown()
  summary = {
    **measures,
    'steps': settings['steps'],
    'restarts': sum(driver.restarts),
  }
  metrics.save(workdir, metrics.SUMMARY, summary)
  return summary


def check(config: ml_collections.ConfigDict, workdir: str) -> str:
  """Replays the trace of a finished run, and compares the parameters bit for bit.

  Returns:
    One sentence that confirms that they are equal.

  Raises:
    errors.ConfigError: the run is not finished, or the parameters differ.
  """
  settings = config.to_dict()
  if metrics.finished(workdir, settings) is None:
    raise errors.ConfigError(
      f'{workdir} must hold a finished run of this config to replay'
    )
  trace = simulation.EventTrace.load(os.path.join(workdir, traces.FILE))
  expected = jax.tree.leaves(actors.Server(settings, workdir).state.params)
  replayed = jax.tree.leaves(program.replay(settings, trace).params)
  pairs = list(zip(expected, replayed, strict=True))
  if any(x.tobytes() != y.tobytes() for x, y in pairs):
    difference = max(float(np.abs(x - y).max()) for x, y in pairs)
    raise errors.ConfigError(
      f'{trace} must give the parameters of the run, got a difference of {difference}'
    )
  return f'{trace} gives the parameters of the run, bit for bit'


def _connect(ray: Any, address: str, *, workers: int) -> None:
  """Connects to a Ray cluster, or starts one here that has a core per process."""
  if address == 'local':
    options: dict[str, Any] = {
      'num_cpus': workers + 1,
      'include_dashboard': False,
    }
  else:
    options = {'runtime_env': {'env_vars': {'PYTHONPATH': _ROOT}}}
  with warnings.catch_warnings():
    # Python warns of a fork beside the threads of JAX. This fork only precedes
    # an exec.
    warnings.filterwarnings(
      'ignore', message=r'os\.fork\(\) was called', category=RuntimeWarning
    )
    try:
      ray.init(address, log_to_driver=False, logging_level='ERROR', **options)
    except (ConnectionError, ValueError) as error:
      text = ' '.join(str(error).split())
      raise errors.ConfigError(
        f'--address must be that of a running Ray cluster, got {address!r}: {text}'
      ) from error


def _import_ray() -> Any:
  with errors.config_errors():
    extras.require('async')
  return importlib.import_module('ray')
