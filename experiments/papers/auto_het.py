"""AutoHet's uneven pipeline against an equal split, on devices with injected slowdowns.

Four CPU devices are the stages of one pipeline of 12 layers. A sleep in each pass of
a layer stands for its time on a fast or a slow GPU (arXiv 2512.20953). The schedule,
the messages and the update are those of `parallel.PlannedPipelines`.
"""

from __future__ import annotations

import multiprocessing
import time
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.papers import on_hosts, study
from experiments.records import Column
from jax_dsgd import clusters, parallel, planning

LAYERS = 12
MICRO_BATCHES = 12
# The seconds of one layer for one micro-batch, by machine
CLUSTERS = {
  'two are 2 times slower': (0.01, 0.01, 0.02, 0.02),
  'one is 3 times slower': (0.01, 0.01, 0.01, 0.03),
}


def _sleep(x: jax.Array, seconds: jax.Array) -> jax.Array:
  def sleep(x, seconds):
    time.sleep(float(seconds))
    return x

  return jax.pure_callback(
    sleep, jax.ShapeDtypeStruct(x.shape, x.dtype), x, seconds
  )


@jax.custom_vjp
def _slow(x: jax.Array, seconds: jax.Array) -> jax.Array:
  """The identity, with a third of its time forward, and two thirds backward."""
  return _sleep(x, seconds / 3)


_slow.defvjp(
  lambda x, seconds: (x, seconds),
  lambda seconds, cotangent: (_sleep(cotangent, 2 * seconds / 3), None),
)


def _layer(params: Any, x: jax.Array) -> jax.Array:
  return _slow(jnp.tanh(x @ params['kernel']), params['seconds'])


def seconds(planned: tuple[float, ...], real: tuple[float, ...]) -> float:
  """Returns the time of a step, of the plan for one cluster on another."""
  plan = _plan(planned)
  per_layer = np.zeros(LAYERS, np.float32)
  for (machine,), layers, _ in plan.pipelines[0].stages:
    per_layer[layers] = real[machine]
  model = parallel.StagedModel(
    first=lambda params, batch: batch,
    layer=_layer,
    last=lambda params, x, batch: jnp.mean(x**2),
  )
  run = parallel.PlannedPipelines(model, optax.sgd(0.1), plan)
  kernels = np.tile(np.eye(16, dtype=np.float32), (LAYERS, 1, 1))
  layers = {'kernel': kernels, 'seconds': per_layer}
  state = run.init({'first': (), 'layers': layers, 'last': ()})
  batch = np.ones((MICRO_BATCHES, 16), np.float32)

  def step(state):
    state, _ = run.step(state, batch)
    jax.block_until_ready(state.machines)
    return state

  return on_hosts.median_seconds(step, state, calls=3)


def _plan(speeds: tuple[float, ...]) -> planning.PipelinePlan:
  cluster = clusters.Cluster('mixed', tuple(map(clusters.constant, speeds)))
  return planning.plan_pipelines(
    cluster, layers=LAYERS, micro_batches=MICRO_BATCHES, pipelines=1
  )


def _use_four_devices() -> None:
  jax.config.update('jax_num_cpu_devices', 4)


@study.kept
def timed() -> study.Metrics:
  """Returns the times of the equal split and of the plan, from a process with four devices."""
  with multiprocessing.get_context('spawn').Pool(1, _use_four_devices) as pool:
    return {
      name: [pool.apply(seconds, (x, real)) for x in ((0.01,) * 4, real)]
      for name, real in CLUSTERS.items()
    }


def table() -> study.Table:
  """Returns the predicted and the measured speedup on each cluster."""
  rows = []
  for name, (equal, uneven) in timed().items():
    plan = _plan(CLUSTERS[name])
    rows.append(
      {
        'Of four machines': name,
        'Layers per stage': ', '.join(
          str(len(x.layers)) for x in plan.pipelines[0].stages
        ),
        Column('Step, equal split', 's', '.2f'): equal,
        Column('Step, planned', 's', '.2f'): uneven,
        Column('Speedup', '', '.2f'): equal / uneven,
        Column('Predicted speedup', '', '.2f'): plan.symmetric_seconds
        / plan.seconds,
      }
    )
  return study.Table(rows, 'A layer takes 10 ms on a fast machine.')
