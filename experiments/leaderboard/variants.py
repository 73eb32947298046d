"""Entries that call one of the methods with an argument, or without its compression."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import optax

import jax_dsgd as dsgd
from experiments import programs
from experiments.leaderboard import entry
from experiments.leaderboard.task import SCRATCH, Task
from jax_dsgd import compressors

OPTIMIZERS = ('muon', 'adamw')
LONG_PERIOD = 36

Optimizer = optax.GradientTransformation


def load_all() -> dict[str, entry.Entry]:
  """Returns the entries of the files, and their variants."""
  entries = entry.load_all()

  def add(name: str, base: str, call: Callable[..., Any], **options: Any):
    optimizer = base.partition('_')[0]

    def method(task: Task, learning_rate: float) -> Optimizer:
      inner = getattr(task, optimizer)(learning_rate)
      return call(inner, axis_name=task.axis_name, **options)

    like = entries[base]
    if 'period' in options:
      like = like._replace(exchanges=SCRATCH.period / options['period'])
    fingerprint = f'{call.__name__} {options}'
    entries[name] = like._replace(
      name=name, method=method, fingerprint=fingerprint
    )

  for optimizer in OPTIMIZERS:
    local = f'{optimizer}_local_steps'
    add(f'{local}_{LONG_PERIOD}', local, dsgd.local_steps, period=LONG_PERIOD)
    add(f'{local}_flat', local, dsgd.local_steps, outer='flat')
  add('muon_uncompressed', 'muon_error_feedback', _mean)
  add('muon_gossip_uncompressed', 'muon_gossip', _gossip)
  add('muon_local_steps_uncompressed', 'muon_local_steps', _local_steps)
  return entries


def is_of_method(name: str) -> bool:
  """Whether an entry is one of the methods, as `muon_gossip` is and `gossip_muon` is not."""
  optimizer, _, rest = name.partition('_')
  is_method = rest == 'uncompressed' or programs.names_method(rest)
  return optimizer in OPTIMIZERS and is_method


def program(of: entry.Entry, task: Task) -> str:
  """Returns the hash of an entry on a task; '' unless it is one of the methods."""
  if not is_of_method(of.name):
    return ''
  return programs.of_steps(
    of.method(task, **of.start), task.workers, programs.LARGE
  )


# The names of these functions are in the fingerprints of stored results.
def _mean(optimizer: Optimizer, *, axis_name: str) -> Optimizer:
  exact = compressors.identity()
  return dsgd.compression(optimizer, axis_name=axis_name, compressor=exact)


def _gossip(optimizer: Optimizer, *, axis_name: str) -> Optimizer:
  exact = compressors.identity()
  return dsgd.gossip(optimizer, axis_name=axis_name, compressor=exact)


def _local_steps(optimizer: Optimizer, *, axis_name: str) -> Optimizer:
  exact = compressors.identity()
  return dsgd.local_steps(optimizer, axis_name=axis_name, compressor=exact)
