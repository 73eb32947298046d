"""Starts the actors of a site: it gets its machines first, and then its processes load the job."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Any

from jax_dsgd.actors._shared import connection
from jax_dsgd.actors._sites import host, roster
from jax_dsgd.actors._sites.placement import Placement
from jax_dsgd.actors._sites.remote import DiedError, Remote

_LOG = logging.getLogger('jax_dsgd.actors')


class Starter:
  """Requests sites. Each method takes the nodes of all processes that have one."""

  def __init__(
    self,
    ray: Any,
    source: roster.Source,
    devices: Sequence[int],
    placement: Placement,
  ):
    self._ray = ray
    # Unpickling an array starts JAX, which a site must configure first.
    self._source = ray.cloudpickle.dumps(source)
    self._devices = devices  # of each process, by site
    self._placement = placement

  def request(self, index: int, taken: Sequence[str]) -> Remote:
    """Asks for the machines of a site."""
    actor = Remote(self._ray)
    self._reserve(index, actor, taken)
    if actor.group is None:
      self._launch(index, actor)
    return actor

  def poll(self, index: int, actor: Remote, taken: Sequence[str]) -> str:
    """Sets `loaded` once a site is ready or has raised; returns how it was lost, or ''."""
    try:
      if not actor.handles and not self._accept(index, actor, taken):
        return ''
      if not actor.pids and not _find(index, actor):
        return ''  # Waiting for machines has no timeout.
      # One process may fail while the others wait for it.
      done, _ = self._ray.wait(
        actor.loading, num_returns=len(actor.loading), timeout=0
      )
      if len(results := actor.get(done)) == len(actor.loading):
        numbers = [number for number, _ in results]
        by_number = dict(zip(numbers, actor.handles, strict=True))
        actor.handles = [by_number[x] for x in sorted(numbers)]
        actor.loaded = results[0][1]
      elif time.monotonic() > actor.heard + connection.PREPARATION:
        return 'did not load the job'
    except DiedError:
      return 'died'
    except Exception as error:  # Whatever the user's code has raised there
      text = ' '.join(str(error).split())
      actor.loaded = ValueError(f'on site {index}: {text or repr(error)}')
      actor.loaded.__cause__ = error
    return ''

  def _reserve(self, index: int, actor: Remote, taken: Sequence[str]) -> None:
    actor.excluded = self._placement.full(taken)
    actor.group = self._placement.reserve(index, actor.excluded)

  def _accept(self, index: int, actor: Remote, taken: Sequence[str]) -> bool:
    """Starts the processes of a site if its reserved machines are not full."""
    full = self._placement.full(taken)
    nodes = self._placement.nodes(actor.group)
    if actor.excluded - full and not nodes or not full.isdisjoint(nodes):
      # A machine has become free, or another site was there first.
      self._ray.util.remove_placement_group(actor.group)
      self._reserve(index, actor, taken)
    elif nodes:
      actor.nodes = nodes
      self._launch(index, actor)
    return bool(actor.handles)

  def _launch(self, index: int, actor: Remote) -> None:
    for options in self._placement.options(index, actor.group):
      remote = self._ray.remote(
        concurrency_groups=host.CONCURRENCY_GROUPS,
        # A heartbeat must not wait behind the download of an earlier call.
        allow_out_of_order_execution=True,
        **options,
      )
      actor.handles.append(remote(host.Host).remote(index))
    actor.where = [
      x.where.options(concurrency_group='aside').remote() for x in actor.handles
    ]
    job = self._source, connection.jax_options(), self._devices[index]
    actor.loading = [
      x.load.remote(*job, (i, len(actor.handles)), actor.where[0])
      for i, x in enumerate(actor.handles)
    ]


def _find(index: int, actor: Remote) -> bool:
  """Returns whether the processes of a site run, and notes where."""
  places = actor.get(actor.where) if actor.is_ready(actor.where) else []
  for place in places:
    _LOG.info('site %d is process %d on %s', index, place.pid, place.machine)
    actor.heard = time.monotonic()
  actor.pids = [x.pid for x in places]
  actor.nodes = [x.node for x in places] or actor.nodes
  return bool(places)
