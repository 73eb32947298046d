"""Fits a cluster to the task times in the trace of a real run."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from jax_dsgd import clusters, simulation
from jax_dsgd._internal import paths

# The times of tasks include their messages, which so cost nothing more.
_BANDWIDTH = 1e18


def fitted(
  trace: simulation.EventTrace | simulation.RoundTrace,
  prior: clusters.Cluster,
  *,
  batch: int,
  work: Mapping[int, float],
) -> tuple[clusters.Cluster, str]:
  """Returns a cluster with a log-normal distribution per worker, and its YAML file.

  Args:
    trace: the trace.
    prior: gives the pace of workers that finished nothing.
    batch: examples of a nominal batch.
    work: by tier, the fraction of the model that a worker computes.
  """
  batches = trace.steps * trace.examples / batch
  latency = 0.0
  if isinstance(trace, simulation.EventTrace):
    seconds = trace.seconds - trace.started
    workers = trace.worker
    done = trace.pushes
    canceled = np.zeros_like(done)
  else:
    seconds = trace.finished - trace.started
    workers = np.arange(trace.workers)
    done = trace.active
    batches *= np.vectorize(lambda m: work.get(m, 1.0))(trace.tier)
    # The trace has no size of canceled work: take the largest of its round.
    batches = np.where(done, batches, batches.max(axis=1, keepdims=True))
    canceled = ~done & (seconds > 0) & (batches > 0)
    # The server's time between rounds counts as one message each way.
    gaps = trace.started[1:] - trace.seconds[:-1, None]
    if (gaps >= 0).any():
      latency = float(np.median(gaps[gaps >= 0])) / 2

  pace = seconds / np.where(batches > 0, batches, 1)
  laws = [
    _log_normal(
      pace[done & (workers == w)], pace[canceled & (workers == w)], law.mean
    )
    for w, law in enumerate(prior.laws)
  ]
  cluster = clusters.Cluster(
    'measured',
    tuple(clusters.log_normal(**law) for law in laws),
    bandwidth=_BANDWIDTH,
    server_latency=latency,
    server_bandwidth=_BANDWIDTH,
  )
  return cluster, _as_yaml(laws, latency)


def save_measured(
  workdir: str | os.PathLike[str], trace: Any, cluster: str
) -> None:
  """Writes the trace of a run, and the file of its fitted cluster."""
  folder = paths.absolute(workdir)
  trace.save(folder / 'trace.npz')
  paths.write_text(folder / 'measured_cluster.yaml', cluster)


def _log_normal(
  finished: np.ndarray, canceled: np.ndarray, prior: float
) -> dict[str, float]:
  """Returns the arguments of `clusters.log_normal`. Canceled work gives lower bounds."""
  if not finished.size:
    return {'seconds': float(canceled.max(initial=prior)), 'sigma': 0.0}
  logs = np.log(finished)
  mean = finished.mean()
  sigma = logs.std()
  if canceled.size and sigma > 1e-6:
    from scipy import stats

    censored = stats.CensoredData(logs, right=np.log(canceled))
    center, sigma = stats.norm.fit(censored)
    mean = np.exp(center + sigma**2 / 2)
  return {'seconds': float(mean), 'sigma': float(sigma)}


def _as_yaml(laws: list[dict[str, Any]], latency: float) -> str:
  import yaml

  fields = {
    'name': 'measured',
    'workers': [{'law': {'log_normal': law}} for law in laws],
    'links': {'bandwidth': _BANDWIDTH},
    'server': {'latency': latency, 'bandwidth': _BANDWIDTH},
  }
  text = yaml.safe_dump(fields, default_flow_style=None, sort_keys=False)
  return f'# Measured seconds per nominal batch, messages included.\n{text}'
