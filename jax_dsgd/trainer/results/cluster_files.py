"""The YAML file of a run's cluster, which may move or vanish, as with an old installation."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any

from absl import logging

from jax_dsgd._internal import paths
from jax_dsgd.trainer.config import errors, loading

COPY = 'jax_dsgd_cluster.yaml'  # in a workdir
_SHIPPED = re.compile(r'/(?:configs|recipes)/(\w+)\.yaml$')


def path_of(settings: Mapping[str, Any]) -> str:
  """Returns the cluster file that a config names; '' if it names none."""
  cluster = settings.get('cluster')
  if not isinstance(cluster, Mapping) or cluster.get('name') != 'from_yaml':
    return ''
  path = cluster.get('path')
  return path if isinstance(path, str) else ''


def located(settings: Mapping[str, Any], workdir: str) -> dict[str, Any]:
  """Returns a config that takes the workdir's copy or the shipped file, if its own is gone."""
  path = path_of(settings)
  if not path or _exists(path):
    return dict(settings)
  found = _first(os.path.join(workdir, COPY), _shipped(path))
  if found:
    logging.warning('config.cluster.path: %s is gone; using %s', path, found)
  return {**settings, 'cluster': settings['cluster'] | {'path': found or path}}


def content(path: str, workdir: str) -> bytes | None:
  """Returns the content of the file that `located` takes; None without one."""
  return _read(_first(path, os.path.join(workdir, COPY), _shipped(path)))


def has_moved(before: str, now: str, workdir: str) -> bool:
  """Whether a file has the content of the one that a run began with."""
  copy = os.path.join(workdir, COPY)
  trained = _read(_first(copy, before, _shipped(before)))
  return trained is not None and trained == _read(_first(now, _shipped(now)))


def _shipped(path: str) -> str:
  """Returns this installation's file for one that was shipped with another; else ''."""
  match = _SHIPPED.search(path)
  config = loading.shipped().get(match[1]) if match else None
  return str(config.with_suffix('.yaml')) if config else ''


def _first(*files: str) -> str:
  return next((x for x in files if x and _exists(x)), '')


def _exists(path: str) -> bool:
  with errors.config_errors('config.cluster'):
    return paths.of(path).exists()


def _read(path: str) -> bytes | None:
  with errors.config_errors('config.cluster'):
    return paths.of(path).read_bytes() if path else None
