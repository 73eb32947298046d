"""Link speeds below which compressors save time, from their measured time and their bytes.

  python -m experiments.benchmarks.break_even
  python -m experiments.benchmarks.break_even --config=configs/digits.py

The benchmark considers a mean over W workers on a ring, of a model with n
float32 entries. Without compression each link carries

    D = 2 (W - 1) / W * 4 n  bytes per step  (all-reduce).

With payloads of b bytes it carries

    B = (W - 1) b            bytes per step  (all-gather), or
    B = 2 (W - 1) / W b      bytes per step  (all-reduce, if payloads may be summed).

Compression takes c seconds per step: each worker encodes once, and decodes W
payloads, or one if they are summed. So it saves time if `c + B / speed < D /
speed`: if links are slower than `(D - B) / c`. If B >= D it never does, which
is what happens to gathered payloads as W grows.

With a config, the model and the number of workers are those of the run. The
model is one leaf.
"""

from __future__ import annotations

from collections.abc import Sequence

import jax.numpy as jnp
from absl import app, flags
from ml_collections import config_flags

from experiments.benchmarks import compressors as benchmark
from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import compressors, planning
from jax_dsgd.trainer.assembly import build


def link_speed(
  compressor: compressors.Compressor,
  payload: int,
  dense: int,
  *,
  workers: int,
  seconds: float,
) -> float:
  """Returns the link speed below which a compressor saves time, in bytes per second.

  Args:
    compressor: the compressor. Its payloads are either summed or gathered.
    payload: the bytes of one worker's payload.
    dense: the bytes of the uncompressed gradient.
    workers: the number of workers on the ring.
    seconds: the time that a worker spends on compression and decompression per
      step.

  Returns:
    The speed; 0 if the compressor never saves time.

  >>> link_speed(compressors.top_k(0.01), 100, 1000, workers=4, seconds=1.0)
  1200.0
  """
  dense_bytes = planning.link_bytes('all-reduce', dense, workers)
  saved = dense_bytes - link_bytes(compressor, payload, workers=workers)
  return max(saved, 0.0) / seconds


def link_bytes(
  compressor: compressors.Compressor, payload: int, *, workers: int
) -> float:
  """Returns the bytes on each link of the ring, if every worker has one payload."""
  kind = 'all-reduce' if compressor.summable else 'all-gather'
  return planning.link_bytes(kind, payload, workers)


def print_table(entries: int, workers: int, rounds: int) -> None:
  """Measures every compressor, and prints one line for each."""
  rows = []
  x = jnp.asarray(benchmark.gradient(entries))
  for compressor, _ in benchmark.MEMBERS:
    row = benchmark.measure(compressor, x, rounds=rounds)
    decoded_payloads = 1 if compressor.summable else workers
    seconds = row.encode + decoded_payloads * row.decode
    speed = link_speed(
      compressor,
      row.payload_bytes,
      4 * entries,
      workers=workers,
      seconds=seconds,
    )
    per_link = link_bytes(compressor, row.payload_bytes, workers=workers)
    rows.append(
      {
        'compressor': compressor.name,
        reporting.Detail('payload', 'B', '.0f'): row.payload_bytes,
        Column('link bytes', 'MB', '.3g', 1e-6): per_link,
        Column('compute', 'ms', '.1f', 1e3): seconds,
        Column('pays below', 'Gbit/s', '.2f', 8e-9): speed or 'never',
      }
    )
  note = f'Per step, for {entries:,} float32 entries and {workers} workers with one core each.'
  reporting.Table('break_even', 'break_even', rows, note=note).show()


def main(argv: Sequence[str]) -> None:
  """Prints the table for the model of a config, or for a given size."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  benchmark.use_one_core()
  entries = flags.FLAGS.model_entries
  workers = flags.FLAGS.workers
  if flags.FLAGS.config is not None:
    run = build.experiment(flags.FLAGS.config)
    entries = run.entries
    workers = run.workers.count
  print_table(entries, workers, flags.FLAGS.repeats)


if __name__ == '__main__':
  config_flags.DEFINE_config_file(
    'config', None, 'A run that determines the model and workers.'
  )
  flags.DEFINE_integer(
    'model_entries', 10_000_000, 'Entries of the model, without a config.'
  )
  flags.DEFINE_integer(
    'workers', 8, 'Number of workers, without a config.', lower_bound=2
  )
  flags.DEFINE_integer(
    'repeats', 3, 'Number of measurements; the fastest counts.'
  )
  app.run(reporting.recordable(main))
