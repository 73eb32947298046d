"""Trains a config on uneven pipelines, in one process with a device per machine."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jax_dsgd import checkpoint, leaves, parallel, planning, processes
from jax_dsgd.leaves import PyTree
from jax_dsgd.trainer.assembly import build, pipelines
from jax_dsgd.trainer.config import errors, layouts
from jax_dsgd.trainer.engines import spmd, steps, throughput
from jax_dsgd.trainer.results import metrics, progress
from jax_dsgd.trainer.tasks import evaluation, initial, sampling


class Program(NamedTuple):
  """The pipelines of a run.

  Attributes:
    staged: the model in parts.
    run: trains it.
    evaluator: computes the sums of `Task.evaluate` on the same state.
    devices: the device of each machine that is not lost.
    before: the pipelines of the run that is resumed; None for a new one.
  """

  staged: pipelines.Staged
  run: parallel.PlannedPipelines
  evaluator: parallel.PlannedPipelines
  devices: dict[int, Any]
  before: layouts.Layout | None = None


def program(experiment: build.Experiment) -> Program:
  """Makes the pipelines of `config.pipelines`, and computes nothing large.

  Raises:
    errors.ConfigError: they do not fit the model, the batch or the devices.
  """
  config = experiment.config
  layout = config['pipelines']
  count = sum(layout['micro_batches'])
  if config['batch_size'] % count:
    raise errors.ConfigError(
      f'config.pipelines.micro_batches must add up to a divisor of config.batch_size='
      f'{config["batch_size"]}, got {count}'
    )
  staged = pipelines.in_parts(experiment)
  devices = _devices(config)
  plan = pipelines.plan_of(layout, layers=staged.layers, size=max(devices) + 1)
  run = pipelines.runner(experiment, staged, plan, devices)
  evaluator = parallel.PlannedPipelines(
    staged.evaluation, optax.identity(), plan, devices=devices
  )
  return Program(staged=staged, run=run, evaluator=evaluator, devices=devices)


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


def train(
  experiment: build.Experiment,
  program: Program,
  *,
  checkpoints: checkpoint.Checkpoints,
  writer: metrics.Writer,
  watch: processes.Watch,
) -> parallel.PlannedState:
  """Trains from the newest checkpoint, or from the start, and returns the last state.

  Raises:
    errors.StoppedError: after SIGTERM, when the step reached is saved.
    FloatingPointError: a loss that is not finite, with its step.
  """
  config = experiment.config
  state, first = _begin(experiment, program, checkpoints)
  machines = len(state.machines)
  devices = len({program.devices[machine] for machine in state.machines})
  held = max(map(_nbytes, state.machines.values()))
  writer.describe(
    f'at most {metrics.quantity(held)}B of parameters and state per machine'
  )
  sent = writer.last.get('bytes_sent') or 0.0
  meter = throughput.Meter(experiment)
  profiler = throughput.Profiler(config['profile'], writer.workdir)
  with contextlib.closing(profiler):
    for start, due in spmd.spans(config, state.step):
      # Train up to the next log step, or until a signal.
      history = []
      stops = False
      while state.step < due and not stops:
        watch.mark(state.step, 'training steps')
        with profiler.around(state.step, 1), meter.timing(1):
          state, measured = _step(experiment, program, state)
        history.append(measured)
        stops = watch.should_stop() and state.step < config['steps']

      sent += sum(x['bytes_sent'] for x in history) / machines
      line = {'bytes_sent': sent, 'bytes_on_link': sent, **meter.metrics()}
      line['loss'] = float(np.mean([x['loss'] for x in history]))
      line['gradient_norm'] = history[-1]['gradient_norm']
      if 'mfu' in line:  # The meter knows one device.
        line['mfu'] /= devices
      is_last = state.step == config['steps']
      if is_last or state.step % config['eval_every'] == 0:
        line |= _evaluate(experiment, program, state)
      writer.write(state.step, line | (first if start == 0 else {}))

      if stops or is_last or state.step % config['checkpoint_every'] == 0:
        watch.mark(state.step, 'checkpoint')
        writer.flush()
        program.run.save(checkpoints, state)
      if stops:
        raise errors.StoppedError(
          f'stopped at step {state.step}; the same command continues'
        )
  return state


def _step(
  experiment: build.Experiment, program: Program, state: parallel.PlannedState
) -> tuple[parallel.PlannedState, dict[str, float]]:
  """Trains on the batches of all `workers`, as a data-parallel run does at this step."""
  workers = np.arange(experiment.config['workers'])
  fed = experiment.stream.read(state.step, 1, workers)
  batch = jax.tree.map(lambda x: x.reshape(-1, *x.shape[3:]), fed.batch)
  (words,) = steps.key_data(experiment, state.step, 1)
  key = jax.random.wrap_key_data(words, impl='threefry2x32')
  state, measured = program.run.step(state, batch, key)
  jax.block_until_ready(state.machines)
  measured = {name: float(x) for name, x in measured.items()}
  if not np.isfinite(measured['loss']):
    raise FloatingPointError(
      f'the loss is {measured["loss"]} at step {state.step}: lower '
      'config.algorithm.learning_rate'
    )
  return state, measured


def _begin(
  experiment: build.Experiment,
  program: Program,
  checkpoints: checkpoint.Checkpoints,
) -> tuple[parallel.PlannedState, dict[str, float]]:
  """Returns the state to train from, and the test loss of weights that were loaded."""
  task = experiment.task
  if program.before is not None:
    like = program.staged.to_parts(pipelines.whole_shapes(task))
    recovery = _recovery(experiment.config['pipelines'], program)
    with errors.config_errors('--workdir'):
      return program.run.restore(checkpoints, like, recovery=recovery), {}

  with _on_host():
    trees = [
      initial.arrays(init, task.weights(), seed=experiment.config['seed'])
      for init in (task.init, task.init_frozen)
      if init is not None
    ]
  params = jax.tree.map(np.asarray, functools.reduce(leaves.merge, trees))
  state = program.run.init(program.staged.to_parts(params))
  if not task.weights():
    return state, {}
  loss = _evaluate(experiment, program, state)['test_loss']
  progress.note(f'test loss before training {loss:.4g}')
  return state, {'initial_test_loss': loss}


def _recovery(
  layout: layouts.Layout, program: Program
) -> planning.RecoveryPlan:
  """Plans and prints how the machines get from the previous pipelines to these."""
  before = program.before or layout
  plan_of = functools.partial(
    pipelines.plan_of,
    layers=program.staged.layers,
    size=max(*program.devices, *layouts.machines(before), 0) + 1,
    remaining=program.devices,
  )
  recovery = planning.plan_recovery(
    plan_of(before), plan_of(layout), layer_bytes=1
  )
  for line in pipelines.describe_transfers(recovery):
    print(f'recovery: {line}', flush=True)
  return recovery


def _evaluate(
  experiment: build.Experiment, program: Program, state: parallel.PlannedState
) -> dict[str, float]:
  """Returns the metrics on the test set, computed in micro-batches by the first pipeline."""
  batches = pipelines.evaluation_batches(experiment)
  sums = [program.evaluator.apply(state, batch) for batch in batches]
  measured = evaluation.of_batches(experiment.task, sums).items()
  # There is one model, which is also the worst.
  return {name + x: y for name, y in measured for x in ('', '_worst')}


def sample(
  experiment: build.Experiment, program: Program, state: parallel.PlannedState
) -> str | None:
  """Generates a text as `sampling.sample` does, on the host, which can hold the model."""
  if not experiment.config['sample_tokens']:
    return None
  params = pipelines.from_parts(program.run.params(state))
  rows = {'params': jax.tree.map(lambda x: x[None], params), 'batch_stats': {}}
  with _on_host():
    return sampling.sample(
      experiment.task,
      experiment.workers,
      rows,
      None,
      count=experiment.config['sample_tokens'],
    )


def _on_host() -> contextlib.AbstractContextManager[Any]:
  return jax.default_device(jax.local_devices(backend='cpu')[0])


def _nbytes(tree: PyTree) -> int:
  return sum(x.nbytes for x in jax.tree.leaves(tree))
