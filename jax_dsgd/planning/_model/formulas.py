"""The cost model: what communication costs in bytes and seconds, in closed form.

A message of b bytes takes `latency + b / bandwidth` seconds on a link. The
prices of ring collectives are in `costs`.
"""

from __future__ import annotations

import numpy as np

from jax_dsgd._internal import checks


def exposed_seconds(
  ready: np.ndarray, seconds: np.ndarray, end: float
) -> np.ndarray:
  """Returns the communication time that computation does not hide, if messages share one link.

  Each message is sent when it is ready and the one before it has arrived.

  Args:
    ready: [m] the times at which the messages are ready, in this order.
    seconds: [m] what each message takes.
    end: the time at which the computation ends.

  Returns:
    [m + 1] the seconds between the end of the computation and the arrival of
    the first 0, 1, ..., m messages; 0 where they arrive before.
  """
  arrivals = [0.0]
  for start, duration in zip(ready, seconds, strict=True):
    arrivals.append(max(arrivals[-1], start) + duration)
  return np.maximum(0.0, np.array(arrivals) - end)


def gossip_seconds(graphs: np.ndarray, links: np.ndarray) -> np.ndarray:
  """Returns the seconds of one round of gossip: workers send to their neighbors one by one.

  Args:
    graphs: [b, n, n] bool, adjacency matrices.
    links: [n, n] the seconds of a message from i to j.

  Returns:
    [b] the seconds of the worker that takes longest.
  """
  return (graphs * links).sum(axis=2).max(axis=1)


def consensus_seconds(graphs: np.ndarray, links: np.ndarray) -> np.ndarray:
  """Returns the seconds of gossip until disagreement shrinks by the factor e; at least one round.

  Args:
    graphs: [b, n, n] bool, adjacency matrices of undirected graphs with
      Metropolis weights.
    links: [n, n] the seconds of a message from i to j.

  Returns:
    [b] seconds; inf for graphs that are not connected.
  """
  n = len(links)
  workers = np.arange(n)
  degrees = graphs.sum(axis=2)
  weights = graphs / (1 + np.maximum(degrees[:, :, None], degrees[:, None, :]))
  weights[:, workers, workers] = 1 - weights.sum(axis=2)

  # Disagreement shrinks by sigma per round, the second largest eigenvalue in
  # magnitude.
  eigenvalues = np.linalg.eigvalsh(weights - 1 / n)
  sigma = np.maximum(eigenvalues[:, -1], -eigenvalues[:, 0])
  # An exact mean has 0, which has no logarithm
  sigma = np.maximum(sigma, 1e-300)
  seconds = np.full(len(graphs), np.inf)
  mixes = sigma < 1 - 1e-12
  rounds = np.maximum(1, -1 / np.log(sigma[mixes]))
  seconds[mixes] = gossip_seconds(graphs[mixes], links) * rounds
  return seconds


def overlapped_seconds(
  period: int, *, compute: float, communicate: float
) -> float:
  """Returns the seconds of a round whose mean is used one round later.

      max(period * compute, communicate)

  Nobody waits if `communicate <= period * compute`. A mean that is used at once
  takes the sum.

  Args:
    period: local steps per round.
    compute: seconds of a local step.
    communicate: seconds of a mean over workers.

  >>> overlapped_seconds(4, compute=0.5, communicate=1.5)
  2.0

  Reference: Wang, Liang, Joshi, "Overlap Local-SGD", arXiv 2002.09539.
  """
  period = checks.integer('overlapped_seconds: period', period)
  compute = checks.number('overlapped_seconds: compute', compute, at_least=0)
  communicate = checks.number(
    'overlapped_seconds: communicate', communicate, at_least=0
  )
  return max(period * compute, communicate)


def layered_seconds(
  *, compute: float, intra: float, inter: float, load: float
) -> float:
  """Returns the seconds of a step of layered SGD.

      compute + intra + max(inter, load)

  The mean between nodes runs while the next batch is loaded. Without this
  overlap a step takes the sum of all four.

  Args:
    compute: seconds of the gradient.
    intra: seconds of the mean inside a node and of the broadcast.
    inter: seconds of the mean between nodes.
    load: seconds of loading a batch.

  >>> layered_seconds(compute=1.0, intra=0.1, inter=0.5, load=0.3)
  1.6

  Reference: Yu, Flynn, Yoo, D'Imperio, "Layered SGD", arXiv 1906.05936.
  """
  compute = checks.number('layered_seconds: compute', compute, at_least=0)
  intra = checks.number('layered_seconds: intra', intra, at_least=0)
  inter = checks.number('layered_seconds: inter', inter, at_least=0)
  load = checks.number('layered_seconds: load', load, at_least=0)
  return compute + intra + max(inter, load)


def tap_throughput(
  workers: int, *, gradient: float, prox: float, add: float
) -> float:
  """Returns the updates per second of TAP-SGD, whose server computes the proximal step.

      min(workers / gradient, 1 / (prox + add))

  Args:
    workers: the number of workers.
    gradient: seconds of a gradient.
    prox: seconds of a proximal step.
    add: seconds in which the server adds an update.

  >>> tap_throughput(64, gradient=1.0, prox=0.24, add=0.01)
  4.0

  Reference: Li, Xu, Zhong, Ling, "Make workers work harder", arXiv 1605.06619.
  """
  _check_server('tap_throughput', workers, gradient, prox, add)
  return min(workers / gradient, 1 / (prox + add))


def dap_throughput(
  workers: int, *, gradient: float, prox: float, add: float
) -> float:
  """Returns the updates per second of DAP-SGD, whose workers compute the proximal step.

      min(workers / (gradient + prox), 1 / add)

  With few workers this is less than the throughput of TAP-SGD.

  Args:
    workers: the number of workers.
    gradient: seconds of a gradient.
    prox: seconds of a proximal step.
    add: seconds in which the server adds an update.

  >>> dap_throughput(64, gradient=1.0, prox=0.25, add=0.01)
  51.2

  Reference: Li, Xu, Zhong, Ling, "Make workers work harder", arXiv 1605.06619.
  """
  _check_server('dap_throughput', workers, gradient, prox, add)
  return min(workers / (gradient + prox), 1 / add)


def _check_server(
  where: str, workers: int, gradient: float, prox: float, add: float
) -> None:
  checks.integer(f'{where}: workers', workers)
  checks.number(f'{where}: gradient', gradient, above=0)
  checks.number(f'{where}: prox', prox, at_least=0)
  checks.number(f'{where}: add', add, above=0)
