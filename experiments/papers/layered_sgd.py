"""Layered SGD on two hosts of two workers: is a step max(load, link) or their sum?

In arXiv 1906.05936, workers load the next batch while the nodes average. Here a
sleep stands for loading, and the gradient of 2 MB takes no time. The flat all-reduce
gets the same chance to overlap, through JAX's asynchronous dispatch.
"""

from __future__ import annotations

import functools
import time
from typing import Any

import jax
import jax.numpy as jnp

from experiments.papers import on_hosts, study
from experiments.records import Column
from jax_dsgd import algorithms, runtime

MBIT = 100
ENTRIES = 500_000
LOAD_SECONDS = 0.15


def _step(update: Any, overlaps: bool, rows: Any) -> Any:
  rows = update(*rows)
  if not overlaps:
    jax.block_until_ready(rows)
  time.sleep(LOAD_SECONDS)
  return rows


def seconds() -> dict[str, list[float]]:
  """Returns the time of a step of each method, without overlap and with it."""
  mesh = runtime.make_mesh(nodes=2, workers=2)
  workers = runtime.on_mesh(mesh, ('nodes', 'workers'))
  methods = {
    'flat all-reduce': algorithms.allreduce_sgd(
      0.1, axis_name=workers.axis_name
    ),
    'layered SGD': algorithms.lsgd(
      0.1, axis_name='nodes', inner_axis_name='workers'
    ),
  }
  params = workers.replicate(jnp.ones(ENTRIES))
  times = {}
  for name, tx in methods.items():

    def update(params, state, tx=tx):
      updates, state = tx.update(params, state, params)
      return params + updates, state

    step = functools.partial(_step, jax.jit(workers.spmd(update)))
    rows = params, workers.init(tx, params)
    times[name] = [
      on_hosts.median_seconds(functools.partial(step, overlaps), rows, calls=9)
      for overlaps in (False, True)
    ]
  return times


@study.kept
def timed() -> study.Metrics:
  """Returns the result of `seconds`."""
  return on_hosts.as_mesh(seconds, MBIT)


def table() -> study.Table:
  """Returns the time of a step of each method."""
  rows = [
    {
      'Method': name,
      Column('Step, loading after the mean', 's', '.2f'): after,
      Column('Step, loading during the mean', 's', '.2f'): during,
    }
    for name, (after, during) in timed().items()
  ]
  note = f'Two hosts at {MBIT} Mbit/s; loading takes {LOAD_SECONDS} s.'
  return study.Table(rows, note)
