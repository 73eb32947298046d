"""What embedding tables on several groups of devices send, and hold in memory.

  python -m experiments.benchmarks.parallel

It compiles one training step for eight devices, and counts the bytes of one of
them. With a table of a million rows of 64 floats, and 8192 ids per device:

  groups  lookups  of the ideal  between groups      table  by the formula       held  temporary
  1       5.28 MB         1.000         0.00 MB   32.00 MB        32.00 MB   32.50 MB   64.50 MB
  2       5.28 MB         1.000        65.00 MB   64.00 MB        64.00 MB   65.00 MB  130.00 MB
  4       5.28 MB         1.000       130.00 MB  128.00 MB       128.00 MB  130.00 MB  260.00 MB

The table and its moments are held between steps. Its gradient is dense, and is
most of what a step needs temporarily.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from absl import app

from jax_dsgd import algorithms, ledger, parallel, runtime
from jax_dsgd.leaves import PyTree
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.results import report

_DEVICES = 8


class Embedding(NamedTuple):
  """The bytes of one device in a step.

  Attributes:
    groups: M, the number of groups that hold a copy of the table each.
    exchanged: sent inside a group, by the compiled program.
    ideal: the ids of all slots, and their vectors and gradients.
    synchronized: sent between groups.
    table: this device's part of the table.
    formula: the same by the paper: S / T, and S (M - 1) / T for the other copies.
    held: all that the device keeps between steps.
    temporary: what it needs during a step, in the program for CPUs.
  """

  groups: int
  exchanged: int
  ideal: int
  synchronized: int
  table: int
  formula: int
  held: int
  temporary: int


def embedding(groups: int, *, rows: int, width: int, batch: int) -> Embedding:
  """Compiles a step of a table of float32 on groups of devices.

  Args:
    groups: M.
    rows: the rows of the table.
    width: the length of a row.
    batch: the ids that each device looks up. There is room for a quarter more
      than an even share on each device of the group.
  """
  shards = _DEVICES // groups
  capacity = min(5 * batch // (4 * shards), batch)
  mesh = runtime.make_mesh(group=groups, shard=shards)
  workers = runtime.on_mesh(mesh, ('group', 'shard'))
  tx = algorithms.sparse_2d(
    0.1, axis_name='group', inner_axis_name='shard', moment_scale=groups
  )

  def step(params, state, ids):
    def loss(params):
      vectors = parallel.look_up(
        params['tables'], ids, axis_name='shard', capacity=capacity
      )
      return jnp.mean(vectors**2)

    updates, state = tx.update(jax.grad(loss)(params), state, params)
    return optax.apply_updates(params, updates), state

  # Only shapes: nothing is allocated.
  whole = {'tables': jax.ShapeDtypeStruct((rows, width), jnp.float32)}
  cut = functools.partial(parallel.shard_tables, shards=shards, groups=groups)
  params = workers.place(jax.eval_shape(cut, whole))
  state = workers.init(tx, params)
  ids = workers.place(jax.ShapeDtypeStruct((_DEVICES, batch), jnp.int32))
  donating = jax.jit(workers.spmd(step), donate_argnums=(0, 1))
  program = donating.lower(params, state, ids).compile()

  memory = program.memory_analysis()
  assert memory is not None

  sent = {'all-to-all': 0, 'all-reduce': 0}
  for collective in ledger.collectives(program.as_text() or ''):
    sent[collective.kind] += collective.nbytes
  size = 4 * rows * width
  slots = shards * min(capacity, rows // shards)
  return Embedding(
    groups=groups,
    exchanged=sent['all-to-all'],
    ideal=slots * (4 + 2 * 4 * width),
    # One group alone reduces over itself, which sends nothing.
    synchronized=sent['all-reduce'] if groups > 1 else 0,
    table=_bytes_per_device(params),
    formula=size // _DEVICES + size * (groups - 1) // _DEVICES,
    held=_bytes_per_device((params, state)),
    temporary=memory.temp_size_in_bytes,
  )


def _bytes_per_device(rows: PyTree) -> int:
  return ledger.payload_bytes(rows) // _DEVICES


def print_embeddings(
  *, rows: int = 1_000_000, width: int = 64, batch: int = 8192
) -> None:
  """Prints one line per number of groups."""
  table = []
  for groups in (1, 2, 4):
    found = embedding(groups, rows=rows, width=width, batch=batch)
    row = {
      'groups': str(groups),
      'lookups': f'{found.exchanged / 1e6:.2f} MB',
      'of the ideal': f'{found.exchanged / found.ideal:.3f}',
      'between groups': f'{found.synchronized / 1e6:.2f} MB',
      'table': f'{found.table / 1e6:.2f} MB',
      'by the formula': f'{found.formula / 1e6:.2f} MB',
      'held': f'{found.held / 1e6:.2f} MB',
      'temporary': f'{found.temporary / 1e6:.2f} MB',
    }
    table.append(row)
  print(report.align(table))


def main(argv: Sequence[str]) -> None:
  """Prints the tables."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  jax.config.update('jax_num_cpu_devices', _DEVICES)
  print_embeddings()


if __name__ == '__main__':
  command.run_plain(main)
