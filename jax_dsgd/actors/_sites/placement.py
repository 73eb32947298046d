"""Which machines the processes of a site may take."""

from __future__ import annotations

import collections
import ipaddress
import math
import os
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from jax_dsgd.actors._shared import connection

_NODE = 'ray.io/node-id'
_SLICE = 'ray.io/tpu-slice-name'
_REFRESH_SECONDS = 5.0
_TOKEN = {'memory': 2**20}  # A placement group must reserve something.
# By default, glibc reuses freed leaves of a few MB so badly that a site on CPUs takes three
# times the memory of its arrays. So map them one by one, in huge pages.
_MALLOC = 'glibc.malloc.mmap_threshold=2097152:glibc.malloc.hugetlb=1'


class Placement:
  """Requests the processes of sites, and limits how many share a machine.

  The limit is the smallest with which all sites have fit the cluster at any time: usually
  one. So a site whose machine is gone waits for it, or for a new one, and does not pile up
  on a survivor.

  Attributes:
    resources: what each process of a site requests, by site.
  """

  def __init__(
    self,
    ray: Any,
    resources: Sequence[Mapping[str, float]],
    hosts: int,
    *,
    is_limited: bool,
  ):
    self._ray = ray
    self.resources = resources
    self._hosts = hosts
    self._is_limited = is_limited
    self._limit = math.inf
    self._refreshed = -math.inf

  def full(self, taken: Sequence[str], *, over: int = 0) -> frozenset[str]:
    """Returns the nodes that have reached the limit, or exceed it by `over` processes.

    Args:
      taken: the node of each process that is placed.
      over: see above.
    """
    if (
      self._is_limited and time.monotonic() > self._refreshed + _REFRESH_SECONDS
    ):
      self._refreshed = time.monotonic()
      self._limit = min(self._limit, self._needed())
    counts = collections.Counter(taken).items()
    return frozenset(x for x, n in counts if n >= self._limit + over)

  def reserve(self, site: int, excluded: Collection[str]) -> Any:
    """Returns a placement group for a site; None for one process that may run anywhere.

    A group holds machines without a process, and gets all of them at once or none.
    """
    if self._hosts == 1 and not self._is_limited:
      return None
    resources = self.resources[site]
    strategy = 'STRICT_SPREAD' if self._limit == 1 else 'PACK'
    layout: dict[str, Any] = {'strategy': strategy}
    if 'TPU' in resources and self._hosts > 1:
      layout = {'topology_strategy': {_NODE: strategy, _SLICE: 'STRICT_PACK'}}
    if excluded:
      selector = {_NODE: f'!in({",".join(sorted(excluded))})'}
      layout['bundle_label_selector'] = [selector] * self._hosts
    bundle = dict(resources) or _TOKEN
    return self._ray.util.placement_group([bundle] * self._hosts, **layout)

  def nodes(self, group: Any) -> list[str]:
    """Returns the node of each process of a group; none until it is placed."""
    table = self._ray.util.placement_group_table(group)
    is_placed = table.get('state') == 'CREATED'
    return [*table['bundles_to_node_id'].values()] if is_placed else []

  def options(self, site: int, group: Any) -> list[dict[str, Any]]:
    """Returns the options of each actor of a site."""
    resources = self.resources[site]
    options = connection.actor_options(resources)
    # Only results that the driver needs come from a site: small ones may go inline.
    variables = options['runtime_env']['env_vars']
    del variables['RAY_max_direct_call_object_size']
    if variables.get('JAX_PLATFORMS') == 'cpu':
      variables['GLIBC_TUNABLES'] = os.environ.get('GLIBC_TUNABLES', _MALLOC)
    if group is None:
      return [options]
    if not resources:
      options |= _TOKEN
    in_group = (
      self._ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy
    )
    return [
      options | {'scheduling_strategy': in_group(group, i)}
      for i in range(self._hosts)
    ]

  def _needed(self) -> float:
    """Returns the fewest processes per machine with which all sites fit the cluster now."""
    request = self.resources[0]
    room = {}
    for node in (x for x in self._ray.nodes() if x['Alive']):
      # A restarted node stays listed for a while beside its successor.
      address = node['NodeManagerAddress']
      machine = node['NodeID'] if _is_loopback(address) else address
      room[machine] = (
        connection.places([node['Resources']], request) if request else math.inf
      )
    processes = len(self.resources) * self._hosts
    for limit in range(1, processes + 1):
      if sum(min(x, limit) for x in room.values()) >= processes:
        return limit
    return math.inf


def _is_loopback(address: str) -> bool:
  try:
    return ipaddress.ip_address(address).is_loopback
  except ValueError:  # A host name
    return False
