"""Lets the kernels of a step run on the devices of one worker.

The specs of a user's `shard_map` must lose the workers' axis before JAX differentiates it, and its
backward pass must neither sum over that axis nor stack residuals along it. JAX has no public hook
for that, so three private functions are wrapped. They change only inside `without_axes`.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import math
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import jax
from jax.sharding import PartitionSpec

from jax_dsgd._internal import jaxprs
from jax_dsgd.runtime import _shards

# XLA cannot partition these while only the workers' axis is manual.
CUDNN = (
  'dot_product_attention_fwd_wrapper',
  'dot_product_attention_bwd_wrapper',
)

# Both are part of the key of `jit`.
_dropped = jax.make_user_context(frozenset())
_parts = jax.make_user_context(1)


@contextlib.contextmanager
def without_axes(axes: Collection[str], parts: int) -> Iterator[None]:
  """Traces each `shard_map` as if an outer `vmap` had taken some axes of the mesh.

  Args:
    axes: the workers' axes.
    parts: how many workers' examples the trace has.
  """
  _wrap_shard_map()
  taken = importlib.import_module('jax._src.core').add_spmd_axis_names
  with _dropped(frozenset(axes)), _parts(parts), taken(tuple(axes) or None):
    yield


def refuse_use(eqn: Any, axes: Collection[str]) -> None:
  """Refuses a `shard_map` that still uses these axes, as in a collective."""
  (body,) = jaxprs.inner(eqn)
  names = [
    tuple(x) for x in (*eqn.params['in_specs'], *eqn.params['out_specs'])
  ]
  for x in jaxprs.equations(body.jaxpr):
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


@functools.cache
def _wrap_shard_map() -> None:
  module: Any = importlib.import_module('jax._src.shard_map')
  module.shard_map_p.bind = functools.partial(_bind, module.shard_map_p.bind)

  # Without these two, JAX would refuse some valid steps, but give no wrong result.
  if check := getattr(module, '_check_specs_vs_args', None):
    module._check_specs_vs_args = lambda *x: check(
      *x[:-2], tuple(map(_inside, x[-2])), x[-1]
    )
  if varying := getattr(module, '_spec_to_vma', None):
    module._spec_to_vma = lambda spec: varying(spec) - _dropped.value


def _bind(bind: Callable[..., Any], *args: Any, **params: Any) -> Any:
  """Binds a `shard_map` with shorter specs. On Explicit axes, its results keep their types."""
  dropped = _dropped.value & params['newly_manual_axes']
  if not dropped:
    return bind(*args, **params)
  (function,) = params['subfuns']
  out_specs = ()

  def body(*args):
    nonlocal out_specs
    results, out_specs = function(*args).unpack_aux()
    for x, spec in zip(results, out_specs, strict=True):
      _warn_if_per_device(x, spec)
    return results.with_aux(tuple(map(_inside, out_specs)))

  params['subfuns'] = (body,)
  params['in_specs'] = tuple(map(_inside, params['in_specs']))
  if dropped.isdisjoint(params['mesh'].explicit_axes):
    return bind(*args, **params)
  specs = [_inside(jax.typeof(x).sharding.spec) for x in args]
  results = bind(*jax.sharding.reshard(list(args), specs), **params)
  return results.update(
    x if spec == _inside(spec) else jax.sharding.reshard(x, spec)
    for x, spec in zip(results, out_specs, strict=True)
  )


def _warn_if_per_device(result: Any, spec: PartitionSpec) -> None:
  """Warns of a result that the workers' axis would stack, and whose length ignores the examples."""
  for length, names in zip(result.shape, spec, strict=False):
    if _dropped.value & set(jax.tree.leaves(names)) and length % _parts.value:
      warnings.warn(
        'wrap_step: a shard_map returns one result per device, but the step sees only those of '
        'one worker: return one per example, or measure the difference with dsgd.verify',
        stacklevel=2,
      )


def _inside(spec: Any) -> Any:
  is_spec = _dropped.value and isinstance(spec, PartitionSpec)
  return _shards.without_axes(spec, _dropped.value) if is_spec else spec
