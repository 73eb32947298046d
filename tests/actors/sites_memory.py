"""How many models a site holds on its device and on its host, and what that costs in time.

  python -m tests.actors.sites_memory [--record]

One site runs in this process, and its peer echoes its messages. The device's peak is taken at
each compiled piece: the arrays that are alive, and the outputs and temporaries that the compiler
plans. Activations are not counted. The host's peak is that of NumPy's arrays. This looks
inside a site, which the benchmarks in `experiments` do not.
"""

from __future__ import annotations

import contextlib
import gc
import time
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import jax
import numpy as np
import optax
from absl import app

import jax_dsgd as dsgd
from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import actors, collectives, transforms
from jax_dsgd.actors._sites import learner, links, rows, site
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base, loading
from jax_dsgd.trainer.engines import learner as trainer_learner
from jax_dsgd.transforms._methods import gate

OPTIMIZERS = {
  'AdamW': lambda: optax.adamw(1e-3),
  'Muon': lambda: transforms.muon_adamw(1e-3, hidden='*'),
}
PERIOD = 8
_MODEL = {'name': 'transformer', 'width': 256, 'depth': 4, 'heads': 4}
# An echo returns each chunk in the place of the other one, which would overflow the gates' sums.
_with_closed_gates = mock.patch.object(gate, 'update_gate', lambda x, *_: x)


def started(of: learner.Learner) -> site.Site:
  """Returns the first of two sites, in a quorum."""
  one = site.Site(0)
  one.load(of, jax.devices()[:1], {})
  one.start(_quorum(one, 1, 0))
  return one


@_with_closed_gates
def peaks(
  method: optax.GradientTransformation, size: int = 512, leaves: int = 16
) -> dict[str, float]:
  """Returns the models of the state, and the peaks during a round, a catch-up and a rollback."""

  def first():
    return [
      np.random.default_rng(i).random((size, size), 'f4') for i in range(leaves)
    ]

  job = actors.Job(
    method=method,
    params=jax.eval_shape(first),
    init=first,
    value_and_grad=lambda w, batch, *_: (batch[0], [x - batch[0] for x in w]),
    read=lambda _, step, count: np.random.default_rng(step).random(count, 'f4'),
    workers=2,
    batch_size=1,
  )
  model = 4 * leaves * size**2
  gc.collect()
  others = _live_bytes()
  one = started(learner.OfJob(job))
  _train(one, 0, PERIOD)  # It compiles.
  found = {
    'state': sum(x.nbytes for x in jax.tree.leaves(one._port.arrived(one._row)))
  }
  tracemalloc.start()
  with _watching() as on_device:
    _train(one, PERIOD, 2 * PERIOD)
    found['host'] = tracemalloc.get_traced_memory()[1]
    one.keep_base(2 * PERIOD)
    # On an accelerator the base is a copy, and here a view.
    one._base = jax.tree.map(np.copy, one._base)
    _train(one, 2 * PERIOD, 3 * PERIOD)
    one.catch_up(3 * PERIOD, 'difference')
    found['joining'] = tracemalloc.get_traced_memory()[1]
    _train(one, 3 * PERIOD, 4 * PERIOD)
    one.reconfigure(_quorum(one, 2, 4 * PERIOD - 1), (0, 1), False)
  tracemalloc.stop()
  found['device'] = max(on_device) - others
  return {name: x / model for name, x in found.items()}


@_with_closed_gates
def slowdown(method: str) -> float:
  """Returns the time of a transformer's steps, over that with the row kept on the device."""
  config = loading.read(loading.load('methods'), method)
  fields = {'runtime': 'ray', 'workers': 2, 'batch_size': 16, 'model': _MODEL}
  loading.override(
    config,
    fields | {'algorithm.optimizer': {'name': 'adamw', 'learning_rate': 1e-3}},
  )
  of: Any = trainer_learner.of_config(config.to_dict())
  cut = collectives.cut_at_collectives

  def without_donation(*args, axis_name, count, **_):
    return cut(*args, axis_name=axis_name, count=count)

  ours = started(of)
  with mock.patch.object(collectives, 'cut_at_collectives', without_donation):
    baseline = started(of)

  def seconds(one, first):
    start = time.perf_counter()
    _train(one, first, first + PERIOD)
    return time.perf_counter() - start

  ratios = []
  for first in range(0, 6 * PERIOD, PERIOD):
    with mock.patch.object(rows, 'off_device', lambda tree: tree):
      before = seconds(baseline, first)
    ratios.append(seconds(ours, first) / before)
  return float(np.median(ratios[1:]))


def _quorum(one: site.Site, number: int, step: int) -> links.Quorum:
  def echo(quorum_id, tag, _, parcel):
    one.inbox.deliver(quorum_id, tag, 1, parcel)

  return links.Quorum(number, step, {0: [echo], 1: [echo]})


def _train(one: site.Site, step: int, stop: int) -> None:
  while step < stop:
    step = one.advance(stop, step, True).step


def _live_bytes() -> int:
  # The site has one device. Sharded arrays are left over from other tests.
  arrays = (
    x for x in jax.live_arrays() if x.nbytes > 999 and len(x.devices()) == 1
  )
  return sum({x.unsafe_buffer_pointer(): x.nbytes for x in arrays}.values())


@contextlib.contextmanager
def _watching() -> Iterator[list[int]]:
  """Yields the bytes on the device during each computation of this block."""
  compute, plans, found = collectives.Port.compute, {}, []

  def watched(port: collectives.Port, function: Callable[..., Any], *args: Any):
    args = port.arrived(args)
    if getattr(function, '__name__', '') == 'piece':
      if function not in plans:
        piece: Any = function
        plans[function] = piece.lower(*args).compile().memory_analysis()
      plan = plans[function]
      new = plan.output_size_in_bytes - plan.alias_size_in_bytes
      found.append(_live_bytes() + new + plan.temp_size_in_bytes)
    result = compute(port, function, *args)
    found.append(_live_bytes())
    return result

  with mock.patch.object(collectives.Port, 'compute', watched):
    yield found


def table() -> reporting.Table:
  """Measures each of the five methods."""
  lines = []
  for name in base.METHODS:
    for title, optimizer in OPTIMIZERS.items():
      found = peaks(getattr(dsgd, name)(optimizer(), axis_name='workers'))
      print(name, title, found, flush=True)
      lines.append(
        {
          'Method': f'`{name}`',
          'Optimizer': title,
          Column('State', '', '.1f'): found['state'],
          Column('Peak on the device', '', '.1f'): found['device'],
          Column('Peak on the host', '', '.1f'): found['host'],
          Column('The same, with a joiner', '', '.1f'): found['joining'],
          Column('Time of a step', '', '.2f'): slowdown(name)
          if title == 'AdamW'
          else None,
        }
      )
  note = (
    'Memory is a multiple of the size of the parameters, and includes the '
    "compiler's estimate of temporaries. Time is relative to a site that keeps "
    'its rollback copy on the device.'
  )
  return reporting.Table('sites_memory', 'sites_memory', lines, note=note)


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  table().show(command='python -m tests.actors.sites_memory --record')


if __name__ == '__main__':
  command.run_plain(reporting.recordable(main))
