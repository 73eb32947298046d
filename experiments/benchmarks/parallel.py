"""What embedding tables on several groups of devices send, and hold in memory.

  python -m experiments.benchmarks.parallel

It compiles one training step for eight devices, and counts the bytes of one of
them, with a table of a million rows of 64 floats and 8192 ids per device.

It then compares dense with sparse gradients on a table and on one ten times as
long: by the compiler's estimates for CPU and, with the extra `tpu`, for TPU, and
by the measured time of a whole step on CPU. The results are in experiments/README.md.
"""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from absl import app, flags

from experiments.benchmarks import reporting, timing
from experiments.benchmarks.reporting import Detail
from experiments.records import Column
from jax_dsgd import algorithms, ledger, parallel, runtime
from jax_dsgd._internal import costs, fragments
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.aot import pods
from jax_dsgd.trainer.cli import command

_DEVICES = 8
_IDS = 256  # per device, in the steps of `Growth`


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
    lookups = costs.link_bytes(
      'all-to-all', found.exchanged, _DEVICES // groups
    )
    average = costs.link_bytes('all-reduce', found.synchronized, groups)
    row = {
      Column('Groups'): groups,
      Column('Link bytes of lookups', 'MB', '.2f'): lookups / 1e6,
      Column('Ratio to the ideal lookup', '', '.3f'): found.exchanged
      / found.ideal,
      Column('Link bytes of an average', 'MB', '.1f'): average / 1e6,
      Column('Shard', 'MB', '.1f'): found.table / 1e6,
      Detail('By the formula', 'MB', '.1f'): found.formula / 1e6,
      Column('Shard and moments', 'MB', '.1f'): found.held / 1e6,
      Column('Temporary', 'MB', '.1f'): found.temporary / 1e6,
    }
    table.append(row)
  words = 'parallel --part=groups'
  reporting.Table('embedding_groups', words, table, 'compiled').show()


class Growth(NamedTuple):
  """The compiler's estimates for one device, in a step between two averages.

  Attributes:
    flops: its operations.
    accessed: the bytes that it reads and writes. For CPUs, XLA counts all of a
      table if some rows are gathered or scattered.
    temporary: the bytes of temporary memory of the program that also averages.
  """

  flops: float
  accessed: float
  temporary: int


def compiled_step(
  devices: Sequence[Any],
  table: jax.ShapeDtypeStruct,
  sparse: bool,
  **extra: Any,
) -> tuple[Any, PyTree]:
  """Compiles a step for two groups, in which each device holds such a table.

  Returns:
    The program `(params, state), ids -> (params, state)`, and the shapes of its
    arguments.
  """
  shards = len(devices) // 2
  mesh = runtime.make_mesh(group=2, shard=shards, devices=devices)
  workers = runtime.on_mesh(mesh, ('group', 'shard'))
  tx = algorithms.sparse_2d(
    0.1, 100, axis_name='group', inner_axis_name='shard', moment_scale=2
  )

  def loss(params, vectors):
    return jnp.mean((vectors['tables'] + params['bias'] - 1) ** 2)

  def dense_loss(params, ids):
    tables = {'tables': params['tables']}
    return loss(params, parallel.look_up(tables, ids, axis_name='shard'))

  gradient = jax.value_and_grad(dense_loss)
  if sparse:
    gradient = parallel.sparse_value_and_grad(loss, axis_name='shard')

  def step(carry, ids):
    params, state = carry
    _, gradients = gradient(params, {'tables': ids})
    updates, state = tx.update(gradients, state, params, **extra)
    return optax.apply_updates(params, updates), state

  def rows(*shape, dtype=table.dtype):
    return workers.place(jax.ShapeDtypeStruct((workers.count, *shape), dtype))

  params = {'bias': rows(1, table.shape[1]), 'tables': rows(*table.shape)}
  shapes = ((params, workers.init(tx, params)), rows(_IDS, dtype=jnp.int32))
  donating = jax.jit(workers.spmd(step), donate_argnums=0)
  return donating.lower(*shapes).compile(), shapes


