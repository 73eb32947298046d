"""Reads workdirs, and groups the seeds of each setting."""

from __future__ import annotations

import collections
import os
import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import numpy as np

from jax_dsgd._internal import paths
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.results import inputs, metrics

# A sweep puts each seed of a setting into a folder of this name and the seed.
SEED_FOLDER = 'seed='
# A tuned setting has one folder per learning rate, which follows this in its name.
RATE_LABEL = 'lr='
# The config of a run that diverged, so that a sweep does not repeat it
DIVERGED = 'diverged.json'
# Folders, or a mapping from them to their labels
Workdirs = Collection[str]


class Run(NamedTuple):
  """One setting, with the workdir of each of its seeds.

  Attributes:
    name: that of its folder without the number, or its path if not unique.
    config: `config.json` of the first seed.
    seeds: `metrics.jsonl` by seed.
    diverged: how many further seeds have diverged.
  """

  name: str
  config: dict[str, Any]
  seeds: dict[int, list[dict[str, Any]]]
  diverged: int = 0

  def column(
    self, name: str, *, along: str = 'step'
  ) -> tuple[np.ndarray, np.ndarray]:
    """Returns one measure against another, from the lines that have it.

    Returns:
      x [points] of the first seed, and y [seeds, points]. Null becomes nan.
    """
    columns = []
    for lines in self.seeds.values():
      lines = [line for line in lines if name in line]
      x = np.array([line[along] for line in lines], float)
      columns.append((x, np.array([line[name] for line in lines], float)))
    first = columns[0][0]
    # Seeds may differ in x, such as simulated seconds.
    rows = [
      y if np.array_equal(x, first) else np.interp(first, x, y, right=np.nan)
      for x, y in columns
    ]
    return first, np.stack(rows)

  def last(self, name: str) -> np.ndarray:
    """Returns a measure in the last line of each seed, [seeds]."""
    return np.array([x[-1].get(name) for x in self.seeds.values()], float)

  def reached(self, name: str, target: float) -> np.ndarray | None:
    """Returns a column, [seeds], when each first reached a target; None if a seed never did."""
    sign = 1 if self.measure == 'accuracy' else -1
    found = []
    for lines in self.seeds.values():
      measured = [x for x in lines if x.get(self.measure) is not None]
      good = [x for x in measured if sign * x[self.measure] >= sign * target]
      if not good:
        return None
      found.append(good[0][name])
    return np.array(found, float)

  @property
  def modeled(self) -> str:
    """The note that follows its bytes if they are modeled in some seed, else ''."""
    return max(metrics.modeled(lines[-1]) for lines in self.seeds.values())

  @property
  def measure(self) -> str:
    """The measure by which such runs are compared: 'accuracy' if they have it, else 'test_loss'."""
    lines = next(iter(self.seeds.values()))
    return 'accuracy' if 'accuracy' in lines[-1] else 'test_loss'


def load(workdirs: Workdirs) -> list[Run]:
  """Reads workdirs, and puts the seeds of one setting together.

  Args:
    workdirs: folders of runs, or of a sweep, whose finished seeds count.

  Raises:
    errors.ConfigError: a folder without a run, or without an evaluation yet, or seeds that
      ran different versions of the user's code.
  """
  runs: dict[str, Run] = {}
  code, diverged = {}, collections.Counter()
  for workdir in workdirs:
    with errors.config_errors():
      root = paths.of(workdir)
    seeds = [root / x for x in paths.entries(root) if x.startswith(SEED_FOLDER)]
    finished = [
      str(x) for x in (root, *seeds) if (x / metrics.SUMMARY).exists()
    ]
    lost = [_setting(x) for x in map(str, (root, *seeds)) if has_diverged(x)]
    diverged.update(lost)
    label = workdirs[workdir] if isinstance(workdirs, Mapping) else ''
    for folder in sorted(finished, key=lambda x: (len(x), x)) or [str(root)] * (
      not lost
    ):
      config, lines = _read(folder)
      setting, own = _setting(folder), inputs.read(folder).get('code')
      if own and code.setdefault(setting, own) != own:
        raise errors.ConfigError(
          f'the seeds of {setting} ran different versions of your code: sweep with --rerun'
        )
      new = Run(name=label or name_of(folder), config=config, seeds={})
      runs.setdefault(setting, new).seeds[config['seed']] = lines
  if not runs:
    raise errors.ConfigError('all of these runs have diverged')
  runs = {x: run._replace(diverged=diverged[x]) for x, run in runs.items()}

  # Settings of several sweeps may have the same name.
  names = [run.name for run in runs.values()]
  for folder, run in runs.items():
    if names.count(run.name) > 1:
      shared = os.path.commonpath(map(os.path.abspath, runs))
      runs[folder] = run._replace(name=os.path.relpath(folder, shared))
  return list(runs.values())


def has_diverged(workdir: str) -> bool:
  """Whether a sweep has found that a run diverges."""
  entries = paths.entries(workdir)
  return DIVERGED in entries and metrics.SUMMARY not in entries


def name_of(workdir: str) -> str:
  """Returns the name of a run's setting, which is that of its folder without the number."""
  name = re.sub(r'^\d+_', '', os.path.basename(_setting(workdir)))
  return name.replace('variant=', '').replace(',', ', ')


def _setting(workdir: str) -> str:
  is_seed = os.path.basename(workdir).startswith(SEED_FOLDER)
  return os.path.dirname(workdir) if is_seed else workdir


def _read(workdir: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
  """Returns the config of a run, and its lines up to the last evaluation."""
  lines = metrics.read(workdir)
  while lines and 'test_loss' not in lines[-1]:
    lines.pop()
  config = metrics.read_config(workdir)
  if not lines or config is None:
    raise errors.ConfigError(f'{workdir} must hold a run with an evaluation')
  return config, lines
