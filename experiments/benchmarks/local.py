"""Cost of local steps and rounds compared with plain optax, and rounds with many clients.

  python -m experiments.benchmarks.local

The first table compares a local step of AdamW that does not synchronize with
the same step of plain optax, and a whole round (`runtime.one_round`) with a loop
of as many plain steps. One worker runs on a mesh, so that the condition is a real
one, with donated arguments. The models are a small transformer on 16 lines of
text, and 4 and 400 leaves whose gradient is a single pass over the parameters,
where every additional pass shows. The two programs take turns, so that both run
under the same conditions. The ratio is the median over the turns. Goal: at
most 1.05. experiments/benchmarks/README.md has the table.

The second table shows a round of FedAvg for 250, 500 and 1,000 clients that
`control` samples, each with a small convolutional network, emulated on one
device. Each size runs in its own process. The columns are the time per round
and the peak memory of the process. Goals: 4 GiB, and a time that grows in
proportion to the number of clients.
"""

from __future__ import annotations

import functools
import json
import pathlib
import re
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from absl import app, flags

from experiments.benchmarks import overhead, reporting
from experiments.benchmarks.reporting import Detail
from experiments.records import Column
from jax_dsgd import algorithms, runtime, transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import losses

# a period that no measurement reaches: local steps never synchronize
_NEVER = 2**30
_BATCH = 8


class Problem(NamedTuple):
  """Parameters, the gradient `(params, batch) -> gradient`, and a batch."""

  params: PyTree
  gradient: Callable[[PyTree, PyTree], PyTree]
  batch: PyTree


def text() -> Problem:
  """Returns a transformer on 16 lines of text."""
  dataset = datasets.shakespeare(roles=1)
  model = models.transformer(dataset)
  return Problem(
    params=model.init(jax.random.key(0)),
    gradient=jax.grad(lambda params, batch: losses.loss(model, params, *batch)),
    batch=(jnp.asarray(dataset.inputs[:16]), jnp.asarray(dataset.targets[:16])),
  )