def growth(
  devices: Sequence[Any], table: jax.ShapeDtypeStruct, *, sparse: bool
) -> Growth:
  """Compiles steps on an even number of devices, each of which holds such a table."""
  whole, _ = compiled_step(devices, table, sparse)
  # As `runtime.one_round` compiles it: XLA would count the loop of an average
  # as if it ran once.
  first = fragments.RoundStep(step=0, first=0)
  between, _ = compiled_step(devices, table, sparse, round_step=first)
  estimates = between.cost_analysis()
  return Growth(
    flops=estimates['flops'],
    accessed=estimates['bytes accessed'],
    temporary=whole.memory_analysis().temp_size_in_bytes,
  )


def step_seconds(table: jax.ShapeDtypeStruct, *, sparse: bool) -> float:
  """Measures a whole step between averages, on two CPU devices, with new ids each time."""
  program, (shapes, id_shape) = compiled_step(jax.devices()[:2], table, sparse)
  carry = jax.tree.map(
    lambda x: jnp.zeros(x.shape, x.dtype, device=x.sharding), shapes
  )
  keys = jax.random.split(jax.random.key(0), 21)
  batches = [
    jax.random.randint(key, id_shape.shape, 0, table.shape[0]) for key in keys
  ]
  batches = jax.device_put(batches, id_shape.sharding)

  def step():
    nonlocal carry
    carry = program(carry, batches.pop())
    return carry

  return timing.fastest(step, repeats=len(batches) - 1)[0]


def growth_rows(
  platform: str, devices: Sequence[Any], rows: int, width: int, dtype: str
) -> Iterator[reporting.Row]:
  """Yields the costs of a table and of one ten times as long, dense and sparse."""
  for sparse in (False, True):
    for length in (rows, 10 * rows):
      table = jax.ShapeDtypeStruct((length, width), dtype)
      found = growth(devices, table, sparse=sparse)
      on_cpu = platform == 'CPU'
      yield {
        'Device': platform,
        Column('Width'): width,
        'Gradients': 'sparse' if sparse else 'dense',
        Column('Shard', 'MB', ',.0f'): ledger.payload_bytes(table) / 1e6,
        Column('MFLOP', '', ',.4g'): found.flops / 1e6,
        Column('Accessed', 'MB', ',.0f'): None
        if on_cpu
        else found.accessed / 1e6,
        Column('Temporary', 'MB', ',.5g'): round(found.temporary / 1e6, 1),
        Column('Step', 'ms', ',.4g'): (
          1e3 * step_seconds(table, sparse=sparse) if on_cpu else None
        ),
      }


def print_growth(rows: int = 102_400) -> None:
  """Prints the costs of steps on CPU and, with libtpu, of longer tables on TPU."""
  lines = list(growth_rows('CPU', jax.devices()[:4], rows, 64, 'float32'))
  if importlib.util.find_spec('libtpu'):
    chips = pods.devices('v5e:2x2', slices=1)
    lines += growth_rows('v5e', chips, 10 * rows, 64, 'float32')
    lines += growth_rows('v5e', chips, 5 * rows, 128, 'float32')
    lines += growth_rows('v5e, bfloat16', chips, 5 * rows, 128, 'bfloat16')
  words = 'parallel --part=steps'
  reporting.Table('embedding_steps', words, lines, 'compiled+measured').show()


def main(argv: Sequence[str]) -> None:
  """Prints the tables."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  jax.config.update('jax_num_cpu_devices', _DEVICES)
  if 'groups' in flags.FLAGS.part:
    print_embeddings()
  if 'steps' in flags.FLAGS.part:
    reporting.require(importlib.util.find_spec('libtpu'), 'the extra tpu')
    print_growth()


if __name__ == '__main__':
  parts = ['groups', 'steps']
  flags.DEFINE_multi_enum('part', parts, parts, 'What to measure.')
  command.run_plain(reporting.recordable(main, free=['part']))
