"""Typical clusters. Their figures have the right order of magnitude, and are not of one product."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.clusters._cluster import Availability, Cluster
from jax_dsgd.clusters._laws import Law, constant, log_normal

# Peak of dense half-precision arithmetic in 1e12 operations per second, and
# bytes of memory.
_GPUS = {
  'h100': (989, 80e9),
  'a100': (312, 80e9),
  'v100': (125, 32e9),
  't4': (65, 16e9),
}


def uniform(
  n: int,
  *,
  law: Law | None = None,
  latency: float = 0.0,
  bandwidth: float = 1e9,
  memory: float = 16e9,
) -> Cluster:
  """N equal workers.

  Args:
    n: the number of workers, >= 1.
    law: the law of compute time; `constant(1.0)` by default. Each worker has
      its own random stream.
    latency: seconds of every link, including those to the server.
    bandwidth: bytes per second of every link, including those to the server.
    memory: bytes per worker.

  >>> uniform(4)
  Cluster('uniform(4)', size=4)
  """
  n = checks.integer('uniform: n', n)
  return Cluster(
    name=f'uniform({n})',
    laws=(law or constant(1.0),) * n,
    latency=latency,
    bandwidth=bandwidth,
    server_latency=latency,
    server_bandwidth=bandwidth,
    memory=memory,
  )


def with_stragglers(
  n: int,
  *,
  fraction: float = 0.1,
  factor: float = 5.0,
  law: Law | None = None,
  up: float | None = None,
  down: float = 1.0,
) -> Cluster:
  """N workers, of which the last `round(fraction * n)` are `factor` times slower.

  Args:
    n: the number of workers, >= 1.
    fraction: the fraction of stragglers, in [0, 1].
    factor: how many times slower they are, > 0.
    law: the law of the other workers; `constant(1.0)` by default.
    up: for how many rounds a worker stays up on average, >= 1; None if workers
      never fail.
    down: for how many rounds it then stays down on average, >= 1.

  >>> [law.mean for law in with_stragglers(4, fraction=0.25, factor=3).laws]
  [1.0, 1.0, 1.0, 3.0]
  """
  n = checks.integer('with_stragglers: n', n)
  fraction = checks.number(
    'with_stragglers: fraction', fraction, at_least=0, at_most=1
  )
  law = law or constant(1.0)
  stragglers = round(fraction * n)
  laws = (law,) * (n - stragglers) + (law.slowed(factor),) * stragglers
  return Cluster(
    name=f'with_stragglers({n}, {fraction:g}, {factor:g})',
    laws=laws,
    availability=None if up is None else Availability(up=up, down=down),
  )


def tpu_pod(slices: int, per_slice: int, *, law: Law | None = None) -> Cluster:
  """Slices with fast links (1 us, 90 GB/s), connected by a data-center network (50 us, 6 GB/s).

  Args:
    slices: the number of slices, >= 1.
    per_slice: chips per slice, >= 1. Each chip is a worker.
    law: the law of a chip; `constant(1.0)` by default.

  >>> tpu_pod(2, 4).message_seconds(0, 1, 9e10) < tpu_pod(2, 4).message_seconds(0, 4, 9e10)
  True
  """
  slices = checks.integer('tpu_pod: slices', slices)
  per_slice = checks.integer('tpu_pod: per_slice', per_slice)
  _require_links_fit('tpu_pod', slices * per_slice)
  place = np.repeat(np.arange(slices), per_slice)
  is_near = place[:, None] == place
  return Cluster(
    name=f'tpu_pod({slices}, {per_slice})',
    laws=(law or constant(1.0),) * place.size,
    latency=np.where(is_near, 1e-6, 5e-5),
    bandwidth=np.where(is_near, 9e10, 6e9),
    server_latency=5e-5,
    server_bandwidth=6e9,
    memory=32e9,
  )


def _require_links_fit(name: str, n: int) -> None:
  """Checks the memory of two [n, n] float64 arrays and the cluster's copies of them."""
  checks.fits_in_memory(f'{name}: the links between {n:,} workers', 32 * n * n)


