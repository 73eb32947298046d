"""Simulates an experiment on the cluster of its config."""

from __future__ import annotations

from typing import TYPE_CHECKING

from jax_dsgd import clusters, simulation
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.tasks import traces

if TYPE_CHECKING:
  from jax_dsgd.trainer.assembly.build import Experiment


def trace(
  built: Experiment,
  cluster: clusters.Cluster,
  policy: simulation.Policy,
  *,
  batch: int,
) -> traces.Trace:
  """Simulates the run on a cluster, with the messages of its algorithm."""
  if cluster.size != built.workers.count:
    raise errors.ConfigError(
      f'config.cluster must have config.workers={built.workers.count} workers, '
      f'got {cluster!r} with {cluster.size}'
    )
  steps = built.config['steps']
  seed = built.config['seed']
  local_steps = built.config['local_steps']
  policy = policy.with_steps(local_steps)

  # Events of a parameter server: the trace ends with the last push of the run.
  if built.server is not None:
    with errors.config_errors('config.policy'):
      return traces.of_pushes(
        cluster,
        policy,
        built.server,
        params=built.shapes,
        pushes=steps,
        batch=batch,
        seed=seed,
      )

  # Rounds of any other algorithm.
  rounds = -(-steps // local_steps)
  with errors.config_errors('config.algorithm'):
    message_bytes = simulation.message_bytes(
      built.tx,
      built.shapes,
      built.workers,
      rounds=rounds,
      local_steps=local_steps,
    )
  with errors.config_errors('config.policy'):
    result = simulation.simulate_rounds(
      cluster,
      policy,
      rounds=rounds,
      message_bytes=message_bytes,
      batch=batch,
      seed=seed,
    )
  largest_tier = result.tier.max(initial=0)
  if largest_tier > built.task.tiers:
    raise errors.ConfigError(
      f'config.model must have tier {largest_tier}, which config.policy gives to a client, got '
      f'{built.config["model"]["name"]} with {built.task.tiers} tiers'
    )
  return result
