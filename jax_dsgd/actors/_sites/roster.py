"""What a driver needs of its sites, and sites that are threads of its own process."""

from __future__ import annotations

import abc
import collections
import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent import futures
from typing import Any, Protocol

import jax

from jax_dsgd.actors._sites import transfers
from jax_dsgd.actors._sites.learner import Learner
from jax_dsgd.actors._sites.links import Deliver
from jax_dsgd.actors._sites.site import Failure, Identity, Report, Site

Source = Callable[[], Learner]

_LOG = logging.getLogger('jax_dsgd.actors')


class Roster(abc.ABC):
  """Starts sites, calls them, and restarts those that are lost.

  Attributes:
    restarted: how many sites were lost.
    losses: by site, how often it was lost in a row. The driver resets it.
    grace: the seconds that a run waits for more sites than it needs to start.
    patience: the seconds for which the members wait for a joiner's download, before they
      train on without it. With None, they wait for every transfer.
    is_remote: whether the sites are so far from the driver that they keep checkpoints too.
  """

  grace = 0.0
  patience: float | None = None
  is_remote = False

  def __init__(self, restarts: int):
    self.restarted = 0
    self.losses: collections.Counter[int] = collections.Counter()
    self._most_restarts = restarts

  def restart(self, site: int, reason: str) -> None:
    """Ends a site that is lost, and requests it again if it has restarts left."""
    self.dismiss(site)
    self.restarted += 1
    self.losses[site] += 1
    if self.losses[site] > self._most_restarts:
      _LOG.warning('site %d %s, and has no restart left', site, reason)
    else:
      _LOG.warning('site %d %s, and is restarted', site, reason)
      self._request(site)

  def refuse(self, site: int, reason: Exception) -> None:
    """Ends a site that does not fit the run."""
    self.dismiss(site)

  def move_one(self) -> int | None:
    """Replaces a site that shares its machine while another is idle; returns that site."""
    return None

  def times(self, site: int, report: Report) -> tuple[float, float]:
    """Returns a site's seconds per gradient, and those of the rest of a step."""
    seconds = report.seconds - report.gradient_seconds
    per_gradient = report.gradient_seconds / report.gradients
    return per_gradient, seconds / len(report.losses)

  @abc.abstractmethod
  def ready(self) -> Mapping[int, Identity | Exception]:
    """Returns the sites that have loaded the job, or that could not."""

  @abc.abstractmethod
  def call(
    self, name: str, arguments: Mapping[int, Sequence[Any]], quorum_id: int
  ) -> dict[int, Any]:
    """Calls a method of `Site` on some sites; returns the results of those that are not lost.

    If one is lost or returns a `Failure`, it aborts the quorum on all, so that none waits
    for messages.
    """

  @abc.abstractmethod
  def address(self, site: int) -> list[Deliver]:
    """Returns the functions with which peers send to the processes of a site."""

  @abc.abstractmethod
  def shelves(self, site: int) -> list[transfers.Endpoint]:
    """Returns the shelves of the processes of a site."""

  def dismiss(self, site: int) -> None:
    """Ends a site that it has started, for the rest of the run."""
    raise NotImplementedError

  @abc.abstractmethod
  def wait(self, reason: str) -> None:
    """Waits briefly for more sites, and raises if none will come."""

  @abc.abstractmethod
  def close(self) -> None:
    """Ends all sites."""

  def _request(self, site: int) -> None:
    """Asks for a new process of a site."""
    raise NotImplementedError


class Launcher(Protocol):
  """What `Sites` needs of a pool, such as `Ray` or `Emulated`."""

  def sites(
    self,
    source: Source,
    learner: Learner,
    shards: Sequence[int],
    hosts: int = 1,
  ) -> Roster:
    """Starts the sites. Site i has `shards[i]` devices, in `hosts` processes."""
    ...


