"""Finds the processes of a program in the variables that its launcher has set."""

from __future__ import annotations

import math
import os
import zlib
from typing import NamedTuple

# The variables with the number of processes, the rank, and the rank on its host.
_LAUNCHERS = (
  ('WORLD_SIZE', 'RANK', 'LOCAL_RANK'),  # torchrun, which the others may start
  (
    'OMPI_COMM_WORLD_SIZE',
    'OMPI_COMM_WORLD_RANK',
    'OMPI_COMM_WORLD_LOCAL_RANK',
  ),
  ('MV2_COMM_WORLD_SIZE', 'MV2_COMM_WORLD_RANK', 'MV2_COMM_WORLD_LOCAL_RANK'),
  ('PMI_SIZE', 'PMI_RANK', 'MPI_LOCALRANKID'),  # MPICH, Intel MPI
  ('SLURM_STEP_NUM_TASKS', 'SLURM_PROCID', 'SLURM_LOCALID'),
  # These set only a rank.
  ('JAX_NUM_PROCESSES', 'PALS_RANKID', 'PALS_LOCAL_RANKID'),
  ('JAX_NUM_PROCESSES', 'PMIX_RANK', ''),
)


class Cluster(NamedTuple):
  """Arguments of `jax.distributed.initialize`; None where they are unknown."""

  coordinator_address: str | None = None
  num_processes: int | None = None
  process_id: int | None = None
  local_device_ids: int | None = None
  cluster_detection_method: str | None = None
  coordinator_bind_address: str | None = None


def find(
  coordinator: str | None, count: int | None, index: int | None, seconds: float
) -> Cluster:
  """Completes the arguments of `start`. A single process has no coordinator.

  Raises:
    ValueError: there are several processes, but they cannot find each other.
  """
  given = Cluster(
    coordinator or os.environ.get('JAX_COORDINATOR_ADDRESS') or None,
    _integer('JAX_NUM_PROCESSES') if count is None else count,
    _integer('JAX_PROCESS_ID') if index is None else index,
  )
  is_complete = None not in given[:3]
  if given.num_processes == 1 and not is_complete:
    return Cluster()
  for size, rank, local_rank in _LAUNCHERS:
    if _announces_several(size, rank, given.num_processes):
      if is_complete:
        return given
      return _of_launcher(given, size, rank, local_rank, seconds)
  # JAX would restrict even the only task of a launcher to one of its GPUs.
  if is_complete:
    return given._replace(cluster_detection_method='deactivate')
  if os.environ.get('OMPI_COMM_WORLD_SIZE') == '1' and given == Cluster():
    return given  # Newer versions of JAX would demand mpi4py.
  found = _ask_jax(given, seconds)
  if found.num_processes == 1 and 'JAX_LOCAL_DEVICE_IDS' not in os.environ:
    return Cluster()
  if None in found[:3] and found != Cluster():
    raise ValueError(
      'start: coordinator, count and index must all be set where JAX finds no cluster, got '
      f'{found[:3]}'
    )
  return found


def process_id() -> int:
  """Returns the index that this process was started with; 0 on the coordinator.

  On TPUs `jax.process_index()` differs from it: that follows the chips' places.
  """
  from jax._src import distributed

  return distributed.global_state.process_id


def _integer(name: str) -> int | None:
  """Returns the value of an environment variable; None if it is not set."""
  text = os.environ.get(name, '').strip()
  if text and not text.isdecimal():
    raise ValueError(f'start: {name} must be an integer >= 0, got {text!r}')
  return int(text) if text else None


def _announces_several(size: str, rank: str, count: int | None) -> bool:
  """Whether these variables show that this process is one of several."""
  if not os.environ.get(rank, '').isdecimal():
    return False
  if (announced := _integer(size)) is not None:
    return announced > 1
  # Only for launchers that set no size: a lone RANK may be a user's own variable.
  return size == 'JAX_NUM_PROCESSES' and bool(count or _integer(rank))


def _ask_jax(given: Cluster, seconds: float) -> Cluster:
  """Completes the arguments on TPUs, and under SLURM, Open MPI 4 and Kubernetes."""
  # Private, but all that `jax.distributed.initialize` itself uses.
  from jax._src import clusters

  found = clusters.ClusterEnv.auto_detect_unset_distributed_params(
    *given[:3], None, None, math.ceil(seconds)
  )
  return Cluster(*found[:3])


def _of_launcher(
  given: Cluster, size: str, rank: str, local_rank: str, seconds: float
) -> Cluster:
  """Completes the arguments under the launcher that has set these variables."""
  count = given.num_processes or _integer(size)
  cause = None
  try:
    found = _ask_jax(given, seconds)
    # With another count JAX has seen an outer launcher, as SLURM around mpirun.
    if None not in found[:3] and count in (None, found.num_processes):
      return found
  except RuntimeError as error:  # For Open MPI 5, newer versions demand mpi4py.
    cause = error

  local_address = None if given.coordinator_address else _local_address(count)
  coordinator = given.coordinator_address or local_address
  if coordinator is None or count is None:
    missing = ['JAX_COORDINATOR_ADDRESS=HOST:PORT of rank 0'] * (
      not coordinator
    )
    missing += ['JAX_NUM_PROCESSES'] * (not count)
    name = size if size in os.environ else rank
    raise ValueError(
      f'start: {name}={os.environ[name]} announces several processes: set '
      f'{" and ".join(missing)} on all of them, or JAX_NUM_PROCESSES=1 for independent runs'
    ) from cause
  has_devices = 'JAX_LOCAL_DEVICE_IDS' in os.environ
  return Cluster(
    coordinator_address=coordinator,
    num_processes=count,
    process_id=_integer(rank) if given.process_id is None else given.process_id,
    # One GPU per process, as under the launchers that JAX knows.
    local_device_ids=None if has_devices else _integer(local_rank),
    cluster_detection_method='deactivate',
    coordinator_bind_address=local_address,
  )


def _local_address(count: int | None) -> str | None:
  """Returns a coordinator for a job of Open MPI whose ranks are all on this host."""
  job = os.environ.get('PMIX_NAMESPACE')
  if not job or not count or _integer('OMPI_COMM_WORLD_LOCAL_SIZE') != count:
    return None
  port = 61440 + zlib.crc32(job.encode()) % 4096  # The range that JAX uses
  return f'127.0.0.1:{_integer("JAX_COORDINATOR_PORT") or port}'
