"""Cost of each compressor for one leaf on a TPU or GPU, from AOT compilation.

  python -m experiments.benchmarks.accelerators
  python -m experiments.benchmarks.accelerators --device=h100:1

No accelerator is needed. For a TPU v5e install libtpu (the extra `tpu`); for an
H100 install the packages that `python .ci/cuda.py` prints with `pip install --no-deps`,
in an environment of their own.

The ideal is to read each argument once and write each result once. For a TPU, each
number is the cycles of the compiled program, kernels by their schedule, over those
of the ideal. XLA estimates no cycles for a GPU, so there it is a ratio of bytes.
Four programs stand for what a training step does with one leaf:

* encode, decode: one payload.
* send: adds a residual, encodes, and keeps what was not sent as the new
  residual.
* receive: decodes four payloads and subtracts their mean from the parameters.

The last columns are the largest temporary memory of the four, as a multiple of
the leaf, and the seconds that compiling them took.
"""

from __future__ import annotations

import math
import re
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from absl import app, flags

from experiments.benchmarks import kernels
from jax_dsgd import compressors
from jax_dsgd.trainer.aot import launches, pods, schedule, traffic
from jax_dsgd.trainer.cli import command

_PAYLOADS = 4  # the payloads that `receive` averages
MEMBERS: tuple[compressors.Compressor, ...] = (
  compressors.cast('bfloat16'),
  compressors.scaled_sign(),
  compressors.ternary(),
  compressors.scaled_blocks(8),
  compressors.scaled_blocks(4),
  compressors.microscaled('mxfp4'),
  compressors.microscaled('nvfp4'),
  compressors.qsgd(127),
  compressors.qsgd(7),
  compressors.natural(),
  compressors.random_k(0.01),
  compressors.block_top_k(0.01),
  compressors.sampled_top_k(0.01),
  compressors.top_k(0.01),
)


class Cost(NamedTuple):
  """What a compiled program needs.

  Attributes:
    traffic: bytes that instructions read and write in HBM, over the ideal.
    temporary_bytes: the peak of memory besides arguments and results.
    cycles: on a v5e, over those of the ideal; None without `dump`.
  """

  traffic: float
  temporary_bytes: int
  cycles: float | None = None


def compile_for(device: Any, function: Callable[..., Any], *args: Any) -> Any:
  """Compiles a function of arrays of the given shapes for a device that need not be there."""
  # As on a mesh of workers, where kernels run
  replicated = jax.sharding.PartitionSpec()
  mesh = jax.sharding.Mesh([device], ('workers',))
  program = jax.shard_map(
    function,
    mesh=mesh,
    in_specs=replicated,
    out_specs=replicated,
    check_vma=False,
  )
  sharding = jax.sharding.NamedSharding(mesh, replicated)
  shapes = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), args
  )
  return jax.jit(program).lower(*shapes).compile()


def cost_of(
  function: Callable[..., Any], *args: Any, device: Any, dump: str = ''
) -> Cost:
  """Compiles a function for a device, and returns what it needs.

  Args:
    function: the function.
    *args: arrays, or their shapes.
    device: a device that need not be there.
    dump: the folder of `kernels.dump_to`, if any.
  """
  if dump:
    kernels.clear(dump)
  program = compile_for(device, function, *args)
  results = jax.eval_shape(function, *args)
  ideal = sum(_nbytes(x) for x in jax.tree.leaves((args, results)))
  temporary = program.memory_analysis().temp_size_in_bytes
  if device.platform != 'tpu':
    return Cost(bytes_of_kernels(program.as_text()) / ideal, temporary)
  scheduled = schedule.read(program.as_text())
  cost = Cost(traffic.total(scheduled) / ideal, temporary)
  if not dump:
    return cost
  cycles = scheduled.cycles + sum(kernels.cycles(scheduled, dump).values())
  return cost._replace(cycles=cycles * kernels.BYTES_PER_CYCLE / ideal)


def bytes_of_kernels(text: str) -> int:
  """Returns the bytes that the kernels of a program for GPUs read and write.

  Args:
    text: the compiled program.
  """
  return launches.traffic(launches.read(text))


def costs_of(
  compressor: compressors.Compressor,
  shape: tuple[int, ...],
  device: Any,
  dump: str = '',
) -> dict[str, Cost]:
  """Returns the costs of the four programs for a leaf of float32."""
  leaf = jax.ShapeDtypeStruct(shape, jnp.float32)
  seed = jax.ShapeDtypeStruct((), jnp.uint32)

  # The seed is an argument of each program, so that XLA cannot compute random
  # numbers in advance.
  def coder(seed):
    return compressors.for_tree(compressor, leaf, jax.random.key(seed))

  def encode(x, seed):
    return coder(seed).encode(x)

  def decode(payloads, seed):
    return coder(seed).decode(payloads)

  def send(x, residual, seed):
    return coder(seed).encode_with_error(x + residual)

  def receive(params, payloads, seed):
    if compressor.summable:
      total = decode(jax.tree.map(lambda part: part.sum(0), payloads), seed)
    else:
      total = coder(seed).leaves[0].decode_sum(payloads[0])
    return params - (0.1 / _PAYLOADS) * total

  payloads = jax.eval_shape(encode, leaf, seed)
  stacked = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct((_PAYLOADS, *x.shape), x.dtype), payloads
  )
  return {
    'encode': cost_of(encode, leaf, seed, device=device, dump=dump),
    'decode': cost_of(decode, payloads, seed, device=device, dump=dump),
    'send': cost_of(send, leaf, leaf, seed, device=device, dump=dump),
    'receive': cost_of(receive, leaf, stacked, seed, device=device, dump=dump),
  }


def _nbytes(x: Any) -> int:
  return math.prod(x.shape) * x.dtype.itemsize


def print_table(
  device: Any, shape: tuple[int, ...], only: str, dump: str = ''
) -> None:
  """Prints one line for each compressor whose name matches a regular expression."""
  leaf_bytes = 4 * math.prod(shape)
  print(f'float32 {list(shape)} on {device.device_kind}')
  print(
    f'{"compressor":<36} {"encode":>7} {"decode":>7} {"send":>7} {"receive":>7} '
    f'{"memory":>7} {"compiled in":>11}'
  )
  for compressor in MEMBERS:
    if not re.search(only, compressor.name):
      continue
    start = time.perf_counter()
    costs = costs_of(compressor, shape, device, dump)
    seconds = time.perf_counter() - start
    ratios = ' '.join(
      f'{cost.cycles or cost.traffic:>7.2f}' for cost in costs.values()
    )
    memory = max(cost.temporary_bytes for cost in costs.values()) / leaf_bytes
    print(
      f'{compressor.name:<36} {ratios} {memory:>7.2f} {seconds:>9.0f} s',
      flush=True,
    )


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  shape = (flags.FLAGS.rows, flags.FLAGS.columns)
  with tempfile.TemporaryDirectory() as dump:
    kernels.dump_to(dump)
    (device, *_) = pods.devices(flags.FLAGS.device, slices=1)
    print_table(device, shape, flags.FLAGS.only, dump)


if __name__ == '__main__':
  flags.DEFINE_enum(
    'device', 'v5e:2x2', ['v5e:2x2', 'h100:1'], 'The accelerator.'
  )
  flags.DEFINE_integer('rows', 16384, 'Rows of the leaf.', lower_bound=1)
  flags.DEFINE_integer('columns', 4096, 'Columns of the leaf.', lower_bound=1)
  flags.DEFINE_string('only', '', 'A regular expression of compressors.')
  command.run_plain(main)
