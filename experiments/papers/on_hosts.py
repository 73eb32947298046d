"""Calls a function on two hosts with a limited link. It needs Linux, root and iproute2.

Run as a module, this is the process on a host.
"""

from __future__ import annotations

import importlib
import json
import os
import pathlib
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from experiments import records
from experiments.benchmarks import hosts, sites_cluster
from jax_dsgd import processes, runtime

_ENVIRONMENT = {'PYTHONPATH': str(records.ROOT), 'JAX_PLATFORMS': 'cpu'}


def as_mesh(function: Callable[[], Any], mbit: float) -> Any:
  """Calls a function on both hosts, each with one core and two devices, over Gloo."""
  with hosts.connected(2) as network, tempfile.TemporaryDirectory() as folder:
    network.set_rate(mbit)
    environment = _ENVIRONMENT | {
      'JAX_COORDINATOR_ADDRESS': f'{network.addresses[0]}:29400',
      'JAX_NUM_PROCESSES': '2',
      'JAX_NUM_CPU_DEVICES': '2',
    }
    first, _ = (
      sites_cluster.Command(
        network,
        i,
        _words(function),
        pathlib.Path(folder, f'{i}.log'),
        environment | {'JAX_PROCESS_ID': str(i)},
      )
      for i in range(2)
    )
    return _result(first)


def as_ray_driver(function: Callable[..., Any], mbit: float, *args: Any) -> Any:
  """Calls `function(address, *args)` on the head of Ray. Host i has the resource `site<i>`."""
  with hosts.connected(2) as network, tempfile.TemporaryDirectory() as folder:
    cluster = sites_cluster.Cluster(network, pathlib.Path(folder), folder)
    cluster.start_and_wait(range(2))
    network.set_rate(mbit)
    driver = sites_cluster.Command(
      network,
      0,
      _words(function, cluster.address, *args),
      pathlib.Path(folder, 'driver.log'),
      _ENVIRONMENT | cluster.token,
    )
    return _result(driver)


def one_worker_per_host() -> runtime.Workers:
  """Returns workers on the first device of each host.

  The idle device gives XLA a second thread, without which it cannot compute while
  it waits for Gloo.
  """
  devices = [jax.local_devices(process_index=i)[0] for i in range(2)]
  return runtime.on_mesh(
    runtime.make_mesh(devices=devices, workers=2), 'workers'
  )


def median_seconds(
  advance: Callable[[Any], Any], carry: Any, calls: int
) -> float:
  """Returns the median time of `carry = advance(carry)`, after two calls that compile."""
  times = []
  for _ in range(calls + 2):
    carry = jax.block_until_ready(advance(carry))
    times.append(time.perf_counter())
  return float(np.median(np.diff(times[1:])))


def _words(function: Callable[..., Any], *args: Any) -> list[str]:
  call = json.dumps([function.__module__, function.__name__, *args])
  return [sys.executable, '-um', __name__, call]


def _result(command: sites_cluster.Command) -> Any:
  last = ''
  try:
    for line in iter(command.next_line, None):
      if line.text.startswith('RESULT '):
        return json.loads(line.text.removeprefix('RESULT '))
      last = (last + line.text)[-4000:]
  except ChildProcessError:
    pass
  raise ChildProcessError(f'a host has ended without a result:\n{last}')


def main(argv: Sequence[str]) -> None:
  """Calls the function that the command line names, and prints its result."""
  module, name, *arguments = json.loads(argv[0])
  if 'JAX_PROCESS_ID' in os.environ:
    hosts.share_cores(int(os.environ['JAX_PROCESS_ID']))
    processes.start()
  result = getattr(importlib.import_module(module), name)(*arguments)
  print('RESULT', json.dumps(result))


if __name__ == '__main__':
  main(sys.argv[1:])
