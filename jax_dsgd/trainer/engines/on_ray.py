"""Runs a config under a policy on real processes. Only this process writes the workdir."""

from __future__ import annotations

import contextlib
import functools
import signal
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import ml_collections
import numpy as np
from absl import logging
from jax.extend import backend

from jax_dsgd import actors, simulation
from jax_dsgd._internal import leaves
from jax_dsgd.trainer.assembly import build, fields, jobs, pins
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.engines import lifecycle
from jax_dsgd.trainer.results import inputs, weights, workdirs
from jax_dsgd.trainer.tasks import sampling, traces

_RESUME = 'the same command resumes from the last checkpoint'


@contextlib.contextmanager
def in_one_line() -> Iterator[None]:
  """Turns the errors of `actors` into those of a config."""
  try:
    with errors.config_errors():
      yield
  except actors.LostError as error:
    raise errors.TransientError(f'{error}; {_RESUME}') from error


@contextlib.contextmanager
def driver_on_cpu() -> Iterator[None]:
  """Keeps JAX from taking the accelerators of this machine, which actors need."""
  # Every public way to ask would take them.
  from jax._src import xla_bridge

  platforms = jax.config.values['jax_platforms']
  if xla_bridge.backends_are_initialized() or platforms == 'cpu':
    if platforms != 'cpu' and jax.default_backend() != 'cpu':
      logging.warning(
        'this process already holds accelerators that actors may need: call '
        "jax.config.update('jax_platforms', 'cpu') before any other JAX function"
      )
    yield
    return
  jax.config.update('jax_platforms', 'cpu')
  try:
    yield
  finally:
    jax.config.update('jax_platforms', platforms)
    backend.clear_backends()


def pool_of(
  settings: Mapping[str, Any], address: str | None = None
) -> actors.Ray:
  """Returns the pool of a config."""
  return actors.Ray(
    address or settings['address'],
    resources=settings['resources'],
    timeout=settings['timeout'],
    restarts=settings['restarts'],
  )


def run(
  config: ml_collections.ConfigDict, workdir: str, *, address: str | None = None
) -> dict[str, Any]:
  """Trains, resumes a run, or finds it finished.

  Args:
    config: a config with `runtime='ray'`.
    workdir: the folder of the run, which actors need not see.
    address: replaces `config.address`.

  Returns:
    The summary, as in `summary.json`.

  Raises:
    errors.ConfigError: a wrong field, a workdir of another config, a foreign file
      with a name that the run needs, or a lost process.
    FloatingPointError: a loss that is not finite.
    errors.StoppedError: the run was told to end, and has saved its step.
  """
  folder = workdirs.Workdir(workdir, config.to_dict())
  settings = _settings(folder.config)
  summary = lifecycle.finished(folder)
  if summary is not None:
    return summary
  settings = pins.pinned(settings, folder)
  setup = jobs.setup(settings)
  fields.warn_of_unused(settings, 'ray')
  lifecycle.require_free(setup.experiment, folder, 'ray')
  with in_one_line(), contextlib.ExitStack() as stack:
    output = _Output(setup, folder, stack)
    with pool_of(settings, address) as pool:
      done = actors.train(
        functools.partial(jobs.job, settings),
        setup.policy,
        steps=settings['steps'] // setup.period,
        pool=pool,
        cluster=setup.cluster,
        records=output.records(),
      )
    return output.finish(done)


def check(config: ml_collections.ConfigDict, workdir: str) -> str:
  """Replays the trace of a finished run, and compares the parameters bit for bit.

  Returns:
    One sentence that confirms that they are equal.

  Raises:
    errors.ConfigError: the run is not finished, or the parameters differ.
  """
  settings = _settings(config.to_dict())
  if workdirs.Workdir(workdir, config.to_dict()).finished() is None:
    raise errors.ConfigError(
      f'{workdir} must hold a finished run of this config to replay'
    )
  job = jobs.job(inputs.applied(settings, inputs.read(workdir)))
  with errors.config_errors():
    trace = traces.load(workdir)
    expected = weights.into(job.params, weights.of_run(workdir))
    replayed = actors.replay(job, trace)
  differences = jax.tree.map(
    lambda x, y: np.abs(x - y).max(initial=0), expected, replayed
  )
  if difference := np.max(jax.tree.leaves(differences)):
    raise errors.ConfigError(
      f'{trace} must give the parameters of the run, got a difference of {difference}'
    )
  return f'{trace} gives the parameters of the run, bit for bit'


