"""Lets the kernels of a step run on the devices of one worker."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
from jax.sharding import PartitionSpec

from jax_dsgd._internal import jaxprs

# XLA cannot partition these while only the workers' axis is manual.
CUDNN = (
  'dot_product_attention_fwd_wrapper',
  'dot_product_attention_bwd_wrapper',
)


def refuse_use(eqn: Any, axes: Collection[str]) -> None:
  """Refuses a `shard_map` that still uses these axes, as in a collective."""
  names = [
    tuple(x) for x in (*eqn.params['in_specs'], *eqn.params['out_specs'])
  ]
  for x in jaxprs.inner_equations(eqn):
    names += [x.params.get('axis_name'), x.params.get('axes')]
  if used := [x for x in axes if x in jax.tree.leaves(names)]:
    raise ValueError(
      f"wrap_step: the body of a shard_map, or a vmap around it, must not use the workers' axis "
      f'{used[0]!r}, though its specs may: reduce over the examples outside of it, and pass it a '
      'key for each example'
    )


def on_each_device(
  kernel: Callable[..., Sequence[Any]],
  args: Sequence[Any],
  types: Sequence[Any],
) -> Sequence[Any]:
  """Splits the examples of a kernel's call among the devices of a worker.

  Args:
    kernel: its arguments and results have the examples first, or a shared axis of length 1.
    args: its arguments. The first has examples.
    types: those of its results.
  """
  mesh = jax.sharding.get_abstract_mesh()
  if not mesh.auto_axes or not mesh.manual_axes:
    return kernel(*args)
  examples = len(args[0])
  axes, parts = [], 1
  for name in mesh.auto_axes:
    if examples % (parts * mesh.shape[name]) == 0:
      axes.append(name)
      parts *= mesh.shape[name]
  if parts < (devices := math.prod(mesh.shape[x] for x in mesh.auto_axes)):
    warnings.warn(
      f"wrap_step: a worker's {devices} devices cannot share its {examples} examples evenly, so "
      "they repeat cuDNN's attention: call that inside a shard_map that also splits the heads",
      stacklevel=2,
    )

  def has_examples(x):
    return x.shape[:1] == (examples,)

  by_example = PartitionSpec(tuple(axes))
  results = jax.shard_map(
    kernel,
    in_specs=tuple(by_example if has_examples(x) else jax.P() for x in args),
    out_specs=by_example,
    axis_names=set(mesh.auto_axes),
    check_vma=False,
  )(*args)
  # Each device has a term of the gradient of a shared bias.
  return [
    x if x.shape == like.shape else x.sum(0, keepdims=True)
    for x, like in zip(results, types, strict=True)
  ]
