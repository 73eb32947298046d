"""Reads clusters from YAML files."""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Iterable
from typing import Any

import numpy as np

from jax_dsgd._internal import checks, paths
from jax_dsgd.clusters import _laws
from jax_dsgd.clusters._cluster import Availability, Cluster

_MAX_WORKERS = 1_000_000
_LAWS = {
  name: law
  for name, law in vars(_laws).items()
  if inspect.isfunction(law)
  and law.__module__ == _laws.__name__
  and not name.startswith('_')
}
_CLUSTER_KEYS = (
  'name',
  'workers',
  'links',
  'server',
  'availability',
  'failures_per_hour',
)
_WORKERS_KEYS = ('count', 'law', 'memory', 'group')
_LINK_KEYS = ('latency', 'bandwidth')
_AVAILABILITY_KEYS = ('up', 'down', 'group_up', 'group_down')
_DECIMAL = {'': 1, 'k': 1e3, 'K': 1e3, 'M': 1e6, 'G': 1e9, 'T': 1e12}
_PREFIXES = _DECIMAL | {'Ki': 2**10, 'Mi': 2**20, 'Gi': 2**30, 'Ti': 2**40}
_RATES = {'B/s': 1, 'Bps': 1, 'bit/s': 1 / 8, 'b/s': 1 / 8, 'bps': 1 / 8}
# By field: the factor of each unit, and examples for an error
_UNITS = {
  'latency': (
    {'ns': 1e-9, 'us': 1e-6, 'µs': 1e-6, 'μs': 1e-6, 'ms': 1e-3, 's': 1},
    'us, ms or s',
  ),
  'memory': ({f'{x}B': n for x, n in _PREFIXES.items()}, 'MB, GB or GiB'),
  'bandwidth': (
    {x + y: n * m for x, n in _PREFIXES.items() for y, m in _RATES.items()},
    'MB/s, GB/s or Gbit/s',
  ),
}
_WITH_UNIT = re.compile(
  r'([-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?)\s*([^\W\d_]\D*)'
)


def from_yaml(path: str | os.PathLike[str]) -> Cluster:
  """Reads a cluster from a YAML file.

  Only `workers` is required. It lists the kinds of workers, each with its
  `count`, its `law`, and optionally its `memory` and the `group` that it fails
  with. A law is the name of a function of `clusters` with its arguments.
  `links` and `server` have a `latency` in seconds and a `bandwidth` in bytes
  per second, as numbers or as arrays of the shapes in `Cluster`. `availability`
  has the fields of `Availability`. Unknown and repeated keys are errors.
  Latency, bandwidth and memory may have units: `5ms`, `10 Gbit/s`, `80 GiB`.

      name: lab
      workers:
        - {count: 6, law: {constant: {seconds: 1.0}}, memory: 8e10}
        - {count: 2, law: {markov_slowdown: {seconds: 1.0, factor: 5, fast: 60, slow: 20}}}
      links: {latency: 1e-5, bandwidth: 1e10}
      server: {latency: 0.001, bandwidth: 1e9}
      availability: {up: 20, down: 2}
      failures_per_hour: 0.01

  Args:
    path: the file, local or `gs://...`. It may have 16 MiB, 20 levels of
      nesting, 5,000,000 values with aliases expanded, and 1,000,000 workers.

  Returns:
    The cluster. Its name is the path if the file has no `name`.

  Raises:
    ValueError: the file does not have this form; the message names the file and
      the field.
  """
  from jax_dsgd.clusters import _yaml_loader

  with paths.with_data(paths.of(path)).open('rb') as file:
    content = file.read(_yaml_loader.MAX_BYTES + 1)
  try:
    fields, places = _yaml_loader.load(content)
    return _read_cluster(fields, places, default_name=str(path))
  except (ValueError, OverflowError) as error:
    problem = str(error).removeprefix(f'{path}: ')
    raise ValueError(f'{path}: {problem[:500]}') from None


