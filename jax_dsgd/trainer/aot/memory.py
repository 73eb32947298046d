"""The memory that one device needs for a compiled program, by XLA's analysis."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax


class Memory(NamedTuple):
  """Bytes of one device.

  Attributes:
    held: arguments and outputs; a donated argument counts once.
    temporary: what the program needs besides, while it runs.
    outputs: the outputs alone.
    peak: the most at one time. Only this figure includes a TPU's VMEM.
    on_host: donated arguments that are offloaded to the host.
  """

  held: int
  temporary: int
  outputs: int
  peak: int
  on_host: int


def of(compiled: jax.stages.Compiled) -> Memory:
  """Returns the memory of a program.

  >>> step = jax.jit(lambda x, y: x + y, donate_argnums=0)
  >>> x = jax.ShapeDtypeStruct((100,), 'float32')
  >>> of(step.lower(x, x).compile()).held
  800
  """
  sizes: Any = compiled.memory_analysis()
  outputs = sizes.output_size_in_bytes
  return Memory(
    held=sizes.argument_size_in_bytes + outputs - sizes.alias_size_in_bytes,
    temporary=sizes.temp_size_in_bytes,
    outputs=outputs,
    peak=sizes.peak_memory_in_bytes,
    on_host=sizes.host_alias_size_in_bytes,
  )
