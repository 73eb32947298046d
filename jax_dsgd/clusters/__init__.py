"""Clusters: descriptions of machines, for simulation and planning.

A `Cluster` describes how fast each worker computes, what its links carry, how
much memory it has, when it is available, and how often it fails. Times are in
seconds, sizes in bytes, and work is counted in nominal batches. A seed gives
the same machines under every policy.

* Clusters: `uniform`, `with_stragglers`, `tpu_pod`, `gpu_rack`, `data_centers`,
  `phones`, and `from_yaml` for your own.
* Laws of compute time: `constant`, `shifted_exponential`, `log_normal`,
  `markov_slowdown`, `periodic`, and `recorded` for measured times.
"""

from jax_dsgd.clusters._cluster import Availability, Cluster, require_cluster
from jax_dsgd.clusters._from_yaml import from_yaml
from jax_dsgd.clusters._laws import (
  Law,
  Sampler,
  constant,
  log_normal,
  markov_slowdown,
  periodic,
  recorded,
  shifted_exponential,
)
from jax_dsgd.clusters._presets import (
  data_centers,
  gpu_rack,
  phones,
  tpu_pod,
  uniform,
  with_stragglers,
)

__all__ = (
  'Availability',
  'Cluster',
  'Law',
  'Sampler',
  'constant',
  'data_centers',
  'from_yaml',
  'gpu_rack',
  'log_normal',
  'markov_slowdown',
  'periodic',
  'phones',
  'recorded',
  'require_cluster',
  'shifted_exponential',
  'tpu_pod',
  'uniform',
  'with_stragglers',
)
