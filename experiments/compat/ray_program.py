"""`experiments.servers.program`: the jitted functions of a config with `method`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jax_dsgd import servers, simulation
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.assembly import build, names
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.data import streams
from jax_dsgd.trainer.tasks import evaluation, initial
from jax_dsgd.trainer.tasks.task import Task


class Program(NamedTuple):
  """The functions of a run.

  Attributes:
    method: the parameter server.
    task: the loss and its data.
    gradient: the gradient for one local step, as `simulation.replay_events`
      takes it. The batch is sampled with replacement from the shard; the seed,
      the shard and the step on it decide which.
    params: the initial parameters.
    compute: `(worker, shard, work, steps) -> (payload, worker, shard)`, see
      `servers.compute`.
    apply: `(server, worker, index, payload) -> server`, see `servers.apply`.
    answer: `(server, worker, index) -> (payload, worker)`, see
      `servers.answer`.
    receive: `(worker, index, payload, version) -> worker`, see
      `servers.receive`.
  """

  method: servers.ParameterServer
  task: Task
  gradient: servers.Gradient
  params: PyTree
  compute: Callable[..., Any]
  apply: Callable[..., Any]
  answer: Callable[..., Any]
  receive: Callable[..., Any]

  def measures(self, params: PyTree) -> dict[str, float]:
    """Returns the measures of parameters on the whole test set."""
    return evaluation.on_test_set(self.task, params)


def program(settings: Mapping[str, Any]) -> Program:
  """Builds the functions of a config.

  Raises:
    errors.ConfigError: the first error of the config, in one line that begins
      with its field.
  """
  if schema.table_of(settings) is not schema.RAY_FIELDS:
    raise errors.ConfigError(
      "config must have the field 'method' for 'algorithm', as in configs/asynchronous.py"
    )
  schema.check(settings, schema.RAY_FIELDS)
  task, parts = build.task_and_parts(settings, clients=settings['workers'])
  build.require_no_batch_stats(task, settings['method']['name'])
  method = names.construct(
    'server',
    settings['method'],
    field='config.method',
    context={'workers': settings['workers']},
  )
  with errors.config_errors('config.model'):
    if task.init_frozen:
      raise ValueError('all leaves must be trained on Ray, but some are frozen')
    params = initial.arrays(task.init, task.weights(), seed=settings['seed'])
  gradient = _gradient_function(task, parts, settings)
  return Program(
    method=method,
    task=task,
    gradient=gradient,
    params=jax.device_get(params),
    compute=jax.jit(functools.partial(servers.compute, method, gradient)),
    apply=jax.jit(functools.partial(servers.apply, method)),
    answer=jax.jit(functools.partial(servers.answer, method)),
    receive=jax.jit(functools.partial(servers.receive, method)),
  )


def replay(
  settings: Mapping[str, Any], trace: simulation.EventTrace
) -> servers.ServerState:
  """Replays a trace event by event, with the functions of the run itself.

  The result equals that of the run bit for bit on machines of one kind.
  `simulation.replay_events` compiles all events into one program, which may
  round sums differently.

  Returns:
    The state of the server after the last event.

  Raises:
    ValueError: a trace with another number of workers.
  """
  count = settings['workers']
  if trace.workers != count:
    raise ValueError(
      f'the trace must have config.workers={count} workers, got {trace.workers}'
    )
  functions = program(settings)
  method = functions.method
  server = servers.init_server(method, functions.params)
  workers = [servers.init_worker(method, functions.params)] * count
  shards = [servers.init_shard(method, functions.params)] * count

  # Each event is a push, a pull, or both.
  for event in range(len(trace.seconds)):
    index = trace.worker[event]
    if trace.pushes[event]:
      shard = trace.shard[event]
      work = servers.Work(
        worker=index,
        shard=shard,
        count=shards[shard].count,
        examples=trace.examples[event],
      )
      payload, workers[index], shards[shard] = functions.compute(
        workers[index], shards[shard], work, trace.steps[event]
      )
      server = functions.apply(server, workers[index], index, payload)
    if trace.pulls[event]:
      _, workers[index] = functions.answer(server, workers[index], index)
  return jax.device_get(server)


def _gradient_function(
  task: Task, parts: list[np.ndarray], settings: Mapping[str, Any]
) -> servers.Gradient:
  seed = settings['seed']
  stream = streams.with_replacement(
    task.data, parts, settings['batch_size'], seed=seed
  )
  batch_at = stream.on_device(settings['steps'] * max(settings['local_steps']))

  def gradient(params, work):
    key = streams.key_at(seed, work.count, work.shard)
    return task.gradient(params, batch_at(work.count, work.shard), {}, key)

  return gradient
