"""How a worker's model is split over its devices, if a config asks for a plan."""

from __future__ import annotations

from collections.abc import Callable

import jax
from jax.sharding import AbstractMesh, Mesh

from jax_dsgd import planning
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.tasks.task import Batch, Task

__all__ = ('planned',)

# `(task, a worker's micro-batch, mesh) -> the task with the planned loss`
Planner = Callable[[Task, Batch, Mesh | AbstractMesh], Task]


def planned(
  *,
  flops: float = 1e14,
  bandwidth: float = 5e10,
  latency: float = 1e-6,
  memory: float | None = None,
) -> Planner:
  """Splits the model and its activations as `planning.plan_shardings` advises.

  Args:
    flops: operations per second of one device.
    bandwidth: bytes per second between the devices of a worker.
    latency: their latency in seconds.
    memory: bytes per device; None for what the device reports, if it does.
  """

  def plan_task(task, batch, mesh):
    key = jax.eval_shape(jax.random.key, 0)
    trained = jax.eval_shape(task.init, key)
    frozen = task.init_frozen and jax.eval_shape(task.init_frozen, key)

    def loss(params, batch, batch_stats, key, frozen):
      return task.with_frozen(frozen).loss(params, batch, batch_stats, key)

    plan = planning.plan_shardings(
      loss,
      *(trained, batch, jax.eval_shape(task.init_stats), key, frozen),
      mesh=mesh,
      axis_names=['model'],
      flops=flops,
      bandwidth=bandwidth,
      latency=latency,
      memory=_device_memory() if memory is None else memory,
    )

    def planned_loss(params, batch, batch_stats, key, tier=None):
      return plan.function(
        _part(params, trained), batch, batch_stats, key, _part(params, frozen)
      )

    return task._replace(loss=planned_loss, plan=plan)

  return plan_task


def _device_memory() -> float | None:
  return (jax.local_devices()[0].memory_stats() or {}).get('bytes_limit')


def _part(params: PyTree, like: PyTree) -> PyTree:
  """Returns the leaves that another tree has, in its structure."""
  by_name = leaves.by_name(params)
  return jax.tree.structure(like).unflatten(
    by_name[name] for name in leaves.by_name(like)
  )
