"""Runs jobs in processes of their own until a deadline, and logs each result as it comes."""

from __future__ import annotations

import concurrent.futures
import contextlib
import dataclasses
import functools
import hashlib
import json
import multiprocessing
import os
import pathlib
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from experiments import records

# A job's figures by their names. One that has failed has only a 'problem'.
Result = dict[str, Any]
Process = concurrent.futures.ProcessPoolExecutor
# This allocator is slow, but gives back the autotuner's buffers, so that many processes fit.
FREEING = {'XLA_PYTHON_CLIENT_ALLOCATOR': 'platform'}


@dataclasses.dataclass(frozen=True)
class Bench:
  """One run of a part.

  Attributes:
    folder: the part's folder, which holds `results.jsonl`, the logs and all that jobs write.
    tiny: whether all sizes are those of the tests.
    hardware: that of `records.Record`, with the kind of the 'gpu' and the number of 'gpus'.
    deadline: the `time.time` at which unfinished jobs are stopped.
    only: a job runs only if its key contains one of these texts.
  """

  folder: pathlib.Path
  tiny: bool
  hardware: Mapping[str, Any]
  deadline: float
  only: Sequence[str] = ('',)

  @property
  def gpus(self) -> int:
    """The number of GPUs, which is 0 on a machine without any."""
    return self.hardware.get('gpus', 0)

  @property
  def seconds_left(self) -> float:
    """The seconds until the deadline."""
    return max(self.deadline - time.time(), 0)

  def is_due(self, key: str) -> bool:
    """Whether a job is selected, and has not yet succeeded with today's source."""
    is_done = key in succeeded(read(self.folder))
    return any(x in key for x in self.only) and not is_done

  def process(self, name: str, **variables: str) -> Process:
    """Starts a process with further environment variables, whose output goes to a log."""
    log = self.folder / 'logs' / f'{file_name(name)}.txt'
    log.parent.mkdir(parents=True, exist_ok=True)
    context = multiprocessing.get_context('spawn')
    return Process(1, context, _begin, (log, variables))

  def wait(self, job: concurrent.futures.Future[Any]) -> Any:
    """Returns what a job returns, or raises `TimeoutError` at the deadline."""
    return job.result(self.seconds_left)

  def write(self, key: str, result: Result) -> None:
    """Appends a result to the log, and prints it."""
    line = {
      'key': key,
      'source': source(),
      'hardware': self.hardware,
      'result': result,
    }
    with (self.folder / 'results.jsonl').open('a', encoding='utf-8') as file:
      file.write(json.dumps(line) + '\n')
    figures = (
      f'{k} {x:.4g}' if isinstance(x, float) else f'{k} {x}'
      for k, x in result.items()
    )
    print(f'{key}: {", ".join(figures)}', flush=True)

  @contextlib.contextmanager
  def attempt(self, key: str) -> Iterator[None]:
    """Logs an exception as the result of a job, so that the other jobs go on."""
    try:
      yield
    except TimeoutError:
      raise
    except Exception as error:  # Anything may fail on a new device.
      with (self.folder / 'logs' / 'errors.txt').open('a') as file:
        print(key, error.__cause__ or error, file=file)
      first_line = str(error).strip().partition('\n')[0]
      self.write(key, {'problem': f'{type(error).__name__}: {first_line}'})


def side_by_side(tasks: Sequence[Callable[[], Any]], most: int) -> None:
  """Calls functions that wait for processes, at most `most` of them at a time."""
  with concurrent.futures.ThreadPoolExecutor(max(most, 1)) as threads:
    list(threads.map(lambda task: task(), tasks))


def stop_all() -> None:
  """Kills the processes of all jobs."""
  for child in multiprocessing.active_children():
    child.kill()


def lines(folder: pathlib.Path) -> list[dict[str, Any]]:
  """Returns the lines of a part's log that today's source has written."""
  file = folder / 'results.jsonl'
  text = file.read_text(encoding='utf-8') if file.exists() else ''
  found = map(json.loads, text.splitlines())
  return [x for x in found if x['source'] == source()]


def read(folder: pathlib.Path) -> dict[str, Result]:
  """Returns the last result of each job that has run today's source."""
  return {x['key']: x['result'] for x in lines(folder)}


def succeeded(results: Mapping[str, Result]) -> dict[str, Result]:
  """Returns the results without a problem."""
  return {key: x for key, x in results.items() if 'problem' not in x}


@functools.cache
def source() -> str:
  """Returns a digest of the package, since a rented machine may have no git history."""
  files = sorted((records.ROOT / 'jax_dsgd').rglob('*.py'))
  text = b''.join(x.read_bytes() for x in files)
  return hashlib.sha256(text).hexdigest()[:12]


def file_name(key: str) -> str:
  """Returns the name of a job's files.

  >>> file_name('Llama 1B; dense; step')
  'Llama-1B-dense-step'
  """
  return re.sub(r'\W+', '-', key)


def _begin(log: pathlib.Path, variables: Mapping[str, str]) -> None:
  """Sets up a job's process, before JAX opens its devices."""
  os.environ.update(variables)
  with log.open('a') as file:
    for stream in (sys.stdout, sys.stderr):
      os.dup2(file.fileno(), stream.fileno())
