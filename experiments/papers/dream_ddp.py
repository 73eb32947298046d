"""DreamDDP against local SGD on two hosts: the time of a round of four steps.

An MLP has four layers of 1 MB, and the link carries one in about the time of a
backward pass (arXiv 2502.11058). Within one program, Gloo lets no transfer run beside
computation. But the means of `dream_ddp` do not depend on the step's gradient, so
the last row runs them as a program of their own.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from experiments.papers import emulation, on_hosts, study, tasks
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import algorithms, runtime

MBIT = 80
LAYERS = 4
WIDTH = 512
BATCH = 3000
LEARNING_RATE = 0.01


def _loss(params: Any, batch: jax.Array) -> jax.Array:
  return jnp.mean(tasks.apply_mlp(params, batch) ** 2)


def dream_ddp(inner: optax.GradientTransformation) -> Any:
  """Returns DreamDDP with one layer per step, which is what `plan_phases` gives here."""

  def phases(path, like):
    return [int(path.split('/')[0])]

  return algorithms.dream_ddp(inner, LAYERS, phases=phases, **AXIS)


def split_round(
  workers: runtime.Workers, gradients: Callable[[Any], Any]
) -> Callable[[Any], Any]:
  """Returns a round of `dream_ddp` around SGD, whose means run beside `gradients`."""
  means = dream_ddp(optax.set_to_zero())

  @jax.jit
  @workers.spmd
  def average(params, state):
    updates, state = means.update(params, state, params)
    return optax.apply_updates(params, updates), state

  descend = jax.jit(lambda x, g: optax.tree.add_scale(x, -LEARNING_RATE, g))

  def one_round(rows):
    for _ in range(LAYERS):
      at_start = gradients(rows[0])
      averaged, state = average(*rows)
      rows = descend(averaged, at_start()), state
    return rows

  return one_round


def _beside(params: Any, batch: jax.Array) -> Callable[[], Any]:
  """Starts the gradient on the batch's device, which has a queue of its own."""
  own = jax.tree.map(lambda x: x.addressable_data(0), params)
  started = _gradient(jax.device_put(own, batch.sharding), batch)

  def row(x, like):
    x = jax.device_put(x, like.addressable_data(0).sharding)
    return jax.make_array_from_single_device_arrays(
      like.shape, like.sharding, [x]
    )

  return lambda: jax.tree.map(row, jax.block_until_ready(started), params)


_gradient = jax.jit(jax.vmap(jax.grad(_loss), (0, None)))


def seconds() -> dict[str, float]:
  """Returns the time of a round of each method."""
  firsts = [jax.local_devices(process_index=i)[0] for i in range(2)]
  workers = runtime.on_mesh(
    runtime.make_mesh(devices=firsts, workers=2), 'workers'
  )
  widths = (WIDTH,) * (LAYERS + 1)
  params = workers.replicate(tasks.init_mlp(widths, jax.random.key(0)))
  batch = jnp.ones((BATCH, WIDTH), device=jax.local_devices()[1])
  batches = workers.replicate(jnp.ones((LAYERS, BATCH, WIDTH)))
  methods = {
    'no communication': optax.sgd(LEARNING_RATE),
    'all-reduce in every step': algorithms.allreduce_sgd(LEARNING_RATE, **AXIS),
    'local SGD': algorithms.local_sgd(LEARNING_RATE, LAYERS, **AXIS),
    'DreamDDP, one program': dream_ddp(optax.sgd(LEARNING_RATE)),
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
      calls=3,
    )
  times['DreamDDP, means in a second program'] = on_hosts.median_seconds(
    split_round(workers, functools.partial(_beside, batch=batch)),
    (params, workers.init(dream_ddp(optax.set_to_zero()), params)),
    calls=3,
  )
  return times


@study.kept
def timed() -> study.Metrics:
  """Returns the result of `seconds`."""
  return on_hosts.as_mesh(seconds, MBIT, devices=2)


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
