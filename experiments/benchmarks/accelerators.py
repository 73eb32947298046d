"""Memory traffic of the compressors on a TPU or GPU, from programs that are compiled but never run.

  python -m experiments.benchmarks.accelerators
  python -m experiments.benchmarks.accelerators --device=h100:1

No accelerator is needed. For a TPU v5e install libtpu (the extra `aot`); for an
H100 install `jax-cuda12-plugin` and `jax-cuda12-pjrt` of jax's version with `pip
install --no-deps`, in an environment of their own.

Each number is the memory that the compiled program reads and writes, divided by
the ideal: each argument read once and each result written once. Four programs
stand for what a training step does with one leaf:

* encode, decode: one payload.
* send: adds a residual, encodes, and keeps what was not sent as the new
  residual.
* receive: decodes four payloads and subtracts their mean from the parameters.

The last columns are the largest temporary memory of the four, as a multiple of
the leaf, and the seconds that compiling them took.

For a leaf of 16384 x 4096 on a TPU v5e:

    compressor          encode  decode  send  receive
    scaled_sign()         1.12    1.06  1.68     1.94
    ternary()             1.95    1.24  1.66     1.89
    scaled_blocks(8)      1.01    1.06  1.00     1.67
    scaled_blocks(4)      1.01    1.06  1.00     1.81
    microscaled('mxfp4')  1.01    1.06  1.01     1.81
    microscaled('nvfp4')  1.91    1.88  1.65     1.83
    qsgd(7)               1.00    1.06  1.00     1.80
    natural()             1.00    1.05  1.00     1.64
    random_k(0.01)        0.09    1.18  1.11     2.08
    block_top_k(0.01)     1.07    1.06  1.03     2.09

Signs, `ternary` and 'nvfp4' have a scale of the whole leaf, and so read it
twice. `receive` writes the mean, which the subtraction reads again: XLA for TPU
fuses nothing into the result of a kernel or of a reshape from tiles to rows. On
an H100 it does, but there no kernel encodes blocks in one pass: to encode 8 bits
takes 1.9 times the ideal, to send 2.35, to receive 1.03.

`sampled_top_k(0.01)` takes 28 times the ideal to encode, because TPU reads
kilobytes for each entry that it gathers. The body of a loop counts only once.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from absl import app, flags

from jax_dsgd import compressors
from jax_dsgd.trainer.aot import pods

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
    traffic: bytes accessed, as a multiple of the ideal.
    temporary_bytes: the peak of memory besides arguments and results.
  """

  traffic: float
  temporary_bytes: int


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


def cost_of(function: Callable[..., Any], *args: Any, device: Any) -> Cost:
  """Compiles a function for a device, and returns what it needs.

  Args:
    function: the function.
    *args: arrays, or their shapes.
    device: a device that need not be there.
  """
  program = compile_for(device, function, *args)
  results = jax.eval_shape(function, *args)
  ideal = sum(_nbytes(x) for x in jax.tree.leaves((args, results)))
  analysis = program.cost_analysis()  # XLA has none for a GPU.
  accessed = (
    analysis['bytes accessed']
    if analysis
    else bytes_of_kernels(program.as_text())
  )
  return Cost(
    traffic=accessed / ideal,
    temporary_bytes=program.memory_analysis().temp_size_in_bytes,
  )


def bytes_of_kernels(text: str) -> int:
  """Returns the bytes that the kernels of a program for GPUs read and write.

  Each kernel reads its operands and writes its results once; a loop counts as
  one kernel.

  Args:
    text: the compiled program.
  """
  views = ('parameter', 'constant', 'tuple', 'get-tuple-element', 'bitcast')
  sizes: dict[str, int] = {}
  total = 0
  main = text[text.index('\nENTRY') :].splitlines()[2:]
  for line in main:
    found = re.match(r' *(?:ROOT )?%(\S+) = (.+?) ([a-z-]+)\((.*?)\)', line)
    if found is None:
      continue
    name, result, operation, operands = found.groups()
    sizes[name] = sum(
      math.prod(map(int, dims.split(','))) * max(int(bits) // 8, 1)
      for bits, dims in re.findall(r'[a-z](\d+)\w*\[([\d,]+)\]', result)
    )
    if operation not in views:
      operand_names = re.findall(r'%([^ ,]+)', operands)
      total += sizes[name] + sum(sizes.get(x, 0) for x in operand_names)
  return total


def costs_of(
  compressor: compressors.Compressor, shape: tuple[int, ...], device: Any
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
    'encode': cost_of(encode, leaf, seed, device=device),
    'decode': cost_of(decode, payloads, seed, device=device),
    'send': cost_of(send, leaf, leaf, seed, device=device),
    'receive': cost_of(receive, leaf, stacked, seed, device=device),
  }


def _nbytes(x: Any) -> int:
  return math.prod(x.shape) * x.dtype.itemsize


def print_table(device: Any, shape: tuple[int, ...], only: str) -> None:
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
    costs = costs_of(compressor, shape, device)
    seconds = time.perf_counter() - start
    traffic = ' '.join(f'{cost.traffic:>7.2f}' for cost in costs.values())
    memory = max(cost.temporary_bytes for cost in costs.values()) / leaf_bytes
    print(
      f'{compressor.name:<36} {traffic} {memory:>7.2f} {seconds:>9.0f} s',
      flush=True,
    )


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  (device, *_) = pods.devices(flags.FLAGS.device, slices=1)
  print_table(device, (flags.FLAGS.rows, flags.FLAGS.columns), flags.FLAGS.only)


if __name__ == '__main__':
  flags.DEFINE_enum(
    'device', 'v5e:2x2', ['v5e:2x2', 'h100:1'], 'The accelerator.'
  )
  flags.DEFINE_integer('rows', 16384, 'Rows of the leaf.', lower_bound=1)
  flags.DEFINE_integer('columns', 4096, 'Columns of the leaf.', lower_bound=1)
  flags.DEFINE_string('only', '', 'A regular expression of compressors.')
  app.run(main)