class Threads(Roster):
  """Sites in this process. An outage is `(site, step of its loss, step of its return)`."""

  def __init__(
    self,
    learner: Learner,
    shards: Sequence[int],
    outages: Sequence[tuple[int, float, float]],
    speeds: Sequence[float],
  ):
    super().__init__(restarts=10)
    self._learner = learner
    self._shards = shards
    self._speeds = speeds
    self._programs: dict[Any, Any] = {}
    self._threads = futures.ThreadPoolExecutor(learner.workers)
    self._sites: dict[int, tuple[Site, Identity | Exception]] = {}
    self._outages = sorted(outages, key=lambda x: x[1])
    self._returns = dict.fromkeys(range(learner.workers), 0.0)
    self._step = 0.0
    self._begin_outages(self._returns, 0)

  def ready(self) -> Mapping[int, Identity | Exception]:
    for index in [k for k, x in self._returns.items() if x <= self._step]:
      site = Site(index)
      devices = jax.local_devices()[: self._shards[index]]
      try:
        loaded = site.load(self._learner, devices, self._programs)
      except Exception as error:  # Whatever the user's code has raised
        loaded = error
      self._sites[index] = site, loaded
      del self._returns[index]
    return {index: loaded for index, (_, loaded) in self._sites.items()}

  def call(
    self, name: str, arguments: Mapping[int, Sequence[Any]], quorum_id: int
  ) -> dict[int, Any]:
    sites = {index: self._sites[index][0] for index in arguments}
    running = {}
    for index, args in arguments.items():
      if name == 'advance':
        # A site stops at the step of its outage.
        ends = [lost for site, lost, _ in self._outages if site == index]
        args = [int(min([args[0], *ends])), *args[1:]]
      running[self._threads.submit(sites[index].call, name, *args)] = index

    results = {}
    try:
      for call in futures.as_completed(running):
        index = running[call]
        results[index] = call.result()
        is_lost = isinstance(results[index], Failure)
        if name == 'advance' and not is_lost:
          self._step = max(self._step, results[index].step)
          if is_lost := self._begin_outages([index], results[index].step):
            # Like a real site that dies, it reports nothing.
            del self._sites[index], results[index]
            self.restarted += 1
        if is_lost:
          _wait_until_stuck({x: sites[index] for x, index in running.items()})
          _abort(sites, quorum_id)
    except BaseException:
      # The other threads would wait for this site's messages forever.
      _abort(sites, quorum_id)
      raise
    return results

  def times(self, site: int, report: Report) -> tuple[float, float]:
    return 1 / self._speeds[site], 0.0

  def address(self, site: int) -> list[Deliver]:
    return [self._sites[site][0].inbox.deliver]

  def shelves(self, site: int) -> list[transfers.Endpoint]:
    return [transfers.local(self._sites[site][0].shelf)]

  def dismiss(self, site: int) -> None:
    del self._sites[site]

  def wait(self, reason: str) -> None:
    # Time is counted in steps, so skip to the next return.
    self._step = min(self._returns.values(), default=float('inf'))
    if self._step == float('inf'):
      raise ValueError(f'no further site will come, but {reason}')

  def close(self) -> None:
    _abort({index: site for index, (site, _) in self._sites.items()}, 1 << 62)
    self._threads.shutdown()

  def _request(self, site: int) -> None:
    # Like a real site, it takes longer after each loss in a row.
    self._returns[site] = self._step + 2 ** (self.losses[site] - 1) - 1

  def _begin_outages(self, sites: Collection[int], step: int) -> bool:
    """Starts the outages of these sites that are due; returns whether there were any."""
    begun = [x for x in self._outages if x[0] in sites and x[1] <= step]
    for outage in begun:
      self._outages.remove(outage)
      self._returns[outage[0]] = outage[2]
    return bool(begun)


def _wait_until_stuck(running: Mapping[futures.Future[Any], Site]) -> None:
  """Waits until each site is idle, or needs a message that no other site will send.

  How far the sites have come by then does not depend on the order of their threads.
  """
  sites = running.values()
  while True:
    arrivals = sum(site.inbox.arrivals for site in sites)
    is_stuck = all(
      site.inbox.awaited or (call.done() and not site.is_exchanging)
      for call, site in running.items()
    )
    # A message that has arrived meanwhile may have woken a site again.
    if is_stuck and arrivals == sum(site.inbox.arrivals for site in sites):
      return
    time.sleep(0.001)


def _abort(sites: Mapping[int, Site], quorum_id: int) -> None:
  for site in sites.values():
    site.inbox.abort(quorum_id)
