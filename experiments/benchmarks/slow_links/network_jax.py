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
from typing import Any

import jax
import numpy as np
import optax
from jax.experimental import multihost_utils

from experiments.benchmarks import hosts
from experiments.benchmarks.slow_links import tasks
from jax_dsgd import ledger, processes, transforms
from jax_dsgd.trainer.assembly import build

PERIOD = tasks.PERIOD


def build_run(
  task: str, method: str, seed: int, steps: int = PERIOD
) -> build.Experiment:
  """Returns the objects of a run with one worker per process."""
  config = tasks.config(
    task, method, workers=jax.process_count(), seed=seed, steps=steps
  )
  config.runtime = 'mesh'
  return build.experiment(config)


# The methods that have run in this process: a first run compiles.
_WARM: set[tuple[str, str]] = set()


@functools.cache
def compiled(task: str, method: str) -> tuple[Callable, Callable, Callable]:
  """Returns the functions of a method, which are compiled once for all seeds and speeds.

  Returns:
    `init(key) -> rows`, the parameters and states of all workers;
    `advance(rows, batches, learning_rate=None) -> rows` after PERIOD steps, which
    donates the rows; and `test_loss(params)` of one model.
  """
  experiment = build_run(task, method, seed=0)
  workers = experiment.workers
  problem = experiment.task
  key = jax.random.key(0)  # of dropout, which the models do not have

  @jax.jit
  def init(key):
    params = workers.replicate(problem.init(key))
    return params, workers.init(experiment.tx, params)

  def tx_at(learning_rate):
    if learning_rate is None:
      return experiment.tx
    return tasks.recipe(method, learning_rate, axis_name=workers.axis_name)

  @functools.partial(jax.jit, donate_argnums=0)
  def advance(rows, batches, learning_rate=None):
    def step(rows, batch):
      params, state = rows
      gradients, grad_fn = transforms.gradients_of(
        lambda x: problem.gradient(x, batch, {}, key), params
      )
      updates, state = tx_at(learning_rate).update(
        gradients, state, params, grad_fn=grad_fn
      )
      return (optax.apply_updates(params, updates), state), None

    return workers.spmd(lambda *x: jax.lax.scan(step, *x)[0])(rows, batches)

  @jax.jit
  def test_loss(params):
    data = problem.data
    mask = np.ones(len(data.test_inputs), np.float32)
    batch = (data.test_inputs, data.test_targets, mask)
    return problem.measures(problem.evaluate(params, batch, {}))['test_loss']

  return init, advance, test_loss


def run(
  task: str,
  method: str,
  seed: int,
  calls: int,
  target: float | None,
  learning_rate: float | None = None,
) -> dict[str, Any]:
  """Trains, and measures every call of PERIOD steps.

  Args:
    task: a name of `tasks.TASKS`.
    method: one of `tasks.METHODS` or `RECIPES`.
    seed: the seed of the run.
    calls: the largest number of calls.
    target: the run ends when the model of process 0 has this test loss; None to
      train without evaluation.
    learning_rate: that of a recipe.

  Returns:
    For each call its seconds, the bytes on the link of process 0, and the test
    loss after it; and `counted`, the bytes that the library expects there.
  """
  init, advance, test_loss = compiled(task, method)
  experiment = build_run(task, method, seed, steps=PERIOD * calls)
  data = experiment.task.data

  def batches(call):
    own = experiment.workers.local
    indices = experiment.feed.indices(PERIOD * call, PERIOD)[:, own]
    indices = np.swapaxes(indices, 0, 1)  # [own workers, steps, examples]
    batch = (data.inputs[indices], data.targets[indices])
    return experiment.workers.place_local(batch)

  key = jax.random.key(seed)
  if (task, method) not in _WARM:
    _WARM.add((task, method))
    jax.block_until_ready(advance(init(key), batches(0), learning_rate))
  rows = jax.block_until_ready(init(key))
  result: dict[str, Any] = {'seconds': [], 'bytes': [], 'losses': []}
  for call in range(calls):
    multihost_utils.sync_global_devices('call')
    sent = hosts.bytes_on_link()
    start = time.perf_counter()
    rows = jax.block_until_ready(advance(rows, batches(call), learning_rate))
    result['seconds'].append(time.perf_counter() - start)
    result['bytes'].append(hosts.bytes_on_link() - sent)
    if target is not None:
      own_params = jax.tree.map(lambda x: x.addressable_data(0)[0], rows[0])
      loss = multihost_utils.broadcast_one_to_all(test_loss(own_params))
      result['losses'].append(float(loss))
      if loss <= target:
        break
  result['counted'] = int(np.max(ledger.bytes_on_link(rows[1])))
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
