"""How fast topologies mix, and what they send, from 4 to 1,024 workers.

  python -m experiments.benchmarks.topologies --figure=topologies.png

The spectral gap is the gap per round, for rounds in their given order. The
expected rate is the factor of squared distances per round, for rounds in random
order. Bytes are those that the busiest worker sends of a dense float32 model,
averaged over rounds. If all links are alike, the last column
matters: the bytes until any disagreement has shrunk by a factor of e.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from absl import app, flags
from matplotlib.figure import Figure

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import topologies

SIZES = (4, 16, 64, 256, 1024)
_DETAILS = (4, 64)  # sizes that the manual leaves out
_ROUNDS = 24  # rounds of the random schedules


def _square_torus(n: int) -> topologies.Topology:
  return topologies.torus(math.isqrt(n), math.isqrt(n))


def _butterfly_with_means(n: int) -> topologies.Topology:
  return topologies.then_mean_every(topologies.butterfly_groups(n, 4), 10)


# From a number of workers, a power of four, to the topology.
FAMILIES: dict[str, Callable[[int], topologies.Topology]] = {
  'ring': topologies.ring,
  'directed_ring': topologies.directed_ring,
  'torus': _square_torus,
  'star': topologies.star,
  'random_regular, 4': lambda n: topologies.random_regular(
    n, min(4, n - 1), seed=0
  ),
  'hypercube': topologies.hypercube,
  'exponential': topologies.exponential,
  'complete': topologies.complete,
  'one_peer_exponential': topologies.one_peer_exponential,
  'one_peer_hypercube': topologies.one_peer_hypercube,
  'random_pairs': lambda n: topologies.random_pairs(n, _ROUNDS, seed=0),
  'random_groups of 4': lambda n: topologies.random_groups(
    n, 4, _ROUNDS, seed=0
  ),
  'butterfly_groups of 4': lambda n: topologies.butterfly_groups(n, 4),
  'butterfly_groups, mean every 10': _butterfly_with_means,
  'inter_intra': lambda n: topologies.inter_intra(math.isqrt(n), math.isqrt(n)),
}


class Row(NamedTuple):
  """The properties of one topology.

  Attributes:
    family: its name in `FAMILIES`.
    workers: the number of workers.
    gap: the spectral gap.
    rate: the expected consensus rate.
    step_bytes: the bytes per step that the busiest worker sends, averaged over
      rounds.
    rounds: the number of rounds until any disagreement has shrunk by a factor
      of e.
    seconds: the time to build the topology and to compute all this.
  """

  family: str
  workers: int
  gap: float
  rate: float
  step_bytes: float
  rounds: float
  seconds: float


def rounds_to_shrink(topology: topologies.Topology, gap: float) -> float:
  """Returns the number of rounds until any disagreement has shrunk by a factor of e.

  A schedule may need a whole period before the worst start shrinks at all, so
  the rounds of one period are multiplied out. If a period is not enough, the
  gap predicts the rest.
  """
  product = topology.matrix()
  for t in range(1, topology.period):
    if np.linalg.norm(product - 1 / topology.size, 2) <= math.exp(-1):
      return t
    product = topology.matrix(t) @ product
  if gap < 1:
    return max(1.0, -1 / math.log1p(-gap))
  return topology.period


def measure(family: str, n: int, *, entries: int) -> Row:
  """Builds a topology of n workers and computes its properties."""
  start = time.perf_counter()
  topology = FAMILIES[family](n)
  gap = topology.spectral_gap()
  busiest = topology.message_counts.max(axis=1)  # [period]
  return Row(
    family=family,
    workers=n,
    gap=gap,
    rate=topologies.expected_consensus_rate(topology),
    step_bytes=4 * entries * float(busiest.mean()),
    rounds=rounds_to_shrink(topology, gap),
    seconds=time.perf_counter() - start,
  )


def table(entries: int, sizes: Sequence[int]) -> Iterator[Row]:
  """Prints and yields one row per topology."""
  print(f'{entries} float32 entries per model; bytes of the busiest worker')
  print(
    f'{"topology":<32} {"workers":>7} {"gap":>9} {"rate":>9} {"bytes per step":>14} '
    f'{"bytes to shrink by e":>20} {"built in, s":>11}'
  )
  for family in FAMILIES:
    for n in sizes:
      row = measure(family, n, entries=entries)
      print(
        f'{family:<32} {n:>7} {row.gap:>9.3g} {row.rate:>9.3g} {row.step_bytes:>14.3g} '
        f'{row.rounds * row.step_bytes:>20.3g} {row.seconds:>11.2f}',
        flush=True,
      )
      yield row


def figure(rows: Sequence[Row]) -> Figure:
  """Draws gaps, rates and bytes against the number of workers, with one line per family."""
  canvas = Figure(figsize=(15, 5), layout='constrained')
  panels = {
    'gap': 'spectral gap',
    'rate': 'expected rate',
    'step_bytes': 'bytes per step',
  }
  families = list(dict.fromkeys(row.family for row in rows))
  all_axes = canvas.subplots(1, len(panels))
  for axes, (field, label) in zip(all_axes, panels.items(), strict=True):
    for index, family in enumerate(families):
      # There are ten colors; further families are dashed.
      family_rows = [row for row in rows if row.family == family]
      axes.plot(
        [row.workers for row in family_rows],
        [getattr(row, field) for row in family_rows],
        color=f'C{index % 10}',
        linestyle='-' if index < 10 else '--',
        marker='os^vD'[index % 5],
        markersize=4,
        label=family,
      )
    axes.set_xscale('log', base=2)
    axes.set_yscale('log', nonpositive='mask')
    axes.set_xlabel('workers')
    axes.set_ylabel(label)
    axes.grid(True, color='#dddddd', linewidth=0.8)
  canvas.legend(
    *all_axes[0].get_legend_handles_labels(),
    loc='outside right upper',
    frameon=False,
  )
  return canvas


def _summary(rows: Sequence[Row]) -> reporting.Table:
  """Returns the models that the busiest worker sends until any disagreement shrinks by e."""
  model_bytes = 4 * flags.FLAGS.entries
  lines: dict[str, dict] = {}
  for row in rows:
    line = lines.setdefault(row.family, {'topology': row.family})
    kind = reporting.Detail if row.workers in _DETAILS else Column
    column = kind(f'{row.workers} workers', '', ',.1f')
    line[column] = row.rounds * row.step_bytes / model_bytes
  note = 'Models that the busiest worker sends until any disagreement has shrunk by a factor of e.'
  return reporting.Table(
    'topologies', 'topologies', [*lines.values()], kind='computed', note=note
  )


def main(argv: Sequence[str]) -> None:
  """Prints the table and draws the figure."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  rows = list(
    table(flags.FLAGS.entries, [n for n in SIZES if n <= flags.FLAGS.most])
  )
  _summary(rows).show()
  if flags.FLAGS.figure:
    figure(rows).savefig(flags.FLAGS.figure)


if __name__ == '__main__':
  flags.DEFINE_integer(
    'entries', 25_000_000, 'Entries of the model.', lower_bound=1
  )
  flags.DEFINE_integer(
    'most', max(SIZES), 'Largest number of workers.', lower_bound=4
  )
  flags.DEFINE_string('figure', None, 'File for the figure; none by default.')
  app.run(reporting.recordable(main, free=['figure']))
