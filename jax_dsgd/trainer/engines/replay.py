"""Runs a parameter server on its trace, in one compiled scan over the events."""

from __future__ import annotations

import jax
import numpy as np

from jax_dsgd import servers, simulation
from jax_dsgd.trainer.assembly import build, optimizers
from jax_dsgd.trainer.data import feeds, streams
from jax_dsgd.trainer.results import metrics, weights
from jax_dsgd.trainer.tasks import evaluation, initial, traces
from jax_dsgd.trainer.tasks.task import MAX_LOGIT


def events(experiment: build.Experiment, writer: metrics.Writer) -> None:
  """Replays the trace of a parameter server, then writes a line every `log_every` pushes.

  A line holds `loss`, the loss of the server's model on up to 512 training
  examples, and its measures on up to 512 test examples; `bytes_sent` by pushes
  and `bytes_received` by answers, per worker; the mean `staleness` since the
  last line; `simulated_seconds` and `useful_time`.

  Raises:
    FloatingPointError: a loss that is not finite, with its push and time.
  """
  trace = experiment.trace
  server = experiment.server
  if not isinstance(trace, simulation.EventTrace) or server is None:
    raise ValueError(
      'replay.events needs an experiment with a parameter server'
    )
  replayed = _replay(experiment, trace, server, writer.workdir)

  # Keep the events that are pushes, which are the steps of the run.
  pushes = np.flatnonzero(trace.pushes)
  history = jax.tree.map(lambda x: np.asarray(x)[pushes], replayed.history)
  _require_finite(history['loss'], trace.seconds[pushes])
  bytes_sent = (
    replayed.push_bytes * np.cumsum(trace.pushes)[pushes] / trace.workers
  )
  bytes_received = (
    replayed.answer_bytes * np.cumsum(trace.pulls)[pushes] / trace.workers
  )
  staleness = trace.staleness[pushes]

  last = 0
  steps = experiment.config['steps']
  every = experiment.config['log_every']
  for step in [*range(every, steps, every), steps]:
    line = {name: float(values[step - 1]) for name, values in history.items()}
    # There is one model, so that its measures are also those of the worst
    # worker.
    line |= {
      f'{name}_worst': line[name]
      for name in ('test_loss', 'accuracy', MAX_LOGIT)
      if name in line
    }
    line['bytes_sent'] = float(bytes_sent[step - 1])
    line['bytes_on_link'] = line['bytes_sent']
    line['bytes_received'] = float(bytes_received[step - 1])
    line['staleness'] = float(staleness[last:step].mean())
    line |= traces.measures_at(trace, step, local_steps=1)
    writer.write(step, line)
    last = step
  weights.save(writer.workdir, weights.REPLAYED, replayed.server.params)


def _replay(
  experiment: build.Experiment,
  trace: simulation.EventTrace,
  server: servers.ParameterServer,
  workdir: str,
) -> simulation.Replayed:
  task = experiment.task
  seed = experiment.config['seed']
  params = initial.arrays(task.init, task.weights(), seed=seed)
  if task.init_frozen:
    frozen = initial.arrays(task.init_frozen, task.weights(), seed=seed)
    weights.save(workdir, weights.FROZEN, frozen)
    experiment = experiment._replace(task=task.with_frozen(frozen))
  return simulation.replay_events(
    trace,
    server,
    _gradient_function(experiment, trace),
    params,
    record=evaluation.on_samples(
      experiment.task,
      seed,
      experiment.config['batch_size'] // task.accumulation,
    ),
  )


def _require_finite(losses: np.ndarray, seconds: np.ndarray) -> None:
  finite = np.isfinite(losses)
  if not finite.all():
    push = int(np.argmin(finite))
    raise FloatingPointError(
      f'the loss is {losses[push]} at push {push + 1}, after {seconds[push]:.4g} simulated '
      'seconds: lower config.algorithm.learning_rate'
    )


def _gradient_function(
  experiment: build.Experiment, trace: simulation.EventTrace
) -> servers.Gradient:
  """Returns the gradient on the next batch of a shard, whoever computes it."""
  steps = np.bincount(trace.shard, weights=trace.steps, minlength=trace.workers)
  batch_at = experiment.stream.on_device(int(steps.max()))
  sizes_differ = np.unique(trace.examples[trace.pushes]).size > 1
  task = experiment.task
  seed = experiment.config['seed']
  clip = optimizers.clip(experiment.config.get('clip_norm'))

  def gradient(params, work):
    batch = batch_at(work.count, work.shard)
    if sizes_differ:
      batch = (*batch, feeds.mask(work.examples, len(batch[0])))
    key = streams.key_at(seed, work.count, work.shard)
    return clip.update(task.gradient(params, batch, {}, key), ())[0]

  return gradient
