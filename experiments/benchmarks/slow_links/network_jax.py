"""One host of the network benchmark that trains with this library.

It connects to the others, then reads runs from its input, one line of JSON
each. Process 0 answers each with a line that begins with `RESULT`.
"""

from __future__ import annotations

import argparse
import functools
import json
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from jax.experimental import multihost_utils
from jax.sharding import NamedSharding, PartitionSpec

from experiments.benchmarks import hosts
from experiments.benchmarks.slow_links import tasks
from jax_dsgd import ledger, processes, transforms
from jax_dsgd.trainer.assembly import build

PERIOD = tasks.PERIOD


@functools.cache
def build_run(task: str, seed: int, steps: int = PERIOD) -> build.Experiment:
  """Returns the objects of a run with one worker per process."""
  config = tasks.config(
    task, workers=jax.process_count(), seed=seed, steps=steps
  )
  config.runtime = 'mesh'
  return build.experiment(config)


# The methods that have run in this process: a first run compiles.
_WARM: set[tuple[str, str]] = set()


class Program(NamedTuple):
  """The functions of a method, which are compiled once for all seeds and speeds.

  Attributes:
    init: `(key) -> state`, the parameters and the optimizer's state.
    advance: `(state, batches, learning_rate) -> state` takes PERIOD steps on this host's
      batches [steps, examples], and donates the state.
    model: `(state) -> params`, the model to evaluate, on this host.
  """

  init: Callable
  advance: Callable
  model: Callable


@functools.cache
def wrapped(task: str, method: str) -> Program:
  """Returns a step of one global `jit` with Muon, wrapped as in the README."""
  experiment = build_run(task, seed=0)
  workers = experiment.workers
  mesh = workers.mesh
  assert mesh is not None

  def tx_at(learning_rate):
    return workers.wrap_optimizer(
      tasks.recipe(method, learning_rate, axis_name=workers.axis_name)
    )

  tx = tx_at(1.0)  # for what does not depend on the learning rate

  @jax.jit
  def init(key):
    params = experiment.task.init(key)
    return params, tx.init(params)

  @functools.partial(jax.jit, donate_argnums=0)
  def steps(state, batches, learning_rate):
    tx = tx_at(learning_rate)
    jax.eval_shape(tx.init, state[0])
    return _scan(workers.wrap_step(_step(experiment, tx)), state, batches)

  def advance(state, batches, learning_rate):
    sharding = NamedSharding(mesh, PartitionSpec(None, workers.axis_name))
    place = functools.partial(jax.make_array_from_process_local_data, sharding)
    return steps(state, jax.tree.map(place, batches), learning_rate)

  def mean_model(state):
    return jax.tree.map(lambda x: x.addressable_data(0), tx.mean_model(*state))

  return Program(init, advance, mean_model)


@functools.cache
def alone(task: str) -> Program:
  """Returns the step of `wrapped` with plain Muon, on this host's batch and device."""
  experiment = build_run(task, seed=0)

  @jax.jit
  def init(key):
    params = experiment.task.init(key)
    return params, transforms.muon_adamw(1.0).init(params)

  @functools.partial(jax.jit, donate_argnums=0)
  def advance(state, batches, learning_rate):
    tx = transforms.muon_adamw(learning_rate)
    return _scan(_step(experiment, tx), state, batches)

  return Program(init, advance, lambda state: state[0])


def _step(
  experiment: build.Experiment, tx: optax.GradientTransformation
) -> Callable:
  model = experiment.task.model
  assert model is not None

  # A plain mean, as in PyTorch. The task's loss would all-reduce its count of real targets.
  def loss(params, inputs, targets):
    logits = model.apply(params, inputs)
    return optax.softmax_cross_entropy_with_integer_labels(
      logits, targets
    ).mean()

  def step(params, opt_state, batch):
    grads = jax.grad(loss)(params, *batch)
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state

  return step


def _scan(step: Callable, state: Any, batches: Any) -> Any:
  return jax.lax.scan(lambda x, y: (step(*x, y), None), state, batches)[0]


@functools.cache
def _test_loss(task: str) -> Callable:
  problem = build_run(task, seed=0).task
  data = problem.data
  mask = np.ones(len(data.test_inputs), np.float32)
  batch = (data.test_inputs, data.test_targets, mask)
  return jax.jit(
    lambda x: problem.measures(problem.evaluate(x, batch, {}))['test_loss']
  )


def run(
  task: str,
  method: str,
  seed: int,
  calls: int,
  target: float | None,
  learning_rate: float,
) -> dict[str, Any]:
  """Trains, and measures every call of PERIOD steps.

  Args:
    task: a name of `tasks.TASKS`.
    method: `tasks.LIMIT`, or a name for `tasks.recipe`.
    seed: the seed of the run.
    calls: the largest number of calls.
    target: the run ends when the model has this test loss; None to train without
      evaluation.
    learning_rate: that of Muon.

  Returns:
    For each call its seconds, the bytes on the link of process 0, and the test
    loss after it; and `counted`, the bytes that the library expects there. The first run
    of a method also has `compilation`: how much longer its start took, in seconds.
  """
  program = alone(task) if method == tasks.LIMIT else wrapped(task, method)
  experiment = build_run(task, seed, steps=PERIOD * calls)
  data = experiment.task.data

  def advance(state, call):
    indices = experiment.feed.indices(PERIOD * call, PERIOD)
    indices = indices[:, jax.process_index()]
    batches = (data.inputs[indices], data.targets[indices])
    return jax.block_until_ready(program.advance(state, batches, learning_rate))

  key = jax.random.key(seed)
  cold = None
  if (task, method) not in _WARM:
    _WARM.add((task, method))
    start = time.perf_counter()
    advance(program.init(key), 0)
    cold = time.perf_counter() - start
  state = jax.block_until_ready(program.init(key))
  result: dict[str, Any] = {'seconds': [], 'bytes': [], 'losses': []}
  for call in range(calls):
    multihost_utils.sync_global_devices('call')
    sent = hosts.bytes_on_link()
    start = time.perf_counter()
    state = advance(state, call)
    result['seconds'].append(time.perf_counter() - start)
    result['bytes'].append(hosts.bytes_on_link() - sent)
    if target is not None:
      model = program.model(state)
      loss = np.float32(0) if jax.process_index() else _test_loss(task)(model)
      loss = multihost_utils.broadcast_one_to_all(loss)
      result['losses'].append(float(loss))
      if loss <= target:
        break
  if cold:
    result['compilation'] = cold - result['seconds'][0]
  if method != tasks.LIMIT:
    result['counted'] = int(np.max(ledger.bytes_on_link(state[1])))
  return result


def connect() -> None:
  """Takes one core, and joins the other hosts."""
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('--coordinator')
  parser.add_argument('--processes', type=int)
  parser.add_argument('--process', type=int)
  flags = parser.parse_args()
  hosts.share_cores(flags.process)
  processes.start(flags.coordinator, flags.processes, flags.process)


def main() -> None:
  """Answers every line of the input."""
  connect()
  for line in sys.stdin:
    result = run(**json.loads(line))
    if jax.process_index() == 0:
      print('RESULT', json.dumps(result), flush=True)


if __name__ == '__main__':
  main()
