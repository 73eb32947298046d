"""Starts or joins a Ray cluster, and says what its actors request."""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
import signal
import socket
import sys
import threading
import time
import urllib.parse
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Self
from unittest import mock

import jax

from jax_dsgd._internal import checks, compilations, ray_token

# What all workers request, or each of them; None for an accelerator if there is one
Wanted = Mapping[str, float] | Sequence[Mapping[str, float]] | None
# Seconds for starting, compiling and evaluating, in addition to the timeout
PREPARATION = 1800.0

_LOG = logging.getLogger('jax_dsgd.actors')
_ACCELERATORS = ('TPU', 'GPU')
_CACHE = 'jax_compilation_cache_dir'
_JAX_OPTIONS = (
  'jax_enable_x64',
  'jax_default_matmul_precision',
  _CACHE,
  'jax_persistent_cache_min_compile_time_secs',
)


class LostError(RuntimeError):
  """An actor was lost too often, or a node was lost with the state on it."""


class Connection:
  """A connection to Ray that opens on first use, and the options of its actors.

  Attributes:
    processes: the process id of each actor that is ready, by worker; -1 is the server.
  """

  def __init__(
    self,
    address: str = 'local',
    *,
    resources: Wanted = None,
    timeout: float = 120.0,
    restarts: int = 10,
  ):
    """Starts nothing until the first run.

    Args:
      address: `HOST:PORT` of a cluster, 'auto' for one that runs on this machine,
        or 'local' to start one on loopback.
      resources: what each worker requests, such as `{'GPU': 1}`. None takes a TPU
        or GPU each if there are any; too few GPUs are shared. `{}` runs on CPU.
        Sites may have a list, with one such dict each. On a cluster that you name,
        the run waits for machines that have them.
      timeout: seconds per task, without compilation and injected delays, after
        which an actor is restarted. Across sites, it is per step and per exchange.
      restarts: how often each actor may be restarted in a run. For a site, only losses in
        a row count.
    """
    self._address = address
    self._wanted = checked(resources)
    self._timeout = checks.number('timeout', timeout, above=0)
    self._most_restarts = checks.integer('restarts', restarts, at_least=0)
    self._ray = import_ray()
    self._has_connected = False
    # Actors that later runs reuse: records with a `handle`
    self._actors: dict[int, Any] = {}
    self.processes: dict[int, int] = {}

  def __enter__(self) -> Self:
    return self

  def __exit__(self, *exception: object) -> None:
    self._kill_all()
    if self._has_connected:
      self._has_connected = False
      self._ray.shutdown()
      forget_token(self._ray)

  def _connect(
    self, shards: Sequence[int], hosts: int = 1
  ) -> list[dict[str, float]]:
    """Connects if need be, and returns what each of a worker's `hosts` requests."""
    if not self._ray.is_initialized():
      connect(self._ray, self._address)
      self._has_connected = True
    may_grow = self._address != 'local'
    return worker_resources(self._ray, self._wanted, shards, may_grow, hosts)

  def _kill_all(self) -> None:
    for actor in self._actors.values():
      self._ray.kill(actor.handle)
    self._actors = {}
    self.processes = {}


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
  is_local = address == 'local'
  variables = ray_token.variables(is_head=is_local, is_local=is_local)
  with _environment(**variables), contextlib.ExitStack() as stack:
    forget_token(ray)
    stack.enter_context(warnings.catch_warnings())
    # Python warns of a fork beside the threads of JAX. This one precedes an exec.
    warnings.filterwarnings('ignore', r'os\.fork\(\) was', RuntimeWarning)
    if threading.current_thread() is threading.main_thread():
      handler = signal.getsignal(signal.SIGTERM)
      if callable(handler):  # Ray would replace it.
        stack.callback(signal.signal, signal.SIGTERM, handler)
    options: dict[str, Any] = {'log_to_driver': False, 'logging_level': 'ERROR'}
    try:
      if is_local:
        stack.enter_context(_on_loopback())
        # Without CPUs, Ray starts no idle processes. Our actors request none.
        options |= {'include_dashboard': False, 'num_cpus': 0}
      else:
        if address != 'auto':
          _require_listener(address)
        stack.enter_context(_routed_to(address))
      ray.init(address, **options)
    except (OSError, ValueError, ray.exceptions.RayError) as error:
      ray.shutdown()
      text = ' '.join(str(error).split())
      raise ValueError(
        f'address must be that of a running Ray cluster, got {address!r}: {text}'
      ) from None


