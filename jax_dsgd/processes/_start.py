"""Connects the processes of one program."""

from __future__ import annotations

import math
import os
import platform
from collections.abc import Mapping

import jax
import optax

from jax_dsgd._internal import checks, compilations, jax_flags
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.processes import _cluster, _liveness, _rendezvous


def start(
  coordinator: str | None = None,
  count: int | None = None,
  index: int | None = None,
  *,
  facts: Mapping[str, str] | None = None,
  seconds: float = 300,
  elastic: float | None = None,
  heartbeat_timeout: int = 100,
  shutdown_timeout: int = 300,
) -> None:
  """Connects the processes of one program, or says within a set time why it cannot.

  Call it before any other function of JAX. It takes the place of
  `jax.distributed.initialize`, which it calls. On a machine that belongs to no
  cluster, and without arguments, it does nothing. The timeouts have JAX's
  defaults. Process 0 listens at JAX_COORDINATOR_BIND_ADDRESS, if that is set.

  Args:
    coordinator: host:port of process 0; None for JAX_COORDINATOR_ADDRESS in the
      environment. TPU pods, SLURM, Kubernetes, Open MPI 4, and Open MPI 5 on
      one host need none.
    count: how many processes there are; None for JAX_NUM_PROCESSES, or what the
      launcher says. With 1, a process runs alone under any launcher.
    index: which one this is, from 0; None for JAX_PROCESS_ID, or what the
      launcher says. On TPUs, `jax.process_index()` may differ from it.
    facts: what must be equal on all processes, by name, such as a hash of the
      config. Versions of Python, JAX and optax always must.
    seconds: how long to wait for processes that are missing.
    elastic: None if all processes must end when one dies. Else the others go on
      without it, see `elastic_steps`, once it has not answered for so many
      seconds. The same command starts it again. On CPU, a process that keeps
      the others waiting in a collective for longer ends the run.
    heartbeat_timeout: the seconds without a heartbeat after which JAX takes a
      process for dead. `elastic` replaces it.
    shutdown_timeout: the seconds that a finished process waits for the others.

  Raises:
    RuntimeError: the same line on all processes: who is missing, who was
      started twice, or who differs in which fact.
    ValueError: some of coordinator, count and index, but not all; or a launcher
      that announces several processes without a coordinator.
  """
  seconds = checks.number('start: seconds', seconds, above=0)
  heartbeat = checks.integer('start: heartbeat_timeout', heartbeat_timeout)
  shutdown = checks.integer('start: shutdown_timeout', shutdown_timeout)
  cluster = _cluster.find(coordinator, count, index, seconds)
  if cluster.coordinator_address is None:
    return
  address = _rendezvous.split('coordinator', cluster.coordinator_address)
  coordinator = _rendezvous.join(address)
  count = checks.integer('start: count', cluster.num_processes)
  index = checks.integer('start: index', cluster.process_id, at_least=0)
  if index >= count:
    raise ValueError(f'start: index must be below {count}, got {index}')
  bind = cluster.coordinator_bind_address
  bind = bind or os.environ.get('JAX_COORDINATOR_BIND_ADDRESS')
  rejoins = elastic is not None
  if rejoins:
    heartbeat = math.ceil(checks.number('start: elastic', elastic, above=0))
    _leave_behind(heartbeat)
  if count > 1:
    facts = {**_versions(), 'number of processes': str(count), **(facts or {})}
    connections = _rendezvous.call(
      coordinator, count, index, facts, seconds, rejoins=rejoins, bind=bind
    )
    _liveness.keep(connections)
  jax.distributed.initialize(
    coordinator,
    count,
    index,
    local_device_ids=cluster.local_device_ids,
    cluster_detection_method=cluster.cluster_detection_method,
    coordinator_bind_address=bind,
    # Nobody is missing now, so a short `seconds` must not hurry JAX.
    initialization_timeout=max(math.ceil(seconds), 300),
    heartbeat_timeout_seconds=heartbeat,
    shutdown_timeout_seconds=shutdown,
  )
  if not rejoins:
    compilations.turn_off_among_cpus()
    # Connects all devices now: on CPU, processes that reach their first
    # collective more than 30 seconds apart would wait forever.
    multihost_utils.sync_global_devices('jax_dsgd: start')


def _leave_behind(seconds: int) -> None:
  """Lets processes go on when one has died, and ends its collectives."""
  jax.config.update('jax_enable_recoverability', True)
  jax_flags.add_xla_flags(
    xla_cpu_collective_timeout_seconds=str(seconds),
    # The rest is from "Cancelling Collectives" in JAX's guide to fault tolerance.
    xla_gpu_nccl_terminate_on_error='false',
    xla_gpu_nccl_async_execution='true',
    xla_gpu_nccl_blocking_communicators='false',
  )
  os.environ.setdefault('XLA_PYTHON_CLIENT_ABORT_COLLECTIVES_ON_FAILURE', '1')
  os.environ.setdefault('XLA_PYTHON_CLIENT_USE_TFRT_GPU_CLIENT', '1')


def _versions() -> dict[str, str]:
  return {
    'version of Python': platform.python_version(),
    'version of JAX': jax.__version__,
    'version of optax': optax.__version__,
  }