def _read_cluster(
  value: Any, places: list[str], *, default_name: str
) -> Cluster:
  """Returns the cluster of a file, in which the kinds of workers are at `places`."""
  # Workers, one entry per worker.
  fields = _check_mapping('the file', value, _CLUSTER_KEYS)
  kinds = fields.get('workers')
  if not isinstance(kinds, list) or not kinds:
    raise ValueError(
      f'workers must be a list of kinds of workers, got {kinds!r}'
    )
  laws = []
  memory = []
  groups = []
  for k, kind in enumerate(kinds):
    where = f'{places[k]}: workers[{k}]'
    kind = _check_mapping(where, kind, _WORKERS_KEYS)
    count = checks.integer(f'{where}: count', kind.get('count', 1))
    if len(laws) + count > _MAX_WORKERS:
      raise ValueError(
        f'{where}: counts must sum to at most {_MAX_WORKERS:,}, got {len(laws) + count:,}'
      )
    group = kind.get('group')
    if isinstance(group, list | dict | set) or len(str(group)) > 100:
      raise ValueError(
        f'{where}: group must be a name of at most 100 characters, got {group!r}'
      )
    nbytes = _without_units(where, 'memory', kind.get('memory', 16e9))
    nbytes = checks.array(f'{where}: memory', nbytes, (1,))
    laws += [_read_law(f'{where}: law', kind.get('law'))] * count
    memory += [nbytes.item()] * count
    groups += [group] * count

  # The fields that describe the whole cluster.
  links = _check_mapping('links', fields.get('links', {}), _LINK_KEYS)
  server = _check_mapping('server', fields.get('server', {}), _LINK_KEYS)
  return Cluster(
    name=str(fields.get('name') or default_name),
    laws=tuple(laws),
    memory=memory,
    availability=_read_availability(fields.get('availability'), groups),
    failures_per_hour=fields.get('failures_per_hour'),
    **{k: _without_units('links', k, x) for k, x in links.items()},
    **{
      f'server_{k}': _without_units('server', k, x) for k, x in server.items()
    },
  )


def _without_units(where: str, key: str, value: Any) -> Any:
  """Converts the texts with a unit in a field to seconds, bytes, or bytes per second."""
  if isinstance(value, list):
    return [_without_units(where, key, x) for x in value]
  match = isinstance(value, str) and _WITH_UNIT.fullmatch(value.strip())
  if not match:
    return value
  factors, examples = _UNITS[key]
  if match[2] not in factors:
    raise ValueError(
      f'{where}: {key} must have no unit, or one such as {examples}, got {value!r}'
    )
  return float(match[1]) * factors[match[2]]


def _check_mapping(
  where: str, value: Any, keys: tuple[str, ...], required: Iterable[str] = ()
) -> dict[str, Any]:
  """Returns a mapping with the required keys, and without unknown ones."""
  if not isinstance(value, dict):
    raise ValueError(
      f'{where} must be a mapping with keys of {", ".join(keys)}, got {value!r}'
    )
  for key in value:
    checks.choice(f'{where}: a key', key, keys)
  for key in required:
    if key not in value:
      raise ValueError(f'{where} must have {key}, got only {sorted(value)}')
  return value


def _read_law(where: str, value: Any) -> _laws.Law:
  """Returns the law of {name: {argument: value}}."""
  if not isinstance(value, dict) or len(value) != 1:
    raise ValueError(
      f'{where} must be one name with its arguments, got {value!r}'
    )
  ((name, arguments),) = value.items()
  checks.choice(where, name, _LAWS)
  parameters = inspect.signature(_LAWS[name]).parameters
  required = [key for key, x in parameters.items() if x.default is x.empty]
  _check_mapping(f'{where}: {name}', arguments, tuple(parameters), required)

  try:
    return _LAWS[name](**arguments)
  except ValueError as error:
    raise ValueError(f'{where}: {error}') from None


def _read_availability(value: Any, groups: list[Any]) -> Availability | None:
  """Returns the availability of workers, whose groups are named in the file."""
  if value is None:
    return None
  fields = _check_mapping(
    'availability', value, _AVAILABILITY_KEYS, required=('up', 'down')
  )

  has_group = [group is not None for group in groups]
  if not any(has_group):
    return Availability(**fields)
  # A worker without a group would be a group of its own, and fail as one. So
  # all need a group.
  if not all(has_group):
    raise ValueError(
      'availability: every kind of workers must have a group, or none, '
      f'got {list(dict.fromkeys(groups))}'
    )
  _, numbers = np.unique(groups, return_inverse=True)
  return Availability(groups=numbers, **fields)