def one_pass(leaves: int, entries: int) -> Problem:
  """Returns leaves whose gradient costs one pass over them, as in `overhead`."""
  return Problem(
    params={
      f'leaf_{i:03d}': jnp.ones(entries // leaves) for i in range(leaves)
    },
    gradient=overhead.gradient,
    batch=jnp.zeros(()),
  )


def compare(
  problem: Problem, *, rounds: int, period: int | None = None
) -> overhead.Comparison:
  """Measures plain AdamW and local steps of it in turn.

  Args:
    problem: the model.
    rounds: the measurements of each.
    period: the steps of a whole round; None to measure a single step that does
      not synchronize.
  """
  workers = runtime.on_mesh(runtime.make_mesh(workers=1), 'workers')
  # With its usual eps, Adam makes whole steps of rounding errors.
  plain = optax.adamw(1e-3, eps=1.0)
  outer = optax.chain(transforms.mean_over('workers'), optax.sgd(1.0))
  local = transforms.local_steps(plain, outer, period or _NEVER)

  def run_of(tx: optax.GradientTransformation, run_steps: Any) -> overhead.Run:
    tx = optax.with_extra_args_support(tx)

    def run(params: PyTree, state: Any, batch: PyTree) -> tuple[PyTree, Any]:
      def step(carry: Any, _: Any, **extra: Any) -> tuple[Any, None]:
        params, state = carry
        updates, state = tx.update(
          problem.gradient(params, batch), state, params, **extra
        )
        return (optax.apply_updates(params, updates), state), None

      return run_steps(step)((params, state), jnp.arange(period or 1))[0]

    params = workers.replicate(problem.params)
    return overhead.Run(
      step=jax.jit(workers.spmd(run), donate_argnums=(0, 1)),
      params=params,
      state=workers.spmd(tx.init)(params),
      batch=workers.replicate(problem.batch),
    )

  def loop(step: Any) -> Any:
    return functools.partial(jax.lax.scan, step)

  def one_step(step: Any) -> Any:
    return step

  def one_round(step: Any) -> Any:
    return runtime.one_round(step, period or 1)

  return overhead.compare(
    run_of(plain, loop if period else one_step),
    run_of(local, one_round if period else one_step),
    rounds=rounds,
    tolerance=1e-3 if period else 1e-5,
  )


def federated_round(clients: int, steps: int, rounds: int) -> dict[str, float]:
  """Returns the seconds of the fastest round of FedAvg, and this process's peak memory in GiB."""
  dataset = datasets.digits()
  model = models.cnn(dataset, channels=(8, 16), hidden=64)
  workers = runtime.emulate(clients)
  tx = algorithms.fed_avg(0.1, steps, axis_name='workers')
  inputs = jnp.asarray(dataset.inputs)
  targets = jnp.asarray(dataset.targets)

  def step(carry: Any, x: Any) -> tuple[Any, jax.Array]:
    params, state = carry
    indices, weight, client_steps = x
    loss, gradient = jax.value_and_grad(
      lambda params: losses.loss(
        model, params, inputs[indices], targets[indices]
      )
    )(params)
    control = transforms.Control(weight=weight, steps=client_steps)
    updates, state = tx.update(gradient, state, params, control=control)
    return (optax.apply_updates(params, updates), state), loss

  run_round = jax.jit(workers.scan(step), donate_argnums=0)
  params = workers.replicate(model.init(jax.random.key(0)))
  carry = (params, workers.spmd(tx.init)(params))
  rng = np.random.default_rng(0)
  seconds = []
  for _ in range(rounds + 1):  # the first round compiles
    # Random batches, and a random weight and number of steps per client, equal
    # in all steps.
    indices = rng.integers(len(inputs), size=(clients, steps, _BATCH))
    weight = rng.uniform(1, 9, (clients, 1)).astype(np.float32)
    client_steps = rng.integers(1, steps, (clients, 1), endpoint=True)
    x = (
      indices,
      np.repeat(weight, steps, axis=1),
      np.repeat(client_steps, steps, axis=1),
    )
    start = time.perf_counter()
    carry, _ = jax.block_until_ready(run_round(carry, x))
    seconds.append(time.perf_counter() - start)
  return {'seconds': min(seconds[1:]), 'gib': _peak_memory()}


def _peak_memory() -> float:
  """Returns the peak memory of this process in GiB.

  `getrusage` would start from the peak of the process that started this one.
  """
  status = pathlib.Path('/proc/self/status').read_text()
  (kib,) = re.findall(r'VmHWM:\s+(\d+) kB', status)
  return int(kib) / 2**20


def _federated_round_in_new_process(clients: int) -> dict[str, float]:
  command = [
    *(sys.executable, '-m', 'experiments.benchmarks.local'),
    f'--clients={clients}',
    f'--steps={flags.FLAGS.steps}',
    f'--rounds={flags.FLAGS.rounds}',
  ]
  output = subprocess.run(
    command, check=True, capture_output=True, text=True
  ).stdout
  return json.loads(output.splitlines()[-1])


def print_ratios(
  problems: Mapping[str, Problem], period: int, rounds: int
) -> None:
  """Prints the time of a step and of a round over that of plain optax."""
  rows = []
  for name, problem in problems.items():
    row: dict[Column | str, Any] = {'Model': name}
    for title, steps in (('Step', None), ('Round', period)):
      found = compare(problem, rounds=rounds, period=steps)
      row[Detail(title, 'ms', '.2f')] = 1e3 * found.library
      row[Column(f'{title} time over optax', '', '.2f')] = found.ratio
    rows.append(row)
  reporting.Table('local_overhead', 'local', rows).show()


def main(argv: Sequence[str]) -> None:
  """Prints one line per model, then one line per number of clients."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  if flags.FLAGS.clients:  # this process was started for the second table
    print(
      json.dumps(
        federated_round(
          flags.FLAGS.clients, flags.FLAGS.steps, flags.FLAGS.rounds
        )
      )
    )
    return

  problems = {
    'transformer': text(),
    '4 leaves': one_pass(4, flags.FLAGS.entries),
    '400 leaves': one_pass(400, flags.FLAGS.entries),
  }
  print_ratios(problems, flags.FLAGS.period, flags.FLAGS.measurements)
  print(
    f'{"clients":>8} {"s per round":>11} {"ms per client":>13} {"peak, GiB":>10}'
  )
  for clients in (250, 500, 1000):
    result = _federated_round_in_new_process(clients)
    per_client = 1e3 * result['seconds'] / clients
    print(
      f'{clients:>8} {result["seconds"]:>11.2f} {per_client:>13.2f} {result["gib"]:>10.2f}',
      flush=True,
    )


if __name__ == '__main__':
  flags.DEFINE_integer(
    'entries', 4_000_000, 'Entries of the models of 4 and 400 leaves.'
  )
  flags.DEFINE_integer('measurements', 40, 'Measurements of each program.')
  flags.DEFINE_integer('period', 30, 'Steps of the round in the first table.')
  flags.DEFINE_integer(
    'clients', 0, 'Only measure a round of this many clients, in this process.'
  )
  flags.DEFINE_integer('steps', 5, 'Local steps per round.')
  flags.DEFINE_integer('rounds', 3, 'Measured rounds.')
  app.run(reporting.recordable(main))
