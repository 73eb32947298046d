"""The peak memory of each method under `wrap_step`, for a Llama of 1.1B on one H100 per worker.

  python -m experiments.benchmarks.peak_memory

No GPU is needed, only JAX's CUDA plugin: see docs/gpus.md. It takes about five minutes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import optax
from absl import app

import jax_dsgd
from experiments import programs
from experiments.benchmarks import llama, real_sizes, reporting
from experiments.records import Column
from jax_dsgd import ledger
from jax_dsgd.trainer.aot import launches, memory
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base

# So few tokens leave out the activations.
SIZE = real_sizes.Size(
  llama.Llama(2048, 16, 8192, kv_width=512, vocabulary=32768),
  shards=1,
  tokens=128,
)
CLIPPED = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3))
_NARROW = ('quantized_all_reduce', 'error_feedback', 'local_steps')
# These change the code of the kernels, but not the buffers.
_FAST = {
  'xla_backend_optimization_level': 0,
  'xla_gpu_disable_gpuasm_optimizations': True,
}


class Copies(NamedTuple):
  """The memory of one GPU and the memory traffic of a step, in float32 copies of the model."""

  held: float
  peak: float
  traffic: float


def copies(
  method: str,
  optimizer: optax.GradientTransformation = CLIPPED,
  **options: Any,
) -> Copies:
  """Compiles the step of a method, or of `real_sizes.DENSE`."""
  with real_sizes.on_h100s(SIZE) as mesh:
    traced = real_sizes.trace(SIZE, optimizer, method, mesh, **options)
    compiled = traced.lower().compile(_FAST)
  sizes = memory.of(compiled)
  model = ledger.payload_bytes(llama.shapes(SIZE.model)[0])
  traffic = launches.traffic(launches.read(compiled.as_text() or ''))
  peak = sizes.held + sizes.temporary
  return Copies(sizes.held / model, peak / model, traffic / model)


def program(method: str) -> str:
  """Returns the hash of a row."""
  tx = getattr(jax_dsgd, method)(CLIPPED, axis_name='workers')
  return programs.of_wrapped_step(tx, real_sizes.WORKERS, platform='cuda')


def table() -> reporting.Table:
  """Returns one row per method."""
  rows = []
  for method in (real_sizes.DENSE, *base.CALLS):
    found = copies(method)
    narrow = (
      copies(method, state_dtype='bfloat16') if method in _NARROW else None
    )
    rows.append(
      {
        'Method': method,
        Column('Held', '', '.1f'): found.held,
        Column('Peak', '', '.1f'): found.peak,
        Column('Peak with bfloat16', '', '.1f'): narrow and narrow.peak,
      }
    )
    print(method, found, narrow, flush=True)
  note = 'In float32 copies of the model, per H100.'
  return reporting.Table(
    'peak_memory', 'peak_memory', rows, 'compiled', note=note
  )


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  table().show()


if __name__ == '__main__':
  command.run_plain(reporting.recordable(main))