def forget_token(ray: Any) -> None:
  """Makes Ray read its mode of authentication and its token again."""
  with contextlib.suppress(AttributeError):  # Ray before 2.52
    ray._raylet.AuthenticationTokenLoader.instance().reset_cache()
    ray._raylet.Config.initialize('')


def jax_options() -> dict[str, Any]:
  """Returns the options of this process that actors take over."""
  options = {name: getattr(jax.config, name) for name in _JAX_OPTIONS}
  # Another machine may have another home.
  home = os.path.join(os.path.expanduser('~'), '')
  if (options[_CACHE] or '').startswith(home):
    options[_CACHE] = '~/' + options[_CACHE].removeprefix(home)
  return options


def take_over(options: Mapping[str, Any]) -> None:
  """Sets the `jax_options` of the driver in an actor."""
  for name, value in options.items():
    is_folder = name == _CACHE and value
    jax.config.update(name, os.path.expanduser(value) if is_folder else value)
  compilations.replace_unreadable_entries()


def require_accelerator() -> None:
  """Raises `ValueError` if JAX in this actor lacks the accelerator that it requested."""
  assigned = import_ray().get_runtime_context().get_assigned_resources()
  for kind in assigned.keys() & _ACCELERATORS:
    if jax.default_backend() != kind.lower():
      raise ValueError(
        f'JAX finds no {kind} on {socket.gethostname()}: install the extra cuda or tpu and unset '
        'JAX_PLATFORMS there, or set resources={} to run on CPU'
      )


def checked(wanted: Wanted) -> Wanted:
  """Returns resources, or raises `ValueError` for an amount that is not positive."""
  for resources in wanted if isinstance(wanted, Sequence) else [wanted or {}]:
    checks.instance(
      'resources', resources, Mapping, "a dict, such as {'GPU': 1}"
    )
    for name, amount in resources.items():
      checks.number(f'resources[{name!r}]', amount, above=0)
  return wanted


def worker_resources(
  ray: Any,
  wanted: Wanted,
  shards: Sequence[int],
  may_grow: bool,
  hosts: int = 1,
) -> list[dict[str, float]]:
  """Returns what each worker requests.

  Args:
    ray: the module.
    wanted: what the user has asked for.
    shards: the devices of each worker, per process.
    may_grow: whether nodes may still come, as on an autoscaling cluster.
    hosts: the processes of each worker, each of which makes the request.

  Raises:
    ValueError: the workers will never fit.
  """
  nodes = [node['Resources'] for node in ray.nodes() if node['Alive']]
  requests = wanted if isinstance(wanted, Sequence) else [wanted] * len(shards)
  if len(requests) != len(shards):
    raise ValueError(
      f'resources must be one dict, or one for each of {len(shards)} sites, got {len(requests)}'
    )
  if wanted is None:
    requests = _accelerators(nodes, [*shards] * hosts)[: len(shards)]
    if may_grow and not requests[0]:
      _LOG.warning(
        'no node has an accelerator now, so the workers run on CPU; to make an autoscaler start '
        "some, set resources={'GPU': 1}"
      )
  requests = [dict(x or {}) for x in requests]
  for request in filter(None, () if may_grow else requests):
    count = requests.count(request) * hosts
    if places(nodes, request) < count:
      total = {x: sum(node.get(x, 0) for node in nodes) for x in request}
      remedy = '; resources={} runs them on CPU' * (wanted is None)
      raise ValueError(
        f'{count} workers with the resources {request} each do not fit the Ray cluster, '
        f'which has {total}{remedy}'
      )
  return requests


def devices(shards: int, resources: Mapping[str, float]) -> int:
  """Returns the devices of a site: `shards`, unless it requests fewer."""
  amounts = [resources[x] for x in (*_ACCELERATORS, 'CPU') if x in resources]
  return max(int(min([shards, *amounts[:1]])), 1)


