"""DreamDDP against local SGD on two hosts: the time of a round of four steps.

An MLP has four layers of 1 MB, and the link carries one in about the time of a
backward pass (arXiv 2502.11058). Each round is one program of `runtime.one_round`.
"""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import optax

from experiments.papers import emulation, on_hosts, study, tasks
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import algorithms, runtime

MBIT = 160
LAYERS = 4
WIDTH = 512
BATCH = 1500
LEARNING_RATE = 0.01


def _loss(params: Any, batch: jax.Array) -> jax.Array:
  return jnp.mean(tasks.apply_mlp(params, batch) ** 2)


def _phases(path: str, like: Any) -> list[int]:
  """One layer per step, which is what `plan_phases` gives for equal layers."""
  return [int(path.split('/')[0])]


def seconds() -> dict[str, float]:
  """Returns the time of a round of each method."""
  workers = on_hosts.one_worker_per_host()
  widths = (WIDTH,) * (LAYERS + 1)
  params = workers.replicate(tasks.init_mlp(widths, jax.random.key(0)))
  batches = workers.replicate(jnp.ones((LAYERS, BATCH, WIDTH)))
  methods = {
    'no communication': optax.sgd(LEARNING_RATE),
    'all-reduce in every step': algorithms.allreduce_sgd(LEARNING_RATE, **AXIS),
    'local SGD': algorithms.local_sgd(LEARNING_RATE, LAYERS, **AXIS),
    'DreamDDP': algorithms.dream_ddp(
      optax.sgd(LEARNING_RATE), LAYERS, phases=_phases, **AXIS
    ),
  }
  times = {}
  for name, tx in methods.items():
    tx = optax.with_extra_args_support(tx)

    def step(row, batch, tx=tx, **extra):
      return emulation.step(tx, _loss, row, batch, **extra), None

    run = jax.jit(workers.spmd(runtime.one_round(step, LAYERS)))
    times[name] = on_hosts.median_seconds(
      lambda rows, run=run: run(rows, batches)[0],
      (params, workers.init(tx, params)),
      calls=7,
    )
  return times


@study.kept
def timed() -> study.Metrics:
  """Returns the result of `seconds`."""
  return on_hosts.as_mesh(seconds, MBIT)


def table() -> study.Table:
  """Returns each method's time, and its speedup over local SGD."""
  times = timed()
  rows = [
    {
      'Method': name,
      Column('Round', 's', '.2f'): time,
      Column('Speedup over local SGD', '', '.2f'): times['local SGD'] / time,
    }
    for name, time in times.items()
  ]
  return study.Table(rows, f'Two hosts at {MBIT} Mbit/s.')
