"""Which sites may join a quorum, and how many a quorum needs."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence

from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._sites import site, summaries
from jax_dsgd.actors._sites.learner import Learner, Members
from jax_dsgd.actors._sites.roster import Roster

_LOG = logging.getLogger('jax_dsgd.actors')


def minimum(min_sites: int | None, workers: int, lost_part: str) -> int | None:
  """Returns the size of the smallest quorum; None if the sites' data decide.

  Args:
    min_sites: the user's minimum, if any.
    workers: the number of sites.
    lost_part: the state that is lost with any one site; '' if there is none.
  """
  if min_sites is None:
    return workers if lost_part else None
  checks.integer('min_sites', min_sites, at_most=workers)
  if lost_part and min_sites < workers:
    raise ValueError(
      f'min_sites must be {workers}, since {lost_part} is lost with its site, got {min_sites}'
    )
  return min_sites


def per_site(
  shards: int | Sequence[int], workers: int, hosts: int
) -> list[int]:
  """Returns the devices of each site."""
  counts = list(shards) if isinstance(shards, Sequence) else [shards] * workers
  if len(counts) != workers:
    raise ValueError(
      f'shards must be one number, or one for each of {workers} sites, got {shards}'
    )
  counts = [checks.integer('shards', x) for x in counts]
  is_even = (
    len(set(counts)) == 1 and counts[0] % checks.integer('hosts', hosts) == 0
  )
  if hosts != 1 and not is_even:
    raise ValueError(
      f'shards must be a multiple of hosts={hosts}, and equal on all sites, got {shards}'
    )
  return counts


class Admission:
  """Admits the sites whose versions, data and weights match the driver's.

  Values that the driver lacks are compared with those of the first site.
  """

  def __init__(self, roster: Roster, learner: Learner, frozen: PyTree):
    self._roster = roster
    self._workers = learner.workers
    self._admit = learner.admit
    known = summaries.identity(learner, frozen)
    self._expected = {name: (x, 'the driver') for name, x in known.items()}
    self._has_started = False

  def wait_for(self, count: int) -> None:
    """Waits for the first sites, and raises if any fails to load or to match."""
    while (found := len(self.ready())) < count:
      self._roster.wait(f'only {found} of at least {count} sites are ready')
    # Wait briefly for the rest: a site in the first quorum need not heal.
    end = time.monotonic() + self._roster.grace
    while len(self.ready()) < self._workers and time.monotonic() < end:
      time.sleep(0.1)
    self._has_started = True

  def ready(self) -> Members:
    """Returns the admitted sites, in the order of their ranks."""
    admitted = []
    for index, loaded in sorted(self._roster.ready().items()):
      fault = loaded
      if not isinstance(loaded, Exception):
        fault = self._difference(index, loaded)
      if not isinstance(fault, Exception):
        admitted.append(index)
      elif self._has_started:
        # One faulty site must not end a run that has started.
        _LOG.warning('site %d cannot join this run: %s', index, fault)
        if fault is loaded:  # A disk or a download may work the next time.
          self._roster.restart(index, 'did not load the job')
        else:
          self._roster.refuse(index, fault)
      else:
        # At the start, it probably shows a mistake in the setup.
        raise fault
    return tuple(admitted)

  def _difference(self, index: int, loaded: site.Identity) -> Exception | None:
    """Returns an error that names the first mismatch; None if there is none."""
    for name, x in loaded.items():
      expected, owner = self._expected.setdefault(name, (x, f'site {index}'))
      # Norms of weights round differently on other devices.
      if isinstance(x, float) and math.isclose(
        x, float(expected), rel_tol=1e-5
      ):
        continue
      if x != expected:
        return ValueError(
          f'the {name} on site {index} must be {expected}, as on {owner}, got {x}'
        )
    try:
      self._admit(loaded)
    except ValueError as error:
      return error
    return None
