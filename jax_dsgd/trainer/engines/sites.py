"""The engine of transforms on Ray: each worker is a site, and only the driver has the workdir."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np

from jax_dsgd import actors, checkpoint, runtime
from jax_dsgd._internal import intervals, leaves, policy_required
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import ownership
from jax_dsgd.trainer.assembly import build, schedules
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.engines import learner, loop, on_ray, pacing, spmd
from jax_dsgd.trainer.results import inputs, metrics, workdirs
from jax_dsgd.trainer.tasks import iterates, sampling

_LOWER = '{}; lower {}, or set config.skip_nonfinite if such batches are rare'


class Engine(loop.Engine):
  """Drives `actors.Sites`."""

  is_timed = True

  def __init__(self, experiment: build.Experiment):
    super().__init__(experiment)
    self.capacity = pacing.capacity(experiment)
    self._frozen = functools.cache(experiment.frozen)
    self._rows: PyTree = None
    self._is_finished = False

  def frozen(self) -> PyTree:
    return self._frozen()

  def resume_from(self, earlier: Mapping[str, Any]) -> None:
    before = earlier.get('site_data')
    if bool(before) != bool(self.experiment.config['site_data']):
      raise errors.ConfigError(f'config.site_data must be {before} to resume')

  @contextlib.contextmanager
  def connected(self) -> Iterator[None]:
    config = self.experiment.config
    with on_ray.in_one_line(), on_ray.pool_of(config) as pool:
      with _sites(self.experiment, pool, self.frozen()) as self._sites:
        try:
          yield
        except Exception as error:
          if not (failure := self._sites.failure):
            raise
          if isinstance(error, FloatingPointError):
            field = schedules.rate_field(self.experiment.config)
            raise FloatingPointError(_LOWER.format(failure, field)) from error
          raise errors.ConfigError(failure) from error

  def begin(
    self, checkpoints: checkpoint.Checkpoints, writer: metrics.Writer
  ) -> None:
    experiment = self.experiment
    whole_state = experiment.config['whole_state']
    if iterates.needs_state(spmd.row_shapes(experiment)['state']):
      whole_state = True  # The model to export is in each site's own state.
    own: Any = self._sites.learner
    record = inputs.read(writer.workdir)
    own.admit(record.get('sites', {}))

    def on_save():
      writer.flush()
      if own.admitted:
        ownership.claim(writer.workdir, inputs.FILE)
        metrics.save(
          writer.workdir, inputs.FILE, record | {'sites': own.admitted}
        )

    minutes = experiment.config['checkpoint_minutes']
    seconds = experiment.config['checkpoint_seconds']
    self._sites.start(
      checkpoints,
      whole_state=whole_state,
      on_save=on_save,
      checkpoint_seconds=60 * minutes if minutes else seconds,
    )

  def advance(self, fed: Any, count: int) -> None:
    end = fed + count
    evaluates = intervals.is_due(end, 'eval_every', self.experiment.config)
    self._sites.advance(end, settle=evaluates)
    self._is_finished = end == self.experiment.config['steps']

  def batches(self, step: int, count: int) -> float:
    return count * self._sites.batches / self.experiment.config['workers']

  def measure(self, start: int, end: int) -> dict[str, float]:
    line = self._sites.metrics()
    config = self.experiment.config
    drift, method = line.get('client_drift', 0.0), config['algorithm']
    is_vote = method['name'] == 'sign_momentum'
    if is_vote:
      self.monitor.observe_skew(drift, drift, is_vote)
    by_step = [self._sites.losses.pop(step) for step in range(start, end)]
    # A site that is no member stands in with the mean of the others.
    means = [np.mean([*x.values()], dtype=np.float64) for x in by_step]
    losses = [
      [x.get(site, np.nan_to_num(mean)) for site in range(config['workers'])]
      for x, mean in zip(by_step, means, strict=True)
    ]
    return line | {
      'loss': spmd.mean_loss(np.array(losses), start, self.experiment)
    }

  def evaluate(self) -> dict[str, float]:
    return self._sites.evaluate(mean_model=self._is_finished)

  def save(self, checkpoints: checkpoint.Checkpoints, step: int) -> None:
    if step == self.experiment.config['steps']:
      self._rows = self._sites.finish()
    else:
      self._sites.checkpoint()

  def stop(self) -> None:
    self._sites.checkpoint(wait=True)

  def sample(self) -> str | None:
    task = self.experiment.task
    count = self.experiment.config['sample_tokens']
    if not (count and sampling.can_sample(task)):
      return None
    rows = self._rows or self._sites.finish()
    workers = runtime.emulate(len(jax.tree.leaves(rows['params'])[0]))
    return sampling.sample(task, workers, rows, self.frozen(), count=count)

  def finish(self, workdir: str) -> dict[str, Any]:
    trace, _ = self._sites.measured(workdir)
    seconds = float(trace.seconds[-1])
    return {'restarts': self._sites.restarts, 'seconds': seconds}


def policy_need(experiment: build.Experiment) -> str:
  """Traces a step; returns why its method declares that it needs a policy, or ''.

  Raises:
    errors.ConfigError: the shapes show a wrong config, before Ray starts.
  """
  with policy_required.collecting() as reasons:
    spmd.program(experiment, capacity=pacing.capacity(experiment))
  return reasons[0] if reasons else ''


def check(experiment: build.Experiment, workdir: workdirs.Workdir) -> str:
  """Repeats a finished run in this process, with its changes of members.

  Returns:
    One sentence that confirms that the parameters are equal.

  Raises:
    errors.ConfigError: they differ.
  """
  with (
    errors.config_errors(),
    workdir.checkpoints() as (checkpoints, _),
    _sites(experiment, actors.Emulated(), None) as sites,
  ):
    sites.replay(checkpoints)
    rows = {'params': sites.finish()['params']}
    readers = checkpoints.readers()
    for name, x in leaves.by_name(rows).items():
      if difference := np.abs(x - readers[name]()).max(initial=0):
        raise ValueError(
          f'the replay must give the parameters of the run, got a difference of {difference}'
        )
  return 'the replay gives the parameters of the run, bit for bit'


def _sites(
  experiment: build.Experiment, pool: Any, frozen: PyTree
) -> actors.Sites:
  config = experiment.config
  return actors.Sites(
    functools.partial(learner.of_config, config, experiment.history),
    pool,
    min_sites=config['min_sites'],
    shards=config['shards'],
    hosts=config['hosts'],
    frozen=frozen,
    learner=learner.Learner(experiment),
  )
