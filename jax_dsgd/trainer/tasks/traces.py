"""Traces of a config: the schedule of events on its cluster, under its policy.

The trace of a parameter server has events, and each step of the run is a push.
The trace of any other algorithm has rounds of `local_steps` steps.
"""

from __future__ import annotations

import dataclasses

import jax
import numpy as np

from jax_dsgd import clusters, servers, simulation
from jax_dsgd._internal import paths
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import feeds

Trace = simulation.EventTrace | simulation.RoundTrace
FILE = 'trace.npz'  # in a workdir


def of_pushes(
  cluster: clusters.Cluster,
  policy: simulation.Policy,
  server: servers.ParameterServer,
  *,
  params: PyTree,
  pushes: int,
  batch: int,
  seed: int,
) -> simulation.EventTrace:
  """Simulates a parameter server, whose messages have the bytes of its payloads.

  Args:
    cluster: the machines.
    policy: who waits for whom.
    server: the method.
    params: the parameters of the model, or their shapes.
    pushes: the number of pushes, with the last of which the trace ends.
    batch: examples per worker and step.
    seed: the seed of the machines and of the policy.

  Raises:
    ValueError: the simulator refuses an argument.
  """
  push_bytes, answer_bytes = servers.message_bytes(server, params)
  trace = simulation.simulate_events(
    cluster,
    policy,
    # At most one pull per push, and the first pulls
    events=2 * pushes + cluster.size,
    up_bytes=push_bytes,
    down_bytes=answer_bytes,
    batch=batch,
    seed=seed,
  )

  # End with the last push.
  end = int(np.flatnonzero(trace.pushes)[pushes - 1]) + 1
  columns = {name: getattr(trace, name)[:end] for name in trace.dtypes}
  return dataclasses.replace(trace, **columns)


def follow(
  feed: feeds.Feed, trace: simulation.RoundTrace, *, local_steps: int
) -> feeds.Feed:
  """Returns the feed with the rows of the trace as `control`, and with its batch sizes.

  Batches must have the largest size of the trace. A worker with smaller batches
  trains on the first examples of each. After the end of the trace its last row
  holds.

  Args:
    feed: the feed.
    trace: the rounds.
    local_steps: steps per round.

  Raises:
    ValueError: the feed has a `control` of its own, or the tasks of the trace
      have more steps than a round.

  >>> feed = feeds.own_parts([np.arange(4), np.arange(4)], 2, workers=2)
  >>> trace = simulation.simulate_rounds(clusters.uniform(2), simulation.fastest(1), rounds=2)
  >>> follow(feed, trace, local_steps=3).control(2, 3).active.tolist()
  [[True, False], [True, False], [True, False]]
  """
  if feed.control(0) is not None:
    raise ValueError(
      'on a cluster config.policy decides who takes part, and this feed does too'
    )
  most_steps = trace.steps.max()
  if most_steps > local_steps:
    raise ValueError(
      f'the tasks of config.policy must have at most config.local_steps={local_steps} steps, '
      f'got {most_steps}'
    )
  # [rounds, workers]
  rows = jax.tree.map(np.asarray, simulation.controls(trace))
  sizes = simulation.batch_sizes(trace)

  def rounds_of(step, steps):
    rounds = np.arange(step, step + steps) // local_steps
    return np.minimum(rounds, len(trace.seconds) - 1)

  def control(step, steps=1):
    return jax.tree.map(lambda x: x[rounds_of(step, steps)], rows)

  def examples(step, steps=1):
    return sizes[rounds_of(step, steps)]

  if (sizes == sizes.max()).all():
    return feed._replace(control=control)
  return feed._replace(control=control, examples=examples)


def measures_at(
  trace: Trace, step: int, *, local_steps: int
) -> dict[str, float]:
  """Returns the simulated seconds after a step, and the share of useful time until then.

  A step is over with its push, or at the end of its round.
  Of all workers' time, `useful_time` is the share in which they did work that was
  used. The rest is waiting, messages, failures, and work that was canceled.

  >>> cluster = clusters.with_stragglers(2, fraction=0.5, factor=4)
  >>> trace = simulation.simulate_rounds(cluster, simulation.bulk(), rounds=2)
  >>> measures_at(trace, 2, local_steps=1)
  {'simulated_seconds': 8.0, 'useful_time': 0.625}
  >>> [measures_at(trace, x, local_steps=2)['simulated_seconds'] for x in (1, 2, 3)]
  [4.0, 4.0, 8.0]
  """
  if isinstance(trace, simulation.EventTrace):
    end = float(trace.seconds[trace.pushes][step - 1])
    used = trace.pushes & (trace.seconds <= end)
    spent = trace.seconds - trace.started
  else:
    end = float(trace.seconds[-(-step // local_steps) - 1])
    used = trace.active & (trace.seconds <= end)[:, None]
    spent = trace.finished - trace.started
  return {
    'simulated_seconds': end,
    'useful_time': float(spent[used].sum() / (trace.workers * end)),
  }


def load(workdir: str) -> Trace:
  """Reads the trace of a workdir, of either kind."""
  path = paths.with_data(paths.of(workdir) / FILE)
  with path.open('rb') as stream, np.load(stream) as file:
    kind = getattr(simulation, str(file['kind']))
  return kind.load(path)
