"""Training on workers that are separate processes, far apart or of unequal speed.

* Sites that come and go: `train_across_sites` runs a `Job` with any transform. It
  is a loop around `Sites`, which runs a `Learner`.
* `serve_sites` is the head of users' own loops; see `runtime.across_sites`.
* `train` runs a `Job` under a policy of `simulation`, keeps the `Records` that you
  ask for, and returns a `Run`. Its rounds have `period_of` the job as local steps.
* Pools of workers: `Ray` has real processes, here or on a cluster, and raises
  `LostError` if one cannot be brought back. `Emulated` runs the same driver in
  this process, on a simulated clock. Start Ray nodes of your own from Python inside
  `without_cloud_detection`.
* `Tiers` is a loss of which clients may train only the first layers.
* `replay` computes the parameters of a run again from its trace.
"""

from jax_dsgd.actors._loops.head import serve_sites
from jax_dsgd.actors._policies.train import period_of, replay, train
from jax_dsgd.actors._pools import Emulated, Ray
from jax_dsgd.actors._shared.connection import (
  LostError,
  without_cloud_detection,
)
from jax_dsgd.actors._shared.jobs import Job
from jax_dsgd.actors._shared.records import Records, Run
from jax_dsgd.actors._shared.tiers import Tiers
from jax_dsgd.actors._sites.driver import Sites
from jax_dsgd.actors._sites.learner import Learner
from jax_dsgd.actors._sites.training import train_across_sites

__all__ = (
  'Emulated',
  'Job',
  'Learner',
  'LostError',
  'Ray',
  'Records',
  'Run',
  'Sites',
  'Tiers',
  'period_of',
  'replay',
  'serve_sites',
  'train',
  'train_across_sites',
  'without_cloud_detection',
)
