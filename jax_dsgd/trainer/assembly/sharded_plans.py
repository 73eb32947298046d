"""Plans a config whose workers are groups of machines of a described cluster."""

from __future__ import annotations

import copy
import math
from typing import Any, NamedTuple

import jax
import ml_collections
import numpy as np
from jax.sharding import AbstractMesh, NamedSharding

from jax_dsgd import clusters, planning
from jax_dsgd._internal import leaves
from jax_dsgd.trainer.aot import work
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import errors, loading

_FASTEST_LINK = 1e18  # stands for links that a cluster does not limit


class Sharded(NamedTuple):
  """A planned sharding of a config.

  Attributes:
    plan: that of one worker's micro-batch.
    fields: the fields of the config that ask for it.
    seconds: of a step, with an all-reduce of the gradients between the workers.
    split: the PartitionSpec of each trained leaf that is not whole, by its name.
  """

  plan: planning.ShardingPlan
  fields: dict[str, Any]
  seconds: float
  split: dict[str, Any]


def of(config: ml_collections.ConfigDict, cluster: clusters.Cluster) -> Sharded:
  """Plans for workers of `config.shards` consecutive machines. The slowest decides.

  Raises:
    errors.ConfigError: a wrong config, or the model does not fit.
  """
  shards = config.shards
  if not isinstance(shards, int) or shards < 1 or cluster.size % shards:
    raise errors.ConfigError(
      f'config.shards must divide the {cluster.size} machines of --cluster, got {shards!r}'
    )
  workers = cluster.size // shards
  plain: Any = copy.deepcopy(config)
  fields = {
    'runtime': 'emulate',
    'workers': workers,
    'shards': 1,
    'sharding': None,
  }
  loading.override(plain, fields)
  built = build.experiment(plain)

  machines = np.arange(cluster.size).reshape(workers, shards)
  sharding = {'name': 'planned', 'flops': _flops(built, cluster)}
  sharding |= _slowest_link(cluster, machines, axis=1)
  if math.isfinite(memory := float(cluster.memory.min())):
    sharding['memory'] = memory
  mesh = AbstractMesh((workers, shards), ('workers', 'model'))
  asked = built._replace(config=built.config | {'sharding': sharding})
  plan = build.planned_task(asked, mesh).plan
  assert plan is not None

  specs = leaves.by_name(plan.specs[0])
  nbytes = sum(
    4 * math.prod(NamedSharding(mesh, specs[name]).shard_shape(x.shape))
    for name, x in leaves.by_name(built.shapes).items()
  )
  link = _slowest_link(cluster, machines, axis=0)
  average = planning.ring_seconds('all-reduce', nbytes, workers, **link)
  return Sharded(
    plan=plan,
    fields={'runtime': 'mesh', 'workers': workers}
    | {f'sharding.{name}': x for name, x in sharding.items()},
    seconds=built.task.accumulation * plan.seconds + average,
    split={name: spec for name, spec in specs.items() if any(spec)},
  )


def _flops(built: build.Experiment, cluster: clusters.Cluster) -> float:
  """Returns the FLOP/s at which the slowest machine does its share in its seconds."""
  task = built.task
  key = jax.random.key(0)

  def gradient(frozen, params, batch):
    return task.with_frozen(frozen).gradient(
      params, batch, task.init_stats(), key
    )

  fed = built.stream.read(0, 1, np.arange(1))
  batch = jax.tree.map(lambda x: x[0, 0], fed.batch)
  program = jax.make_jaxpr(gradient)(built.frozen_shapes, built.shapes, batch)
  share = work.flops(program.jaxpr) * built.workers.count / cluster.size
  return float(f'{max(share, 1) / max(law.mean for law in cluster.laws):.3g}')


def _slowest_link(
  cluster: clusters.Cluster, machines: np.ndarray, axis: int
) -> dict[str, float]:
  """Returns the latency and bandwidth of the rings along an axis of the machines."""
  ring = machines.ravel(), np.roll(machines, -1, axis).ravel()
  return {
    'bandwidth': min(float(cluster.bandwidth[ring].min()), _FASTEST_LINK),
    'latency': float(cluster.latency[ring].max()),
  }