def _settings(config: Mapping[str, Any]) -> dict[str, Any]:
  """Returns the checked fields of a config, as they run on Ray."""
  settings = schema.completed(config)
  fields.check(settings)
  if settings['runtime'] != 'ray':
    raise errors.ConfigError(
      f"config.runtime must be 'ray', got {settings['runtime']!r}"
    )
  fields.require_engine(settings, 'ray')
  algorithm = settings['algorithm']
  if algorithm['name'] == 'decoupled_diloco' and 'fragments' not in algorithm:
    logging.warning(
      'on Ray, decoupled_diloco merges the whole model once per round (fragments=None), since '
      'a quorum is known only then; async_decoupled_diloco streams fragments'
    )
    settings['algorithm'] = {**algorithm, 'fragments': None}
  return settings


class _Output:
  """The workdir of a run. A new one is created only once all actors are ready."""

  def __init__(
    self,
    setup: jobs.Setup,
    workdir: workdirs.Workdir,
    stack: contextlib.ExitStack,
  ):
    self._setup = setup
    self._settings = setup.experiment.config
    self._workdir = workdir
    self._stack = stack
    self._writer: Any = None
    self._stops = threading.Event()
    self._is_new = workdir.stored_config() is None
    if not self._is_new:
      stack.enter_context(workdir.locked())

  def records(self) -> actors.Records:
    """Returns the config's intervals in rounds, and the hooks that write."""
    intervals = {
      name: -(-self._settings[name] // self._setup.period)
      for name in ('log_every', 'eval_every', 'checkpoint_every')
    }
    return actors.Records(
      self._workdir.path,
      **intervals,
      on_start=self._start,
      on_log=self._log,
      on_save=lambda: self._writer.flush(),
      should_stop=self._stops.is_set,
    )

  def finish(self, done: actors.Run) -> dict[str, Any]:
    """Writes the figure and the summary, which marks the run as finished."""
    steps = self._settings['steps']
    if self._stops.is_set() and self._writer.last.get('step') != steps:
      raise errors.StoppedError(f'stopped and saved; {_RESUME}')
    trace = done.trace
    job = self._setup.job
    summary = {**self._writer.last, 'restarts': done.restarts}
    if 'test_loss' not in summary and job.evaluate:  # No step was left to do.
      summary |= job.evaluate(done.params)
    summary['seconds'] = float(trace.seconds[-1])
    if isinstance(trace, simulation.EventTrace):
      summary['staleness'] = float(trace.staleness[trace.pushes].mean())
    experiment = self._setup.experiment
    task = experiment.task
    text = None
    if (count := self._settings['sample_tokens']) and sampling.can_sample(task):
      frozen = experiment.frozen()
      text = sampling.of_model(task, done.params, frozen, count=count)
    return lifecycle.finish(
      experiment, self._workdir, summary, sample=text, timed=True
    )

  def _require_same_frozen(self) -> None:
    """Actors have no workdir, so they read the frozen leaves from their origin again."""
    stored = weights.stored(self._workdir.path, weights.FROZEN)
    now = leaves.by_name(self._setup.experiment.frozen()) if stored else {}
    loaded = self._setup.experiment.task.weights() if stored else {}
    for name in now.keys() & stored.keys() & loaded.keys():
      if not np.array_equal(now[name], stored[name]()):
        raise errors.ConfigError(
          f'the weights that {self._workdir.path} began with must be unchanged to resume under a '
          f'policy, but {name} differs'
        )

  def _start(self, round_: int) -> None:
    experiment = self._setup.experiment
    tracker = build.construct(self._settings, 'tracker', {})
    if self._is_new:
      self._stack.enter_context(self._workdir.locked())
    start = round_ * self._setup.period
    lifecycle.prepare(experiment, self._workdir, start, experiment.frozen)
    if start:
      self._require_same_frozen()
    title = lifecycle.title(experiment)
    writer = self._workdir.start(start, title=title, tracker=tracker)
    self._writer = self._stack.enter_context(writer)
    if threading.current_thread() is threading.main_thread():
      for number in (signal.SIGINT, signal.SIGTERM):
        before = signal.signal(number, self._stop)
        self._stack.callback(signal.signal, number, before)

  def _stop(self, *signal_and_frame: object) -> None:
    """Saves after the next step; a second signal ends the run at once."""
    if self._stops.is_set():
      raise errors.StoppedError(f'stopped; {_RESUME}')
    self._stops.set()

  def _log(self, line: Mapping[str, float]) -> None:
    values = {**line, 'bytes_on_link': line['bytes_sent']}
    self._writer.write(int(values.pop('step')) * self._setup.period, values)
