"""Speed of the simulation of uneven machines, and of the replay of its traces.

  python -m experiments.benchmarks.simulation

A tenth of the workers are five times slower, and the times of all are random.
Goals: less than ten seconds of processor time to simulate a million events of a
thousand workers, and a replay of 5,000 events per second for a perceptron of
20,000 parameters with 64 workers and batches of 8.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from absl import app, flags

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import clusters, servers, simulation

_GOAL = 10.0  # seconds per million simulated events
_RATE = 5000.0  # replayed events per second
_OF_GOAL = reporting.Detail('of the goal', '%', '.0f', 100)
_POLICIES = (
  simulation.asp(),
  simulation.psp(4),
  simulation.psp(4, 4),
  simulation.bsp(),
)
_METHODS = {
  'async_sgd': servers.async_sgd(0.01),
  'dgs 1%': servers.dgs(0.01, 0.01),
}
_WIDTHS = (64, 96, 96, 48)  # of the layers of the perceptron


def _cluster(workers: int) -> clusters.Cluster:
  return clusters.with_stragglers(
    workers, law=clusters.shifted_exponential(0.5, 0.5)
  )


def print_simulations(workers: int, events: int) -> None:
  """Simulates every policy, and prints one line for each."""
  cluster = _cluster(workers)
  rows = []
  for policy in _POLICIES:
    start = time.process_time()
    trace = simulation.simulate_events(cluster, policy, events=events)
    seconds = time.process_time() - start
    rows.append(
      {
        'policy': policy.name,
        Column('CPU time', 's', '.1f'): seconds,
        Column('events per second', '', ',.0f'): events / seconds,
        Column('simulated time', 's', ',.1f'): trace.seconds[-1],
        _OF_GOAL: seconds / events * 1e6 / _GOAL,
      }
    )
  note = f'{events:,} events of {workers:,} workers.'
  reporting.Table('simulation_events', 'simulation', rows, note=note).show()


def print_replays(workers: int, events: int) -> None:
  """Replays a trace with every method, and prints one line for each."""
  trace = simulation.simulate_events(
    _cluster(workers), simulation.asp(), events=events
  )

  # A perceptron, and 32 random examples per worker.
  keys = jax.random.split(jax.random.key(0), 5)
  shapes = itertools.pairwise(_WIDTHS)
  params = [
    0.1 * jax.random.normal(k, s) for k, s in zip(keys[:3], shapes, strict=True)
  ]
  x = jax.random.normal(keys[3], (workers, 32, _WIDTHS[0]))
  y = jax.random.normal(keys[4], (workers, 32, _WIDTHS[-1]))

  def loss(params: list[jax.Array], x: jax.Array, y: jax.Array) -> jax.Array:
    for weights in params[:-1]:
      x = jax.nn.relu(x @ weights)
    return jnp.mean((x @ params[-1] - y) ** 2)

  def gradient(params: list[jax.Array], work: servers.Work) -> list[jax.Array]:
    rows = (8 * work.count + jnp.arange(8)) % 32
    return jax.grad(loss)(params, x[work.shard, rows], y[work.shard, rows])

  rows = []
  for name, method in _METHODS.items():
    compile_seconds, seconds = _time_replay(trace, method, gradient, params)
    rows.append(
      {
        'method': name,
        Column('compilation', 's', '.1f'): compile_seconds,
        Column('replay', 's', '.1f'): seconds,
        Column('events per second', '', ',.0f'): events / seconds,
        _OF_GOAL: events / seconds / _RATE,
      }
    )
  entries = sum(p.size for p in params)
  note = f'{events:,} events of {workers} workers, with {entries:,} parameters.'
  reporting.Table('simulation_replays', 'simulation', rows, note=note).show()


def _time_replay(
  trace: simulation.EventTrace,
  method: servers.ParameterServer,
  gradient: servers.Gradient,
  params: list[jax.Array],
) -> tuple[float, float]:
  """Returns the seconds to compile a replay, and to run it."""

  def replay(params: list[jax.Array]) -> servers.ServerState:
    return simulation.replay_events(trace, method, gradient, params).server

  start = time.perf_counter()
  compiled = jax.jit(replay).lower(params).compile()
  ready = time.perf_counter()
  jax.block_until_ready(compiled(params))
  return ready - start, time.perf_counter() - ready


def main(argv: Sequence[str]) -> None:
  """Prints both tables."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  print_simulations(flags.FLAGS.workers, flags.FLAGS.events)
  print_replays(64, flags.FLAGS.replayed)


if __name__ == '__main__':
  flags.DEFINE_integer('workers', 1000, 'Number of workers.', lower_bound=5)
  flags.DEFINE_integer('events', 1_000_000, 'Simulated events.', lower_bound=1)
  flags.DEFINE_integer('replayed', 20_000, 'Replayed events.', lower_bound=64)
  app.run(reporting.recordable(main))
