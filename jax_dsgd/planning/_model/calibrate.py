"""Measures the machine at hand: its arithmetic and the collectives of each level."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy  # Loads `scipy.optimize` on first use.
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import checks
from jax_dsgd._internal.costs import Program, devices_in_order
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.planning._model.hierarchy import Hierarchy

# The width of the matrices that are multiplied, enough to fill a core or an
# accelerator
_CPU_WIDTH = 256
_WIDTH = 4096
_SIZES = (1 << 10, 1 << 16, 1 << 20, 1 << 22)  # bytes that are summed
_LONG = 0.05  # seconds of one all-reduce
_REPEATS = 5  # measurements of each; the median counts
_IN_A_ROW = 10  # operations in one measurement, to hide the start of a program


class Machine(NamedTuple):
  """What `calibrate` has measured.

  Attributes:
    flops: operations per second of each device in float32 matrix products, while
      all devices compute.
    hierarchy: the devices with their latencies and bandwidths.
  """

  flops: float
  hierarchy: Hierarchy


def calibrate(sizes: Sequence[int] | None = None) -> Machine:
  """Measures the devices of this program, in a few seconds, or minutes if the latency is high.

  The links of a level are those with which the fastest algorithm of
  `Hierarchy.seconds` would take what an all-reduce took, so they include all
  that a library adds. If there are several processes, all must call it. They
  agree on the slowest one's times, and therefore on every plan.

  Args:
    sizes: the number of units at each level, from the outermost; None for
      processes and the devices in each.

  Raises:
    ValueError: sizes of another number of devices.

  >>> machine = calibrate((2, 4))
  >>> machine.hierarchy.sizes, machine.flops > 1e6
  ((2, 4), True)
  """
  if sizes is None:
    processes = jax.process_count()
    sizes = (processes, jax.device_count() // processes)
    sizes = tuple(size for size in sizes if size > 1) or (1,)
  sizes = tuple(sizes)
  mesh = _mesh(sizes)
  # A device alone has no links.
  latency = np.zeros(len(sizes))
  bandwidth = np.full(len(sizes), 1e12)
  for level, size in enumerate(sizes):
    if size > 1:
      latency[level], bandwidth[level] = _measure_links(mesh, level, size)

  width = _CPU_WIDTH if jax.default_backend() == 'cpu' else _WIDTH

  def multiply(x):
    return x @ x / width

  seconds = _seconds(multiply, mesh, (width, width))
  return Machine(
    flops=2 * width**3 / seconds,
    hierarchy=Hierarchy(sizes, latency, bandwidth),
  )


def measure_program(program: Program, nbytes: float) -> float:
  """Returns the seconds that a reduction program takes on the devices of this program.

  Args:
    program: a program for all devices.
    nbytes: the size of the float32 data of one device.

  Raises:
    ValueError: a program for another number of devices.

  >>> from jax_dsgd.planning import torus
  >>> seconds = measure_program(torus(2, 4), 1e4)
  """
  nbytes = checks.number('measure_program: nbytes', nbytes, at_least=0)
  mesh = _mesh(program.sizes)

  def average(x):
    total = collectives.sum_by_program(x, program, mesh.axis_names)
    return total / program.workers

  return _seconds(average, mesh, (max(1, round(nbytes / 4)),))


def _mesh(sizes: tuple[int, ...]) -> Mesh:
  """Returns all devices, with an axis for each level."""
  devices = devices_in_order()
  if math.prod(sizes) != len(devices):
    raise ValueError(
      f'sizes must have the {len(devices)} devices of this program, got {sizes}'
    )
  placed = np.reshape(devices, sizes)
  names = tuple(f'level_{i}' for i in range(len(sizes)))
  return Mesh(placed, names, axis_types=(AxisType.Auto,) * len(sizes))


def _measure_links(mesh: Mesh, level: int, size: int) -> tuple[float, float]:
  """Returns the latency and the bandwidth that explain the all-reduces of a level."""

  def average(x):
    return collectives.mean(x, mesh.axis_names[level])

  times = []
  for nbytes in _SIZES:
    times.append(_seconds(average, mesh, (nbytes // 4,)))
    # On a slow link the bandwidth already shows, and larger sizes would take minutes.
    if times[-1] > max(_LONG, 5 * times[0]):
      break
  seconds, count = np.array(times), len(times)

  # seconds = steps * latency + sent / bandwidth, with equal relative errors
  steps = np.full(count, 2.0 * (size - 1).bit_length())
  sent = 2 * (size - 1) / size * np.array(_SIZES[:count])
  scale = sent.max()
  terms = np.stack([steps, sent / scale], axis=1) / seconds[:, None]
  (latency, seconds_per_scale), _ = scipy.optimize.nnls(terms, np.ones(count))
  return latency, scale / max(seconds_per_scale, 1e-12)


def _seconds(
  function: Callable[[jax.Array], jax.Array],
  mesh: Mesh,
  shape: tuple[int, ...],
) -> float:
  """Returns the median seconds of a function that all devices run at the same time."""
  rows = PartitionSpec(mesh.axis_names)

  def run(x):
    def step(_, x):
      return collectives.vary(function(x), mesh.axis_names)

    return jax.lax.fori_loop(0, _IN_A_ROW, step, x[0])[None]

  make = jax.jit(
    lambda: jnp.ones((mesh.size, *shape)),
    out_shardings=NamedSharding(mesh, rows),
  )
  run = jax.jit(jax.shard_map(run, mesh=mesh, in_specs=rows, out_specs=rows))
  x = jax.block_until_ready(run(make()))  # compiles
  times = []
  for _ in range(_REPEATS):
    start = time.perf_counter()
    x = jax.block_until_ready(run(x))
    times.append(time.perf_counter() - start)
  seconds = float(np.median(times)) / _IN_A_ROW
  if jax.process_count() > 1:
    seconds = float(multihost_utils.process_allgather(seconds).max())
  return seconds
