"""Trains a job across sites."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import checkpoint
from jax_dsgd._internal import checks, intervals, paths
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._shared import jobs
from jax_dsgd.actors._shared.records import Records, Run
from jax_dsgd.actors._sites.driver import Sites
from jax_dsgd.actors._sites.learner import OfJob
from jax_dsgd.actors._sites.ray_sites import RayLauncher
from jax_dsgd.actors._sites.roster import Launcher


def train_across_sites(
  job: jobs.Source,
  *,
  steps: int,
  pool: Launcher | None = None,
  records: Records | None = None,
  min_sites: int | None = None,
  shards: int | Sequence[int] = 1,
  hosts: int = 1,
  whole_state: bool | None = None,
) -> Run:
  """Trains any transform on sites that come and go. Only its payloads travel.

  Each worker of the job is a site, and reads the shard with its number. While all are
  connected, the result is that of `runtime.emulate`.

  * If a site dies, hangs, raises or has a gradient that is not finite, the others abort
    the exchange in flight, and repeat it without that site. With `Job.takeover`, they also
    compute its batches.
  * A site whose model the majority contradicts is restarted. Without a majority, the run ends.
    Models that only drift apart by rounding are realigned.
  * With `Job.balance`, faster sites compute more of each global batch.
  * A new or restarted site downloads the state of a peer while the others train, and joins
    between two rounds. Its residuals and the moments of its local steps start anew.
  * At each change, references, trackers and the residuals of `server=` restart on all.
  * If the method does not fit the number of members, the run waits for more.
  * The chunks of a sharded optimizer are lost with their site. The run then waits for
    all sites, and goes back to its last checkpoint.

  Args:
    job: the job, or a function that builds it in each process. For a topology, make its
      `method` a function of the number of members.
    steps: the steps of each site; local steps count one by one.
    pool: where the sites run; None starts a local `Ray` for this run.
    records: what is logged and stored. Metrics are means over the members, each of
      which evaluates its own model. At the last step, they evaluate the mean model.
    min_sites: the minimum number of sites. Training pauses while fewer are connected.
      With None it starts with all, and continues with any number. If the others may not or
      cannot read the data of an absent site, it waits for that site.
    shards: the devices over which a site shards its model, or one number per site.
    hosts: the processes of a site, as for a TPU slice. Each has `shards / hosts` devices.
    whole_state: whether checkpoints hold the rows of all sites, from which a run resumes bit
      for bit. Otherwise they hold what a joiner copies, from one site. None means True for a
      new run, and the stored setting for a resumed one.

  Returns:
    The mean of the members' models, the trace and the metrics.

  Raises:
    ValueError: a method that cannot be cut, a site with other versions or weights, a
      workdir of another run, an unreachable address, or models that differ without a majority.
    FloatingPointError: a loss or a gradient that is not finite on all sites. Any other
      error on all sites is raised too. The last step before it is saved.
    LostError: too few sites are left, and no further one comes.

  >>> from jax_dsgd import actors, algorithms
  >>> job = actors.Job(  # site s has the loss (x - s)^2
  ...   method=algorithms.ef_sign_sgd(0.05, axis_name='workers'), params=jnp.zeros(()),
  ...   loss=lambda x, batch, key: jnp.mean((x - batch) ** 2),
  ...   read=lambda shard, step, examples: np.full(examples, shard), workers=3, batch_size=1)
  >>> pool = actors.Emulated([(2, 10, 99)])  # The last site is lost at step 10.
  >>> print(train_across_sites(job, steps=60, pool=pool).params.round(2))
  1.0
  """
  steps = checks.integer('steps', steps)
  records = records or Records()
  params = None
  if isinstance(job, jobs.Job) and job.init is None:
    # A joiner need not download the initial parameters.
    params = jax.device_get(jax.tree.map(jnp.asarray, job.params))
    job = dataclasses.replace(job, params=jax.eval_shape(lambda x: x, params))

  with contextlib.ExitStack() as stack:
    sites = Sites(
      functools.partial(OfJob, job),
      pool or stack.enter_context(RayLauncher()),
      min_sites=min_sites,
      shards=shards,
      hosts=hosts,
      params=params,
    )
    stack.enter_context(sites)
    checkpoints = None
    if records.workdir:
      folder = paths.absolute(records.workdir) / 'checkpoints'
      checkpoints = stack.enter_context(checkpoint.Checkpoints(folder))
    start = sites.start(
      checkpoints,
      whole_state=whole_state,
      on_save=records.on_save,
      checkpoint_seconds=records.checkpoint_seconds,
    )
    if start > steps:
      raise ValueError(
        f'steps must be >= {start}, the step that {records.workdir} is at, got {steps}'
      )
    records.on_start(start)
    metrics, rows = _run(sites, records, start, steps)
    trace, fitted = sites.measured(records.workdir)
    params = jax.tree.map(jobs.mean_of_rows, jax.device_get(rows['params']))
    return Run(params, trace, metrics, fitted, sites.restarts)


def _run(
  sites: Sites, records: Records, first: int, steps: int
) -> tuple[list[dict[str, float]], PyTree]:
  """Trains from a step on; returns the metrics and the last rows."""
  config = {
    'steps': steps,
    'log_every': records.log_every,
    'eval_every': records.eval_every or records.log_every,
    'checkpoint_every': records.checkpoint_every if records.workdir else steps,
  }
  metrics = []
  for start, step in intervals.spans(config, first):
    evaluates = intervals.is_due(step, 'eval_every', config)
    sites.advance(step, settle=evaluates)
    losses = [sites.losses.pop(x).values() for x in range(start, step)]
    means = np.array([np.mean([*x], dtype=np.float64) for x in losses])
    # A method that skips steps may leave some that are not finite.
    if not np.isfinite(means).any():
      raise FloatingPointError(
        f'the loss is not finite at step {step}: lower the learning rate'
      )
    loss = float(means[np.isfinite(means)].mean())
    line = {'step': step, 'loss': loss, **sites.metrics()}
    line |= sites.evaluate(mean_model=step == steps) if evaluates else {}
    metrics.append(line)
    records.on_log(metrics[-1])

    if records.should_stop() or step == steps:
      break
    if intervals.is_due(step, 'checkpoint_every', config):
      sites.checkpoint()
  is_early = bool(metrics) and metrics[-1]['step'] < steps
  return metrics, sites.finish(will_resume=is_early)
