"""AutoHet's uneven pipeline against an equal split, on a fast and a slow device.

Two CPU devices, with a core each, are the stages of a pipeline of 12 layers (arXiv
2512.20953). A busy loop in each pass of a layer makes one device slower. The
schedule, the messages and the update are those of `parallel.PlannedPipelines`.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Sequence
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
WIDTH = 64
SLOWDOWNS = (2.0, 3.0)
_ITERATIONS = 300_000  # of a forward pass on the fast device


def _busy(x: jax.Array, work: jax.Array) -> jax.Array:
  """Returns x after a sequential loop, which XLA cannot remove."""
  count = (_ITERATIONS * work).astype(jnp.int32)
  bounded = jax.lax.fori_loop(0, count, lambda _, y: jnp.cos(y), x.sum())
  return jnp.where(bounded > 2, 0, x)


@jax.custom_vjp
def _slow(x: jax.Array, work: jax.Array) -> jax.Array:
  """The identity, whose backward pass takes twice as long as its forward pass."""
  return _busy(x, work)


_slow.defvjp(
  lambda x, work: (x, work),
  lambda work, cotangent: (_busy(cotangent, 2 * work), None),
)


def _layer(params: Any, x: jax.Array) -> jax.Array:
  return _slow(jnp.tanh(x @ params['kernel']), params['work'])


def _plan(works: Sequence[float]) -> planning.PipelinePlan:
  cluster = clusters.Cluster('mixed', tuple(map(clusters.constant, works)))
  return planning.plan_pipelines(
    cluster, layers=LAYERS, micro_batches=MICRO_BATCHES, pipelines=1
  )


def seconds(assumed: Sequence[float], works: Sequence[float]) -> float:
  """Returns the time of a step on machines of `works`, with the plan for `assumed`."""
  plan = _plan(assumed)
  work = np.zeros(LAYERS, np.float32)
  for (machine,), layers, _ in plan.pipelines[0].stages:
    work[layers] = works[machine]
  model = parallel.StagedModel(
    first=lambda params, batch: batch,
    layer=_layer,
    last=lambda params, x, batch: jnp.mean(x**2),
  )
  run = parallel.PlannedPipelines(model, optax.sgd(0.1), plan)
  kernels = np.tile(np.eye(WIDTH, dtype=np.float32), (LAYERS, 1, 1))
  layers = {'kernel': kernels, 'work': work}
  state = run.init({'first': (), 'layers': layers, 'last': ()})
  batch = np.ones((MICRO_BATCHES, WIDTH), np.float32)

  def step(state):
    state, _ = run.step(state, batch)
    jax.block_until_ready(state.machines)
    return state

  return on_hosts.median_seconds(step, state, calls=3)


def _use_two_devices() -> None:
  jax.config.update('jax_num_cpu_devices', 2)


@study.kept
def timed() -> study.Metrics:
  """Returns the times on the fast device alone, with an equal split, and with the plan."""
  with multiprocessing.get_context('spawn').Pool(1, _use_two_devices) as pool:
    return {
      'alone': pool.apply(seconds, ([1], [1])),
      'equal': [pool.apply(seconds, ([1, 1], [1, x])) for x in SLOWDOWNS],
      'planned': [pool.apply(seconds, ([1, x], [1, x])) for x in SLOWDOWNS],
    }


def table() -> study.Table:
  """Returns the speedups of the plan at each slowdown."""
  times = timed()
  rows = []
  for i, slowdown in enumerate(SLOWDOWNS):
    stages = _plan([1, slowdown]).pipelines[0].stages
    layers = {x.machines[0]: len(x.layers) for x in stages}
    planned = times['planned'][i]
    rows.append(
      {
        Column('Slowdown of the second device'): slowdown,
        Column('Its layers in the plan'): layers.get(1, 0),
        Column('Speedup over an equal split', '', '.2f'): times['equal'][i]
        / planned,
        Column('Speedup over the fast device alone', '', '.2f'): times['alone']
        / planned,
      }
    )
  note = f'A step on the fast device alone takes {times["alone"]:.2f} s.'
  return study.Table(rows, note)
