"""Starts or joins a Ray cluster, and says what its actors request."""

from __future__ import annotations

import contextlib
import importlib
import os
import signal
import socket
import sys
import threading
import urllib.parse
import warnings
from collections.abc import Iterator, Mapping
from typing import Any
from unittest import mock

_ACCELERATORS = ('GPU', 'TPU')


def import_ray() -> Any:
  """Returns the module `ray`, or raises `ValueError` with the extra that installs it."""
  try:
    return importlib.import_module('ray')
  except ImportError:
    raise ValueError(
      "ray is not installed: pip install 'jax-dsgd[async]'"
    ) from None


def connect(ray: Any, address: str) -> None:
  """Joins the cluster at an address, or starts one for 'local'."""
  with contextlib.ExitStack() as stack:
    stack.enter_context(warnings.catch_warnings())
    # Python warns of a fork beside the threads of JAX. This one precedes an exec.
    warnings.filterwarnings('ignore', r'os\.fork\(\) was', RuntimeWarning)
    if threading.current_thread() is threading.main_thread():
      handler = signal.getsignal(signal.SIGTERM)
      if callable(handler):  # Ray would replace it.
        stack.callback(signal.signal, signal.SIGTERM, handler)
    options: dict[str, Any] = {'log_to_driver': False, 'logging_level': 'ERROR'}
    try:
      if address == 'local':
        stack.enter_context(_on_loopback())
        # Without CPUs, Ray starts no idle processes. Our actors request none.
        options |= {'include_dashboard': False, 'num_cpus': 0}
      elif address != 'auto':
        _require_listener(address)
      ray.init(address, **options)
    except (OSError, ValueError, ray.exceptions.RayError) as error:
      ray.shutdown()
      text = ' '.join(str(error).split())
      raise ValueError(
        f'address must be that of a running Ray cluster, got {address!r}: {text}'
      ) from None


def worker_resources(
  ray: Any, wanted: Mapping[str, float] | None, workers: int
) -> dict[str, float]:
  """Returns what each worker requests; raises `ValueError` if they do not all fit."""
  nodes = [node['Resources'] for node in ray.nodes() if node['Alive']]

  def places(resources):
    return sum(
      min(int(node.get(x, 0) / n + 1e-6) for x, n in resources.items())
      for node in nodes
    )

  if wanted is None:
    if places({'TPU': 1}):
      wanted = {'TPU': 1}
    elif gpus := places({'GPU': 1}):
      # Ray counts in ten-thousandths.
      wanted = {'GPU': 10_000 // -(-workers // gpus) / 10_000}
  if wanted and places(wanted) < workers:
    total = {x: sum(node.get(x, 0) for node in nodes) for x in wanted}
    raise ValueError(
      f'{workers} workers with the resources {dict(wanted)} each do not fit the Ray cluster, '
      f'which has {total}'
    )
  return dict(wanted or {})


def actor_options(resources: Mapping[str, float]) -> dict[str, Any]:
  """Returns the options of an actor with some resources."""
  paths = [os.path.abspath(x) for x in sys.path]
  installed = (sys.prefix, sys.base_prefix)
  variables = {
    # Ray would return results of up to 100 kB through the driver.
    'RAY_max_direct_call_object_size': '256',
    'PYTHONPATH': os.pathsep.join(
      x for x in paths if not x.startswith(installed)
    ),
  }
  if not resources.keys() & _ACCELERATORS:
    variables['JAX_PLATFORMS'] = 'cpu'
  elif resources.get('GPU', 1) < 1:
    variables['XLA_PYTHON_CLIENT_PREALLOCATE'] = 'false'
  others = dict(resources)
  return {
    'num_cpus': others.pop('CPU', 0),
    'num_gpus': others.pop('GPU', 0),
    'resources': others,
    'scheduling_strategy': 'SPREAD',
    'runtime_env': {'env_vars': variables},
  }


@contextlib.contextmanager
def _on_loopback() -> Iterator[None]:
  """Keeps the traffic of a cluster that starts in this block on this machine."""
  variables = {
    'RAY_USAGE_STATS_ENABLED': '0',
    'RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER': '0',  # Binds loopback, also on Linux
    'RAY_worker_niceness': '0',  # Otherwise any other process starves the actors.
  }
  before = {name: os.environ.get(name) for name in variables}
  os.environ.update(variables)
  # Even without dashboard and usage statistics, Ray's API server asks the metadata
  # servers of three clouds where it runs. No option turns that off.
  try:
    with (
      mock.patch('ray._private.node.Node.start_api_server'),
      mock.patch('ray._private.ray_constants.ENABLE_RAY_CLUSTER', False),
    ):
      yield
  finally:
    for name, value in before.items():
      del os.environ[name]
      if value is not None:
        os.environ[name] = value


def _require_listener(address: str) -> None:
  """Raises at once if nothing listens, where Ray would retry for minutes."""
  parts = urllib.parse.urlsplit(f'//{address}')
  if parts.port is None:
    raise ValueError("it is not HOST:PORT, 'auto' or 'local'")
  socket.create_connection((parts.hostname, parts.port), timeout=10).close()
