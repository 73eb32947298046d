"""Speed of the compressors on one core, compared with a plain NumPy copy in the same run.

  python -m experiments.benchmarks.compressors

Speeds are in bytes of the float32 input per second. Encode and decode write
into donated buffers, as the copy writes into an existing array: for a new array
of 100 MB, page faults cost more than most compressors. `apply` is how a step
uses payloads: it decodes four of them and subtracts their mean from the
parameters, in one program. The `speed over a copy` compares encode and decode
together with the copy.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from absl import app, flags

from experiments.benchmarks import reporting, timing
from experiments.records import Column
from jax_dsgd import compressors, ledger

_PAYLOADS = 4  # the payloads that `apply` averages
# Each compressor with its goal, as a fraction of the speed of a copy; None
# without a goal.
MEMBERS: tuple[tuple[compressors.Compressor, float | None], ...] = (
  (compressors.cast('bfloat16'), 0.15),
  (compressors.scaled_sign(), 0.16),
  (compressors.scaled_blocks(8), 0.12),
  (compressors.scaled_blocks(8, stochastic=True), None),
  (compressors.microscaled('mxfp8'), None),
  (compressors.microscaled('mxfp4'), None),
  (compressors.microscaled('nvfp4'), None),
  (compressors.qsgd(127), 0.09),
  (compressors.ternary(), None),
  (compressors.natural(), None),
  (compressors.random_k(0.01), 0.15),
  (compressors.block_top_k(0.01, block=100), 0.08),
  (compressors.block_top_k(0.01), None),
  (compressors.sampled_top_k(0.01), 0.04),
  (compressors.top_k(0.01), None),
  (compressors.sign_top_k(0.01), None),
  (compressors.importance_sampling(0.01), None),
)


class Row(NamedTuple):
  """The measurements of one compressor; times in seconds."""

  payload_bytes: int
  encode: float
  decode: float
  apply: float
  error: float  # |C(x) - x| / |x|


def use_one_core() -> None:
  """Restricts this process, and XLA in it, to one core. Call it before the first use of JAX."""
  if hasattr(os, 'sched_setaffinity'):
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
  flag = '--xla_cpu_multi_thread_eigen=false'
  os.environ['XLA_FLAGS'] = f'{os.environ.get("XLA_FLAGS", "")} {flag}'.strip()
  jax.config.update('jax_platforms', 'cpu')


def gradient(entries: int) -> np.ndarray:
  """Returns a gradient with heavy tails: normal entries, scaled in groups of 1,024."""
  rng = np.random.default_rng(0)
  scales = np.exp(rng.standard_normal(-(-entries // 1024), np.float32))
  return (
    rng.standard_normal(entries, np.float32) * np.repeat(scales, 1024)[:entries]
  )


def seconds_of_copy(x: np.ndarray, rounds: int) -> float:
  """Returns the seconds of a NumPy copy into an existing array."""
  target = np.empty_like(x)
  (seconds,) = timing.fastest(lambda: np.copyto(target, x), repeats=rounds)
  return seconds


class _Donated:
  """Calls a jitted function again and again; each result overwrites the one before."""

  def __init__(self, function: Callable[..., Any], result: Any, *args: Any):
    self._function = jax.jit(function, donate_argnums=0, keep_unused=True)
    self._args = args
    self.result = result

  def __call__(self) -> Any:
    self.result = self._function(self.result, *self._args)
    return self.result


def time_donated(
  function: Callable[..., Any], *args: Any, rounds: int
) -> tuple[float, Any]:
  """Returns the least seconds of a function that writes into its last result, and the result."""

  def write_again(last_result: Any, *args: Any) -> Any:
    return function(*args)

  call = _Donated(write_again, jax.jit(function)(*args), *args)
  (seconds,) = timing.fastest(call, repeats=rounds)
  return seconds, call.result


def measure(
  compressor: compressors.Compressor, x: jax.Array, *, rounds: int
) -> Row:
  """Measures a compressor on a leaf."""
  shape = jax.ShapeDtypeStruct(x.shape, x.dtype)
  key = jax.random.key(0)

  # The key is an argument of each program, so that XLA cannot compute random
  # numbers in advance.
  def coder(key: jax.Array) -> compressors.LeafCoder:
    return compressors.LeafCoder(compressor, shape, key)

  def encode(x: jax.Array, key: jax.Array) -> Any:
    return coder(key).encode(x)

  def decode(payload: Any, key: jax.Array) -> jax.Array:
    return coder(key).decode(payload)

  def apply(params: jax.Array, payloads: Any, key: jax.Array) -> jax.Array:
    if compressor.summable:
      total = decode(jax.tree.map(lambda part: part.sum(0), payloads), key)
    else:
      total = coder(key).decode_sum(payloads)
    return params - (0.1 / _PAYLOADS) * total

  encode_seconds, payload = time_donated(encode, x, key, rounds=rounds)
  decode_seconds, decoded = time_donated(decode, payload, key, rounds=rounds)
  error = jnp.linalg.norm(decoded - x) / jnp.linalg.norm(x)
  del decoded  # a large array

  payloads = jax.tree.map(lambda part: jnp.stack([part] * _PAYLOADS), payload)
  step = _Donated(apply, jnp.array(x), payloads, key)
  (apply_seconds,) = timing.fastest(step, repeats=rounds)
  return Row(
    payload_bytes=ledger.payload_bytes(payload),
    encode=encode_seconds,
    decode=decode_seconds,
    apply=apply_seconds,
    error=float(error),
  )


def print_table(entries: int, rounds: int) -> None:
  """Measures every compressor, and prints one line for each."""
  x = gradient(entries)
  copy = seconds_of_copy(x, rounds)
  leaf = jax.device_put(x)
  rows = []
  for compressor, goal in MEMBERS:
    row = measure(compressor, leaf, rounds=rounds)
    # Time the copy again: the machine may have become slower.
    of_copy = min(copy, seconds_of_copy(x, rounds)) / (row.encode + row.decode)
    rows.append(
      {
        'compressor': compressor.name,
        Column('times fewer bytes', '', '.1f'): 4 * entries / row.payload_bytes,
        reporting.Detail('encode', 'ms', '.1f', 1e3): row.encode,
        reporting.Detail('decode', 'ms', '.1f', 1e3): row.decode,
        reporting.Detail('apply', 'ms', '.1f', 1e3): row.apply,
        reporting.Detail('speed', 'GB/s', '.2f', 1e-9): 4
        * entries
        / (row.encode + row.decode),
        Column('speed over a copy', '', '.3f'): of_copy,
        reporting.Detail('goal'): goal,
        Column('relative error', '', '.2g'): row.error,
      }
    )
  note = f'NumPy copies the {entries:,} float32 entries in {1e3 * copy:.1f} ms.'
  reporting.Table('compressors', 'compressors', rows, note=note).show()


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  use_one_core()
  print_table(flags.FLAGS.entries, flags.FLAGS.rounds)


if __name__ == '__main__':
  flags.DEFINE_integer(
    'entries', 25_000_000, 'Entries of the leaf.', lower_bound=1
  )
  flags.DEFINE_integer(
    'rounds', 5, 'Number of measurements; the fastest counts.'
  )
  app.run(reporting.recordable(main))
