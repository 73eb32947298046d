"""Cost of emulated gossip per worker as workers are added, and consensus compared with theory.

  python -m experiments.benchmarks.gossip --figure=consensus.png

The first table shows the time of one step of DSGD per worker, including the
gradient. Each worker trains a perceptron of 20,000 parameters; all are emulated
on one device. The last column is the ratio between most and fewest workers. The
first row is plain SGD without mixing. Goal: a ratio of at most 1.3 between
1,024 and 64 workers. Steps run in one program, as in the training loop. The
programs take turns, and the fastest measurement of each counts.

Gradients are computed for 32 workers at a time (`Workers.spmd(..., at_once=32)`),
because 64 models fit into the cache and 1,024 do not.

The second table shows the number of rounds until the distance to the mean has
fallen by 1e3 from the worst start: counted with emulated workers, and predicted
as `ln 1000 / -ln (1 - gap)`. The figure shows the same numbers, and on its left
how the distance falls from random values.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from absl import app, flags
from matplotlib.figure import Figure

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import algorithms, runtime, topologies, transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import losses


def _square_torus(n: int) -> topologies.Topology:
  return topologies.torus(math.isqrt(n), math.isqrt(n))


# From a number of workers, a power of four, to the topology.
GRAPHS: dict[str, Callable[[int], topologies.Topology]] = {
  'ring': topologies.ring,
  'torus': _square_torus,
  'random_regular, 4': lambda n: topologies.random_regular(n, 4, seed=0),
  'hypercube': topologies.hypercube,
  'exponential': topologies.exponential,
  'one_peer_exponential': topologies.one_peer_exponential,
}
TIMED = ('ring', 'one_peer_exponential')
_FALL = 1e-3  # the distance to the mean at the end, as a fraction of the first
_STEPS = 10  # steps per program
# Workers whose gradients are computed together: more models do not fit into a
# cache
_AT_ONCE = 32


class Training:
  """A compiled program of `_STEPS` steps of all workers, with its state and its timings.

  Attributes:
    entries: the number of parameters of one worker.
    seconds: the time of each call of `run`.
  """

  def __init__(
    self,
    tx: optax.GradientTransformation,
    count: int,
    *,
    hidden: int,
    batch: int,
  ):
    data = datasets.digits()
    model = models.mlp(data, hidden=(hidden,))
    workers = runtime.emulate(count)
    chosen = np.random.default_rng(0).integers(
      len(data.inputs), size=(count, batch)
    )
    inputs = jnp.asarray(data.inputs[chosen])  # [workers, batch, ...]
    targets = jnp.asarray(data.targets[chosen])

    def gradient(
      params: PyTree, inputs: jax.Array, targets: jax.Array
    ) -> PyTree:
      return jax.grad(
        lambda params: losses.loss(model, params, inputs, targets)
      )(params)

    def apply_gradient(
      params: PyTree, state: Any, gradient: PyTree
    ) -> tuple[PyTree, Any]:
      updates, state = tx.update(gradient, state, params)
      return optax.apply_updates(params, updates), state

    def step(_: jax.Array, carry: tuple[PyTree, Any]) -> tuple[PyTree, Any]:
      params, state = carry
      gradients = workers.spmd(gradient, at_once=_AT_ONCE)(
        params, inputs, targets
      )
      return workers.spmd(apply_gradient)(params, state, gradients)

    def steps(carry: tuple[PyTree, Any]) -> tuple[PyTree, Any]:
      return jax.lax.fori_loop(0, _STEPS, step, carry)

    # The first call compiles, and is not measured.
    params = model.init(jax.random.key(0))
    self.entries = sum(leaf.size for leaf in jax.tree.leaves(params))
    self.seconds: list[float] = []
    self._steps = jax.jit(steps, donate_argnums=0)
    rows = workers.replicate(params)
    self._carry = self._steps((rows, jax.jit(workers.spmd(tx.init))(rows)))

  def run(self) -> None:
    """Runs the program once, and records its time."""
    start = time.perf_counter()
    self._carry = jax.block_until_ready(self._steps(self._carry))
    self.seconds.append(time.perf_counter() - start)


def measure(
  graph: str | None,
  counts: Sequence[int],
  *,
  hidden: int,
  batch: int,
  repeats: int,
) -> tuple[list[float], int]:
  """Returns microseconds per step and worker for each number of workers, and the model's size.

  Args:
    graph: a name in `GRAPHS`; None for plain SGD without mixing.
    counts: the numbers of workers.
    hidden: the width of the perceptron.
    batch: the number of examples per worker.
    repeats: the number of measurements of each program.
  """
  runs = []
  for n in counts:
    if graph is None:
      tx = optax.sgd(0.1)
    else:
      tx = algorithms.dsgd(0.1, GRAPHS[graph](n), axis_name='workers')
    runs.append(Training(tx, n, hidden=hidden, batch=batch))
  for _ in range(repeats):
    for run in runs:
      run.run()

  times = []
  for n, run in zip(counts, runs, strict=True):
    worker_steps = _STEPS * n
    times.append(1e6 * min(run.seconds) / worker_steps)
  return times, runs[0].entries


def print_speeds(
  counts: Sequence[int], *, hidden: int, batch: int, repeats: int
) -> None:
  """Prints one line for plain SGD, and one per graph."""
  rows = []
  entries = 0
  for graph in (None, *TIMED):
    times, entries = measure(
      graph, counts, hidden=hidden, batch=batch, repeats=repeats
    )
    columns = (Column(f'{n} workers', 'µs', '.1f') for n in counts)
    rows.append(
      {
        'topology': graph or 'no mixing',
        **dict(zip(columns, times, strict=True)),
        Column('largest over smallest', '', '.2f'): times[-1] / times[0],
      }
    )
  note = f'A step per worker, with {entries:,} parameters and {batch} examples.'
  reporting.Table('gossip_speed', 'gossip', rows, note=note).show()


class Consensus(NamedTuple):
  """The rounds until the distance to the mean has fallen by 1e3, for one topology."""

  graph: str
  workers: int
  predicted: int
  counted: int


def worst_start(topology: topologies.Topology) -> np.ndarray:
  """Returns the values [workers], with sum 0, whose distance to the mean shrinks least per period.

  If a period computes the exact mean, all of its rounds except the last are
  considered.
  """
  rounds = (
    topology.period if topology.spectral_gap() < 1 else topology.period - 1
  )
  product = np.eye(topology.size)
  for t in range(rounds):
    product = topology.matrix(t) @ product
  return np.linalg.svd(product - 1 / topology.size)[2][0]


def predicted_rounds(topology: topologies.Topology) -> int:
  """Returns the rounds after which the distance has fallen by 1e3 according to the spectral gap."""
  gap = topology.spectral_gap()
  return (
    math.ceil(math.log(_FALL) / math.log1p(-gap))
    if gap < 1
    else topology.period
  )


def counted_rounds(topology: topologies.Topology, most: int = 1_000_000) -> int:
  """Runs gossip from the worst start until the distance has fallen by 1e3; returns the rounds."""
  workers = runtime.emulate(topology.size)
  tx = transforms.mix_neighbors(topology, axis_name='workers')
  mix = workers.spmd(lambda x, state: tx.update(jnp.zeros_like(x), state, x))

  def one_round(carry: Any) -> Any:
    t, x, state = carry
    updates, state = mix(x, state)
    return t + 1, x + updates, state

  def is_far(carry: Any) -> jax.Array:
    t, x, _ = carry
    return (jnp.linalg.norm(x - x.mean()) > _FALL * (1 + 1e-4)) & (t < most)

  start = jnp.asarray(worst_start(topology), jnp.float32)
  carry = (jnp.int32(0), start, workers.spmd(tx.init)(start))
  rounds, _, _ = jax.jit(
    lambda carry: jax.lax.while_loop(is_far, one_round, carry)
  )(carry)
  return int(rounds)


def distances(topology: topologies.Topology, rounds: int) -> np.ndarray:
  """Returns the distance to the mean after 0 to `rounds` rounds, as a fraction of the first."""
  workers = runtime.emulate(topology.size)
  tx = transforms.mix_neighbors(topology, axis_name='workers')
  mix = workers.spmd(lambda x, state: tx.update(jnp.zeros_like(x), state, x))

  def one_round(carry: Any, _: None) -> tuple[Any, jax.Array]:
    x, state = carry
    updates, state = mix(x, state)
    return (x + updates, state), jnp.linalg.norm(x - x.mean(0, keepdims=True))

  start = (
    np.random.default_rng(0).normal(size=(topology.size, 16)).astype(np.float32)
  )
  carry = (jnp.asarray(start), workers.spmd(tx.init)(start))
  _, norms = jax.jit(
    lambda carry: jax.lax.scan(one_round, carry, length=rounds + 1)
  )(carry)
  return np.asarray(norms / norms[0])


def consensus(sizes: Sequence[int]) -> Iterator[Consensus]:
  """Prints and yields the rounds for every graph and every number of workers."""
  print(
    f'{"rounds to fall by 1e3":<22}{"workers":>8}{"predicted":>10}{"counted":>10}'
  )
  for name, make in GRAPHS.items():
    for n in sizes:
      topology = make(n)
      row = Consensus(
        name, n, predicted_rounds(topology), counted_rounds(topology)
      )
      print(f'{name:<22}{n:>8}{row.predicted:>10}{row.counted:>10}', flush=True)
      yield row


def figure(rows: Sequence[Consensus], *, workers: int = 64) -> Figure:
  """Draws how distances fall, and the rounds of each graph compared with theory."""
  canvas = Figure(figsize=(13, 4.6), layout='constrained', dpi=120)
  left, right = canvas.subplots(1, 2)
  for index, (name, make) in enumerate(GRAPHS.items()):
    topology = make(workers)
    color = f'C{index}'

    # Left: the distance from random values, and the rate of the spectral gap.
    left.plot(
      np.maximum(distances(topology, 60), 1e-6), color=color, label=name
    )
    gap = topology.spectral_gap()
    if gap < 1:
      left.plot(
        (1 - gap) ** np.arange(61), color=color, linestyle=':', linewidth=1
      )

    # Right: rounds from the worst start, predicted and counted.
    graph_rows = [row for row in rows if row.graph == name]
    sizes = [row.workers for row in graph_rows]
    right.plot(
      sizes, [row.predicted for row in graph_rows], color=color, linestyle='--'
    )
    right.plot(
      sizes,
      [row.counted for row in graph_rows],
      color=color,
      marker='os^vDP'[index],
      linestyle='',
    )
  left.set(yscale='log', ylim=(1e-6, 1.5), xlabel='round')
  left.set_ylabel('distance to the mean / first distance')
  left.set_title(
    f'{workers} workers, random values (dotted: spectral gap)', fontsize=10
  )
  right.set(
    yscale='log', xlabel='workers', ylabel='rounds until 1000 times closer'
  )
  right.set_xscale('log', base=2)
  right.set_title(
    'worst values: counted (marks) and predicted (dashed)', fontsize=10
  )
  for axes in (left, right):
    axes.grid(True, color='#dddddd', linewidth=0.8)
  canvas.legend(
    *left.get_legend_handles_labels(), loc='outside right center', frameon=False
  )
  return canvas


def main(argv: Sequence[str]) -> None:
  """Prints both tables and draws the figure."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  print_speeds(
    (64, 256, 1024),
    hidden=266,
    batch=flags.FLAGS.batch,
    repeats=flags.FLAGS.repeats,
  )
  rows = list(consensus((16, 64, 256)))
  if flags.FLAGS.figure:
    figure(rows).savefig(flags.FLAGS.figure)


if __name__ == '__main__':
  flags.DEFINE_integer(
    'batch', 64, 'Examples per worker and step.', lower_bound=1
  )
  flags.DEFINE_integer(
    'repeats', 5, 'Measurements of each program.', lower_bound=1
  )
  flags.DEFINE_string('figure', None, 'File for the figure; none by default.')
  app.run(reporting.recordable(main, free=['figure']))
