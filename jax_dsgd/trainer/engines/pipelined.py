"""Trains a config on uneven pipelines, in one process with a device per machine."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
import optax

from jax_dsgd import checkpoint, ledger, parallel, planning
from jax_dsgd._internal import leaves
from jax_dsgd.trainer.assembly import build, pipelines, schedules
from jax_dsgd.trainer.config import errors, layouts
from jax_dsgd.trainer.engines import loop, spmd, steps
from jax_dsgd.trainer.results import metrics
from jax_dsgd.trainer.tasks import evaluation, sampling


class Engine(loop.Engine):
  """Runs the pipelines of `config.pipelines`. Its checkpoints include the frozen leaves."""

  def __init__(self, experiment: build.Experiment):
    """Raises `errors.ConfigError` if they do not fit the model, the batch or the devices."""
    super().__init__(experiment)
    config = experiment.config
    layout = config['pipelines']
    count = sum(layout['micro_batches'])
    if config['batch_size'] % count:
      raise errors.ConfigError(
        f'config.pipelines.micro_batches must add up to a divisor of config.batch_size='
        f'{config["batch_size"]}, got {count}'
      )
    self._staged = staged = pipelines.in_parts(experiment)
    self._devices = devices = _devices(config)
    plan = pipelines.plan_of(
      layout, layers=staged.layers, size=max(devices) + 1
    )
    self._run = pipelines.runner(experiment, staged, plan, devices)
    # It computes the sums of `Task.evaluate` on the same state.
    self._evaluator = parallel.PlannedPipelines(
      staged.evaluation, optax.identity(), plan, devices=devices
    )
    self._before = layout
    self._state: Any = None
    self._history: list[dict[str, float]] = []
    self._sent = 0.0

  @property
  def devices(self) -> int:
    return len({self._devices[machine] for machine in self._state.machines})

  def resume_from(self, earlier: Mapping[str, Any]) -> None:
    self._before = earlier['pipelines']

  def begin(
    self, checkpoints: checkpoint.Checkpoints, writer: metrics.Writer
  ) -> None:
    task = self.experiment.task
    if checkpoints.latest_step():
      like = self._staged.to_parts(pipelines.whole_shapes(task))
      recovery = self._recovery()
      with errors.config_errors('--workdir'):
        self._state = self._run.restore(checkpoints, like, recovery=recovery)
    else:
      with _on_host():
        params = self.experiment.initial(task.init)
        if task.init_frozen:
          params = leaves.merge(params, self.experiment.frozen())
      params = jax.tree.map(np.asarray, params)
      self._state = self._run.init(self._staged.to_parts(params))
    held = max(map(ledger.payload_bytes, self._state.machines.values()))
    writer.describe(
      f'at most {metrics.quantity(held)}B of parameters and state per machine'
    )
    self._sent = writer.last.get('bytes_sent') or 0.0

  def advance(self, fed: int, count: int) -> None:
    # One step on the batches of all `workers`, as a data-parallel run takes it
    experiment = self.experiment
    workers = np.arange(experiment.config['workers'])
    batch = experiment.stream.read(fed, 1, workers).batch
    batch = jax.tree.map(lambda x: x.reshape(-1, *x.shape[3:]), batch)
    (words,) = steps.key_data(experiment, fed, 1)
    key = jax.random.wrap_key_data(words, impl='threefry2x32')
    self._state, measured = self._run.step(self._state, batch, key)
    jax.block_until_ready(self._state.machines)
    measured = {name: float(x) for name, x in measured.items()}
    if not np.isfinite(measured['loss']):
      raise FloatingPointError(
        f'the loss is {measured["loss"]} at step {self._state.step}: lower '
        + schedules.rate_field(self.experiment.config)
      )
    self._history.append(measured)

  def measure(self, start: int, end: int) -> dict[str, float]:
    history, self._history = self._history, []
    machines = len(self._state.machines)
    losses = np.array([[x['loss']] for x in history])
    self._sent += sum(x['bytes_sent'] for x in history) / machines
    return {
      'bytes_sent': self._sent,
      'bytes_on_link': self._sent,
      'loss': spmd.mean_loss(losses, start, self.experiment),
      'gradient_norm': history[-1]['gradient_norm'],
    }

  def evaluate(self) -> dict[str, float]:
    # In micro-batches, by the first pipeline
    batches = pipelines.evaluation_batches(self.experiment)
    sums = [self._evaluator.apply(self._state, batch) for batch in batches]
    return evaluation.with_worst(
      evaluation.of_batches(self.experiment.task, sums)
    )

  def save(self, checkpoints: checkpoint.Checkpoints, step: int) -> None:
    for x in filter(leaves.is_communicated, jax.tree.leaves(self._state)):
      loop.require_finite(x, step)  # The stages have different devices.
    self._run.save(checkpoints, self._state)

  def sample(self) -> str | None:
    count = self.experiment.config['sample_tokens']
    if not count:
      return None
    params = pipelines.from_parts(self._run.params(self._state))
    with _on_host():  # It can hold the model.
      return sampling.of_model(self.experiment.task, params, count=count)

  def _recovery(self) -> planning.RecoveryPlan:
    """Plans and prints how the machines get from the previous pipelines to these."""
    plan_of = functools.partial(
      pipelines.plan_of,
      layers=self._staged.layers,
      size=max(*self._devices, *layouts.machines(self._before), 0) + 1,
      remaining=self._devices,
    )
    now = plan_of(self.experiment.config['pipelines'])
    recovery = planning.plan_recovery(plan_of(self._before), now, layer_bytes=1)
    for line in pipelines.describe_transfers(recovery):
      print(f'recovery: {line}', flush=True)
    return recovery


def _devices(config: Mapping[str, Any]) -> dict[int, Any]:
  """Returns the devices of the machines that are not lost, in order."""
  if jax.process_count() > 1:
    raise errors.ConfigError(
      f'config.pipelines must run in one process, got {jax.process_count()}'
    )
  layout = config['pipelines']
  highest = max(layouts.machines(layout))
  remaining = (i for i in itertools.count() if i not in layout.get('lost', ()))
  needed = highest + 1 - sum(i < highest for i in layout.get('lost', ()))
  devices = jax.devices()
  if config['runtime'] == 'emulate':
    devices = devices[:1] * needed
  if len(devices) < needed:
    raise errors.ConfigError(
      f'config.pipelines needs {needed} devices, got {len(devices)}: add '
      f'--jax_num_cpu_devices={needed} on CPU, or --config.runtime=emulate'
    )
  return dict(zip(remaining, devices, strict=False))


def _on_host() -> contextlib.AbstractContextManager[Any]:
  return jax.default_device(jax.local_devices(backend='cpu')[0])
