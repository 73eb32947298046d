"""What every experiment has: runs that are kept, one way to tune, and a table."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import hashlib
import inspect
import json
import math
import pathlib
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from experiments.benchmarks import reporting
from jax_dsgd.trainer.results import tuning

TUNING_SEED = 100  # No table reports it.
TUNED = reporting.Detail('Tuned')
Metrics = dict[str, Any]
Run = Callable[..., Metrics]

_SHARED = ('emulation.py', 'on_hosts.py', 'tasks.py')
_WORKDIR = contextvars.ContextVar[pathlib.Path | None]('workdir', default=None)


class DataError(Exception):
  """A data set is missing or damaged."""


class Table(NamedTuple):
  """The result of an experiment; see `reporting.Table`."""

  rows: Sequence[reporting.Row]
  note: str
  seeds: Sequence[int] = ()
  kind: str = 'measured'
  needs_data: bool = False


def experiments() -> list[str]:
  """Returns the names of the modules that are experiments."""
  files = pathlib.Path(__file__).parent.glob('[!_]*.py')
  return sorted(x.stem for x in files if '\ndef table(' in x.read_text())


@contextlib.contextmanager
def resuming(workdir: pathlib.Path) -> Iterator[None]:
  """Lets `kept` functions store their results in a folder."""
  token = _WORKDIR.set(workdir)
  try:
    yield
  finally:
    _WORKDIR.reset(token)


def _code_of(run: Run) -> str:
  """Returns a run's file without its seeds and its table, and the files that all share."""
  own = pathlib.Path(inspect.getfile(run)).read_text()
  own = re.sub(r'(?m)^SEEDS = .*$', '', own.partition('\ndef table(')[0])
  shared = (pathlib.Path(__file__).with_name(x) for x in _SHARED)
  return own + ''.join(x.read_text() for x in shared)


def kept(run: Run) -> Run:
  """Returns a function that runs once per workdir, code of its experiment, and arguments."""

  @functools.wraps(run)
  def resumed(*args, **kwargs):
    workdir = _WORKDIR.get()
    if workdir is None:
      return run(*args, **kwargs)
    call = json.dumps([run.__name__, args, kwargs], sort_keys=True)
    digest = hashlib.sha256((_code_of(run) + call).encode())
    folder = workdir / run.__module__.rpartition('.')[2]
    file = folder / f'{digest.hexdigest()[:16]}.json'
    if not file.exists():
      start = time.monotonic()
      text = json.dumps(run(*args, **kwargs), default=lambda x: x.tolist())
      folder.mkdir(parents=True, exist_ok=True)
      partial = file.with_suffix('.partial')
      partial.write_text(text)
      partial.replace(file)
      seconds = time.monotonic() - start
      print(f'{call} {text[:200]} {seconds:.0f} s', flush=True)
    return json.loads(file.read_text())

  return resumed


def tuned(
  run: Run, *args: Any, start: Mapping[str, float], by: str
) -> dict[str, float]:
  """Returns the values with the lowest metric, searched as on the leaderboard.

  Each value is halved and doubled until both neighbors are worse. The calls are
  `run(*args, TUNING_SEED, **values)`.
  """
  trials = []
  while values := tuning.next_values(start, trials):
    score = float(run(*args, TUNING_SEED, **values)[by])
    trials.append((values, math.inf if math.isnan(score) else score))
    if len(trials) > 2 and all(math.isinf(x) for _, x in trials):
      raise ValueError(f'{args}: no run near {dict(start)} has a finite {by}')
  return dict(tuning.best(trials))


def by_seed(
  run: Run, *args: Any, seeds: Sequence[int], **values: float
) -> dict[str, list[Any]]:
  """Returns each metric of `run(*args, seed, **values)` as a list over the seeds."""
  runs = [run(*args, seed, **values) for seed in seeds]
  return {name: [x[name] for x in runs] for name in runs[0]}


def or_missed(values: Sequence[float]) -> Sequence[float] | str:
  """Returns the cell of the seeds' costs to a target, where inf is a miss.

  >>> or_missed([1.0, math.inf])
  'missed by 1 of 2 seeds'
  """
  missed = sum(map(math.isinf, values))
  return f'missed by {missed} of {len(values)} seeds' if missed else values


def text(values: Mapping[str, float]) -> str:
  """Returns hyperparameters as the cell of `TUNED`.

  >>> text({'learning_rate': 0.25})
  'learning_rate=0.25'
  """
  return ', '.join(f'{name}={value:g}' for name, value in values.items())