class Waiting:
  """Says after ten seconds, and then once a minute, what a run is waiting for."""

  def __init__(self, ray: Any):
    self._ray = ray
    self._start = time.monotonic()
    self._due = 10

  def note(self, reason: str, pending: Sequence[Mapping[str, float]]) -> None:
    """Takes the reason, and the requests of the actors that have no machine."""
    seconds = time.monotonic() - self._start
    if seconds < self._due:
      return
    self._due += 60
    names = sorted({name for request in pending for name in request})
    if names:
      free = self._ray.available_resources()
      free = {name: free.get(name, 0) for name in names}
      reason += f'; requested are {list(pending)}, and free are {free}'
    _LOG.warning('waiting for %.0f s: %s', seconds, reason)


def places(
  nodes: Sequence[Mapping[str, float]], resources: Mapping[str, float]
) -> int:
  """Returns how many actors with some resources fit the nodes."""
  return sum(
    min(int(node.get(x, 0) / n + 1e-6) for x, n in resources.items())
    for node in nodes
  )


def _accelerators(
  nodes: Sequence[Mapping[str, float]], shards: Sequence[int]
) -> list[dict[str, float]]:
  """Returns the default requests: an accelerator per shard, or a share of a GPU."""
  for kind in _ACCELERATORS:
    if not (total := places(nodes, {kind: 1})):
      continue
    if not places(nodes, {kind: max(shards)}):
      raise ValueError(
        f'shards must be at most the {kind}s of one node, got {max(shards)}: for a site of several '
        'machines, set hosts'
      )
    if kind == 'GPU' and max(shards) == 1:
      # Ray counts in ten-thousandths.
      return [{kind: 10_000 // -(-len(shards) // total) / 10_000}] * len(shards)
    return [{kind: count} for count in shards]
  return [{}] * len(shards)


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
def without_cloud_detection(address: str = '') -> Iterator[None]:
  """Keeps a node that starts in this block from asking where it runs.

  Even without dashboard and usage statistics, Ray's API server asks the metadata
  servers of three clouds. Ray also looks up the route to a public DNS server to find
  its own address, even if it was given one. No option turns the first off. With
  RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0 before its import, Ray takes loopback without
  the lookup, on Linux too. Otherwise, this process needs `address` to avoid it.

  Args:
    address: `HOST:PORT` of this node or its head, whose route Ray looks up instead.
  """
  with (
    _patched('ray._private.node.Node.start_api_server', mock.DEFAULT),
    _routed_to(address),
    # Ray is imported by now, so only its children see this. They are told their address.
    _environment(RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER='0'),
  ):
    yield


def _routed_to(address: str) -> contextlib.AbstractContextManager[Any]:
  services = importlib.import_module('ray._private.services')
  name = 'node_ip_address_from_perspective'
  lookup = getattr(services, name, None)
  if address == 'auto':
    address = services.canonicalize_bootstrap_address(address)
  # To Ray, loopback stands for the address that it looks up.
  host = urllib.parse.urlsplit(f'//{address}').hostname
  if not lookup or host in (None, 'localhost', '127.0.0.1', '::1'):
    return contextlib.nullcontext()
  return mock.patch.object(services, name, lambda *_: lookup(address))


@contextlib.contextmanager
def _patched(name: str, value: Any) -> Iterator[None]:
  with contextlib.ExitStack() as stack:
    try:
      stack.enter_context(mock.patch(name, value))
    except (AttributeError, ImportError):
      raise ValueError(
        f'this version of Ray has no {name}, and would contact other machines: install Ray 2.60, '
        'or start the cluster yourself'
      ) from None
    yield


@contextlib.contextmanager
def _on_loopback() -> Iterator[None]:
  """Keeps the traffic of a cluster that starts in this block on this machine."""
  with (
    without_cloud_detection(),
    _patched('ray._private.ray_constants.ENABLE_RAY_CLUSTER', False),
    # With Ray's niceness, any other process starves the actors.
    _environment(RAY_USAGE_STATS_ENABLED='0', RAY_worker_niceness='0'),
  ):
    yield


@contextlib.contextmanager
def _environment(**variables: str) -> Iterator[None]:
  before = {name: os.environ.get(name) for name in variables}
  os.environ.update(variables)
  try:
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
