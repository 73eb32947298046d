"""The public pools, each of which serves both policies and sites."""

from __future__ import annotations

from collections.abc import Sequence

from jax_dsgd.actors._policies.pools.emulated import EmulatedPool
from jax_dsgd.actors._policies.pools.on_ray import RayPool
from jax_dsgd.actors._sites import roster
from jax_dsgd.actors._sites.learner import Learner
from jax_dsgd.actors._sites.ray_sites import RayLauncher


class Ray(RayPool, RayLauncher):
  """Real processes: one Ray actor per worker, and one for the server.

  Use it as a context manager. Several runs may follow each other in it, and reuse
  its processes. If this program is already connected to Ray, that connection is
  used and left open.

  Attributes:
    processes: the process id of each actor that is ready, by worker; -1 is the server.
  """


class Emulated(EmulatedPool):
  """Runs all workers in this process, without Ray, to debug a job or a policy.

  A task takes the simulated time that the cluster gives it, or one second per
  nominal batch at a speed of 1. Unlike in `simulation`, the policy learns of an arrival only when
  it happens. Sites are threads, and their time is the number of steps.
  """

  def sites(
    self,
    source: roster.Source,
    learner: Learner,
    shards: Sequence[int],
    hosts: int = 1,
  ) -> roster.Roster:
    """Starts sites that share the driver's learner and devices, whatever `hosts` is."""
    speeds = self._speeds_of(learner.workers)
    return roster.Threads(learner, shards, self._outages, speeds)