def gpu_rack(counts: Mapping[str, int], *, seconds: float = 1.0) -> Cluster:
  """GPUs of several kinds on one switch (10 us, 12.5 GB/s), in the given order.

  A nominal batch takes `seconds` on an h100. On other GPUs it takes longer in
  proportion to their peak.

  Args:
    counts: the number of GPUs of each kind: h100, a100, v100, t4.
    seconds: seconds per nominal batch on an h100, > 0.

  >>> [round(law.mean, 1) for law in gpu_rack({'h100': 1, 'a100': 2}).laws]
  [1.0, 3.2, 3.2]
  """
  laws = []
  memory = []
  for kind, count in counts.items():
    checks.choice('gpu_rack: a kind', kind, _GPUS)
    count = checks.integer(f'gpu_rack: the count of {kind}', count)
    peak, nbytes = _GPUS[kind]
    fastest_peak, _ = _GPUS['h100']
    laws += [constant(seconds * fastest_peak / peak)] * count
    memory += [nbytes] * count
  return Cluster(
    name='gpu_rack('
    + ', '.join(f'{kind}={count}' for kind, count in counts.items())
    + ')',
    laws=tuple(laws),
    latency=1e-5,
    bandwidth=1.25e10,
    server_latency=1e-5,
    server_bandwidth=1.25e10,
    memory=memory,
  )


def data_centers(
  sizes: Sequence[int],
  *,
  latency: float = 0.05,
  bandwidth: float = 1.25e8,
  law: Law | None = None,
) -> Cluster:
  """Data centers with 10 GB/s inside, connected by a slower wide-area network.

  The server is in the first center.

  Args:
    sizes: the number of workers in each center, >= 1.
    latency: seconds between two centers.
    bandwidth: bytes per second between two workers in different centers.
    law: the law of a worker; `constant(1.0)` by default.

  >>> round(data_centers([2, 1]).message_seconds(0, 2, 1.25e8), 2)
  1.05
  """
  sizes = [checks.integer('data_centers: sizes', size) for size in sizes]
  _require_links_fit('data_centers', sum(sizes))
  place = np.repeat(np.arange(len(sizes)), sizes)
  is_near = place[:, None] == place
  is_near_server = place == 0
  return Cluster(
    name=f'data_centers({sizes})',
    laws=(law or constant(1.0),) * place.size,
    latency=np.where(is_near, 1e-5, latency),
    bandwidth=np.where(is_near, 1e10, bandwidth),
    server_latency=np.where(is_near_server, 1e-5, latency),
    server_bandwidth=np.where(is_near_server, 1e10, bandwidth),
  )


def phones(n: int, *, seed: int = 0) -> Cluster:
  """Phones of very different speeds, with 1 MB/s, that are up in about a third of the rounds.

  Args:
    n: the number of phones, >= 1.
    seed: the seed of their speeds, bandwidths and availability.

  >>> phones(100).available(np.random.default_rng(0), 50).shape
  (50, 100)
  """
  n = checks.integer('phones: n', n)
  rng = np.random.default_rng(seed)
  # Most of them within a factor of ten
  mean_seconds = np.exp(rng.normal(0.0, 0.6, n))
  availability = Availability(
    up=rng.uniform(2, 8, n), down=rng.uniform(5, 15, n)
  )
  server_bandwidth = np.exp(rng.normal(np.log(1e6), 0.5, n))
  return Cluster(
    name=f'phones({n})',
    laws=tuple(log_normal(seconds, 0.3) for seconds in mean_seconds),
    latency=0.1,
    bandwidth=1e6,
    server_latency=0.1,
    server_bandwidth=server_bandwidth,
    memory=4e9,
    availability=availability,
  )
