"""The Ray actor that is one process of a site."""

from __future__ import annotations

import functools
import gc
import os
import pickle
import socket
import traceback
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax

from jax_dsgd._internal import compilations
from jax_dsgd.actors._shared import connection
from jax_dsgd.actors._sites import stepper
from jax_dsgd.actors._sites.site import Failure, Identity, Site

# Threads beside the one that computes: for messages and heartbeats, and for the shelf
CONCURRENCY_GROUPS = {'aside': 1, 'shelf': 2}
GROUP_OF = {'mail': 'aside', 'status': 'aside', 'shelf': 'shelf'}

_COMPILE_EVENTS = '/jax/core/compile/'


class Place(NamedTuple):
  """Where a process runs, and the address at which it could coordinate its site."""

  pid: int
  machine: str
  node: str
  coordinator: str


class Status(NamedTuple):
  """The answer to a heartbeat."""

  progress: int
  is_compiling: bool
  awaited: frozenset[int]


class Host:
  """Serves the driver and the peers. A site is one such actor per process."""

  def __init__(self, index: int, site: Site | None = None):
    self._index = index
    self._site = site or Site(index)
    self._compilations = _compilations()

  def where(self) -> Place:
    """Returns the place of this process."""
    ray = connection.import_ray()
    address = ray.util.get_node_ip_address()
    family = socket.AF_INET6 if ':' in address else socket.AF_INET
    with socket.socket(family) as free:
      free.bind((address, 0))
      port = free.getsockname()[1]
    address = f'[{address}]' if ':' in address else address
    node = ray.get_runtime_context().get_node_id()
    return Place(os.getpid(), socket.gethostname(), node, f'{address}:{port}')

  def load(
    self,
    source: bytes,
    options: Mapping[str, Any],
    devices: int,
    process: tuple[int, int],
    first: Place,
  ) -> tuple[int, Identity]:
    """Builds the learner, and returns the index that JAX gives this process.

    Args:
      source: the pickled function that builds the learner.
      options: the driver's JAX options.
      devices: those of this process.
      process: its number, and the number of processes of the site.
      first: the place of the first of them.
    """
    connection.take_over(options)
    jax.config.update('jax_num_cpu_devices', devices)
    number, hosts = process
    if hosts > 1:
      compilations.turn_off()  # Each machine has a cache of its own.
      jax.distributed.initialize(
        first.coordinator,
        hosts,
        number,
        cluster_detection_method='deactivate',
        coordinator_bind_address=first.coordinator,
      )
    connection.require_accelerator()
    found = jax.local_devices()
    if jax.process_count() != hosts or len(found) < devices:
      raise ValueError(
        f'a site must have {devices} devices in each of hosts={hosts} processes, '
        f'got {len(found)} in each of {jax.process_count()}'
      )
    # On TPUs the runtime numbers the processes.
    self._site = Site(self._index, jax.process_index())
    used = [x for i in range(hosts) for x in jax.local_devices(i)[:devices]]
    return jax.process_index(), self._site.load(
      pickle.loads(source)(), used, {}
    )

  def call(self, name: str, *args: Any) -> Any:
    """Calls a method of the site."""
    result = self._site.call(name, *args)
    if name in ('start', 'reconfigure'):
      # The traceback of an abort is a cycle, which holds two rows on the devices.
      gc.collect()
    if isinstance(result, Failure):
      return result._replace(error=_portable(result.error))
    return result

  def mail(self, name: str, *args: Any) -> None:
    """Calls a method of the inbox."""
    getattr(self._site.inbox, name)(*args)

  def shelf(self, name: str, *args: Any) -> Any:
    """Calls a method of the shelf."""
    return getattr(self._site.shelf, name)(*args)

  def status(self) -> Status:
    """Answers a heartbeat."""
    begun, ended = self._compilations
    progress = self._site.progress + begun + ended
    return Status(progress, begun > ended, self._site.inbox.awaited)


@functools.cache
def _compilations() -> list[int]:
  """Returns a list that counts the compilations which this process has begun, and ended."""
  counts = [0, 0]

  def count(index, event, *_, **__):
    counts[index] += event.startswith(_COMPILE_EVENTS)

  jax.monitoring.register_scalar_listener(functools.partial(count, 0))
  jax.monitoring.register_event_duration_secs_listener(
    functools.partial(count, 1)
  )
  return counts


def _portable(error: Exception) -> Exception:
  """Returns an error that the driver can unpickle, with this process's traceback as a note."""
  dumps = connection.import_ray().cloudpickle.dumps
  where = ''.join(traceback.format_tb(error.__traceback__))
  try:
    error = pickle.loads(dumps(error))
  except Exception:
    error = RuntimeError(stepper.described(error))
  error.add_note(f'On the site:\n{where}')
  return error
