"""Cost of a step through the library, compared with the same step written by hand.

  python -m experiments.benchmarks.overhead

A step of `allreduce_sgd` with momentum on a mesh of two workers is compared
with `jax.lax.pmean` and `optax.sgd` in a hand-written `shard_map`, for models
of 4 and of 400 leaves. The two steps take turns, so that both run under the
same conditions. The ratio is the median over the turns.
Goal: at most 1.03.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from absl import app, flags
from jax.sharding import PartitionSpec

from experiments.benchmarks import reporting, timing
from experiments.benchmarks.reporting import Detail
from experiments.records import Column
from jax_dsgd import algorithms, runtime
from jax_dsgd._internal.leaves import PyTree

Step = Callable[[PyTree, Any, PyTree], tuple[PyTree, Any]]


@dataclasses.dataclass
class Run:
  """A compiled step, and what it is called with."""

  step: Step
  params: PyTree
  state: Any
  batch: PyTree

  def __call__(self) -> tuple[PyTree, Any]:
    """Takes one more step, and returns the parameters and the state after it."""
    self.params, self.state = self.step(self.params, self.state, self.batch)
    return self.params, self.state


class Comparison(NamedTuple):
  """The fastest measurements of two steps, in seconds, and the median ratio."""

  reference: float
  library: float
  ratio: float


def compare(
  reference: Run, library: Run, *, rounds: int, tolerance: float
) -> Comparison:
  """Measures two steps in turn, and checks that both compute the same parameters."""
  found = Comparison(*timing.paired(reference, library, repeats=rounds))
  differences = jax.tree.map(
    lambda a, b: float(jnp.max(jnp.abs(a - b))),
    reference.params,
    library.params,
  )
  if max(jax.tree.leaves(differences)) > tolerance:
    raise AssertionError('the two steps do not compute the same parameters')
  return found


def gradient(params: PyTree, batch: jax.Array) -> PyTree:
  """Returns the gradient of `(x - batch)^2 / 2`, which costs one pass over the parameters."""
  return jax.tree.map(lambda x: x - batch, params)


def step_by_hand(
  workers: runtime.Workers, tx: optax.GradientTransformation
) -> Step:
  """Returns the step as one would write it without the library."""
  rows = PartitionSpec(workers.axis_name)

  def step(params: PyTree, state: Any, batch: jax.Array) -> tuple[PyTree, Any]:
    params, state, batch = jax.tree.map(lambda x: x[0], (params, state, batch))
    mean = jax.lax.pmean(gradient(params, batch), workers.axis_name)
    updates, state = tx.update(mean, state, params)
    params = optax.apply_updates(params, updates)
    return jax.tree.map(lambda x: x[None], (params, state))

  sharded = jax.shard_map(
    step, mesh=workers.mesh, in_specs=rows, out_specs=rows
  )
  return jax.jit(sharded, donate_argnums=(0, 1))


def step_by_library(
  workers: runtime.Workers, tx: optax.GradientTransformation
) -> Step:
  """Returns the same step with a transform of the library."""

  def step(params: PyTree, state: Any, batch: jax.Array) -> tuple[PyTree, Any]:
    updates, state = tx.update(gradient(params, batch), state, params)
    return optax.apply_updates(params, updates), state

  return jax.jit(workers.spmd(step), donate_argnums=(0, 1))


def measure(leaves: int, entries: int, count: int, rounds: int) -> Comparison:
  """Compares the two steps for a model with a number of leaves."""
  workers = runtime.on_mesh(runtime.make_mesh(workers=count), 'workers')
  by_hand = optax.sgd(0.1, momentum=0.9)
  by_library = algorithms.allreduce_sgd(0.1, axis_name='workers', momentum=0.9)
  model = {f'leaf_{i:03d}': jnp.ones(entries // leaves) for i in range(leaves)}

  def run_of(step: Step, tx: optax.GradientTransformation) -> Run:
    params = workers.replicate(model)
    batch = workers.place(jnp.arange(float(count)))
    return Run(
      step=step, params=params, state=workers.spmd(tx.init)(params), batch=batch
    )

  return compare(
    run_of(step_by_hand(workers, by_hand), by_hand),
    run_of(step_by_library(workers, by_library), by_library),
    rounds=rounds,
    tolerance=1e-6,
  )


def print_table(entries: int, count: int, rounds: int) -> None:
  """Prints one row per model."""
  rows = []
  for leaves in (4, 400):
    found = measure(leaves, entries, count, rounds)
    row = {
      'Leaves': str(leaves),
      Detail('By hand', 'ms', '.2f'): 1e3 * found.reference,
      Detail('Library', 'ms', '.2f'): 1e3 * found.library,
      Column('Time over the hand-written step', '', '.3f'): found.ratio,
    }
    rows.append(row)
  reporting.Table('overhead', 'overhead', rows).show()


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  jax.config.update('jax_num_cpu_devices', flags.FLAGS.workers)
  print_table(flags.FLAGS.entries, flags.FLAGS.workers, flags.FLAGS.rounds)


if __name__ == '__main__':
  flags.DEFINE_integer(
    'workers', 2, 'Number of workers, each on a virtual device.'
  )
  flags.DEFINE_integer('entries', 4_000_000, 'Entries of the model.')
  flags.DEFINE_integer('rounds', 40, 'Measurements of each step.')
  app.run(reporting.recordable(main))
