"""The memory of a plan, as the compiler of its devices assigns it."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jax_dsgd._internal.leaves import PyTree


def step_bytes(
  function: Callable[..., Any],
  args: tuple[PyTree, ...],
  specs: tuple[PyTree, ...],
  mesh: Mesh,
  axis_names: Collection[str],
) -> float:
  """Compiles the gradient of a function, and returns its bytes per device with Adam's moments.

  Args:
    function: that of a plan.
    args: the shapes of its arguments.
    specs: their PartitionSpecs.
    mesh: the devices.
    axis_names: the axes of the plan; the others are those of workers.

  Returns:
    The bytes; infinity if the compiler itself finds that they exceed the device.
  """

  def loss(*args):
    return jnp.sum(jax.tree.leaves(function(*args))[0], dtype=jnp.float32)

  if workers := set(mesh.axis_names) - set(axis_names):
    whole = PartitionSpec()
    loss = jax.shard_map(
      loss, mesh=mesh, in_specs=whole, out_specs=whole, axis_names=workers
    )
  shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs)
  step = jax.jit(
    jax.grad(loss, allow_int=True),
    in_shardings=shardings,
    out_shardings=shardings[0],
  )
  try:
    sizes: Any = step.lower(*args).compile().memory_analysis()
  except jax.errors.JaxRuntimeError as error:
    if 'RESOURCE_EXHAUSTED' not in str(error):
      raise
    return math.inf
  # Each moment has the size of the gradients, which are the output.
  held = sizes.argument_size_in_bytes + 3 * sizes.output_size_in_bytes
  return held + sizes.temp_size_in_bytes
