"""DGS against ASGD on Ray, with the server behind a slow link.

The server is on one host and all workers are on the other. They train an MLP of
0.4 MB on MNIST, and each step is stretched to 0.1 s. DGS (arXiv 1910.10929) sends
1 % of the entries in both directions. Learning rates are tuned on a replay.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from experiments.benchmarks import hosts
from experiments.papers import on_hosts, study, tasks
from experiments.records import Column
from jax_dsgd import actors, clusters, servers, simulation
from jax_dsgd.trainer.models import losses

MBIT = 40
WORKERS = 8
STEP_SECONDS = 0.1
BATCH = 64
TARGET = 94.0
MOST_PUSHES = 2500
EVERY = 25
METHODS = {'ASGD': servers.async_sgd, 'DGS': servers.dgs}
_CLUSTER = clusters.uniform(WORKERS, law=clusters.log_normal(STEP_SECONDS, 0.1))


@functools.cache
def _replay(name: str) -> Callable[..., jax.Array]:
  """Returns `(key, learning rate) -> test accuracy after every 25 pushes`."""
  task = tasks.mnist(128)
  events = WORKERS + MOST_PUSHES
  trace = simulation.simulate_events(_CLUSTER, simulation.asp(), events=events)

  @jax.jit
  def replay(train, test, key, learning_rate):
    def gradient(params, work):
      own = jax.random.fold_in(key, work.count * WORKERS + work.shard)
      examples = jax.random.randint(own, (BATCH,), 0, len(train[0]))
      return jax.grad(task.loss)(params, [x[examples] for x in train])

    return simulation.replay_events(
      trace,
      METHODS[name](learning_rate),
      gradient,
      task.init(key),
      record=lambda x: (
        100 * (task.apply(x, test[0]).argmax(1) == test[1]).mean()
      ),
      record_at=np.arange(WORKERS - 1 + EVERY, events, EVERY),
    ).history

  return functools.partial(replay, task.train, task.test)


@study.kept
def replayed(name: str, seed: int, learning_rate: float) -> study.Metrics:
  """Returns the pushes to the target; if it is missed, all of them and the last error."""
  accuracy = np.asarray(_replay(name)(jax.random.key(seed), learning_rate))
  reached = EVERY * (1 + np.flatnonzero(accuracy >= TARGET))
  return {'pushes': min(reached, default=MOST_PUSHES + 100 - accuracy[-1])}


def _read(shard: int, step: int, examples: int) -> Any:
  inputs, targets = jax.device_get(tasks.mnist(128).train)
  chosen = np.random.default_rng((shard, step)).choice(len(inputs), examples)
  return inputs[chosen], targets[chosen]


def _evaluate(params: Any) -> study.Metrics:
  return tasks.mnist(128).test_metrics(params)


def race(address: str, learning_rates: dict[str, float]) -> study.Metrics:
  """Returns for each method the time, the pushes and the bytes to the target."""
  results = {}
  with actors.Ray(address, resources={'site1': 1 / WORKERS}) as pool:
    for name, rate in learning_rates.items():
      job = actors.Job(
        method=METHODS[name](rate),
        params=tasks.mnist(128).init(jax.random.key(0)),
        loss=lambda x, batch, key: losses.mean(
          tasks.apply_mlp(x, batch[0]), batch[1]
        ),
        read=_read,
        workers=WORKERS,
        batch_size=BATCH,
        evaluate=_evaluate,
      )
      lines = []
      records = actors.Records(
        log_every=EVERY,
        on_log=lambda x, lines=lines: lines.append(
          x | {'link': hosts.bytes_on_link()}
        ),
        should_stop=lambda lines=lines: any(
          x['accuracy'] >= TARGET for x in lines
        ),
      )
      actors.train(
        job, steps=MOST_PUSHES, pool=pool, cluster=_CLUSTER, records=records
      )
      results[name] = lines
  return results


@study.kept
def timed(learning_rates: dict[str, float]) -> study.Metrics:
  """Returns the result of `race`."""
  return on_hosts.as_ray_driver(race, MBIT, learning_rates)


def table() -> study.Table:
  """Returns the time of both methods to the target."""
  start = {'learning_rate': 0.05}
  values = {
    x: study.tuned(replayed, x, start=start, by='pushes') for x in METHODS
  }
  rows = []
  for name, lines in timed(
    {x: values[x]['learning_rate'] for x in values}
  ).items():
    first = lines[0]
    last = next((x for x in lines if x['accuracy'] >= TARGET), lines[-1])
    pushes = last['step'] - first['step']
    seconds = last['training_seconds'] - first['training_seconds']
    has_reached = last['accuracy'] >= TARGET
    rows.append(
      {
        'Method': name,
        Column(f'Time to {TARGET:g} %', 's', '.1f'): last['training_seconds']
        if has_reached
        else math.inf,
        Column('Pushes', '', ',.0f'): last['step'],
        Column('Pushes per second', '', '.1f'): pushes / seconds,
        Column('From the server per push', 'kB', '.0f', 1e-3): (
          last['link'] - first['link']
        )
        / pushes,
        study.TUNED: study.text(values[name]),
      }
    )
  note = (
    f'{WORKERS} workers, which could make {WORKERS / STEP_SECONDS:.0f} pushes per '
    f'second, and a link of {MBIT} Mbit/s.'
  )
  return study.Table(rows, note, [0], needs_data=True)
