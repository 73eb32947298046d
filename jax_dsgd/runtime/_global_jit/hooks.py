"""Takes the workers' axis out of a user's `shard_map`, through private names of JAX.

The specs must lose that axis before JAX differentiates the `shard_map`, and its backward pass must
neither sum over the axis nor stack residuals along it. JAX has no public hook for that, so four
of its functions are replaced while a step with a `shard_map` is traced. Other threads that call
them meanwhile pass through. No other file of `wrap_step` imports from `jax._src`.
"""

from __future__ import annotations

import contextlib
import importlib
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from jax_dsgd._internal import jaxprs
from jax_dsgd._internal.unstable import LACKS
from jax_dsgd.runtime import _shards

# These are part of the key of `jit`.
_dropped = jax.make_user_context(frozenset())
_parts = jax.make_user_context(1)
_per_device = jax.make_user_context(False)
_lock = threading.RLock()


class MissingHookError(RuntimeError):
  """This version of JAX lacks a private name."""

  def __str__(self) -> str:
    return f'wrap_step: a step with a shard_map {LACKS} {self.args[0]}'


class PerDeviceError(Exception):
  """A `shard_map` returns one result per device, and not one per example."""


def are_needed(closed: Any) -> bool:
  """Whether a program has a `shard_map`."""
  equations = jaxprs.equations(closed.jaxpr)
  return any(x.primitive.name == 'shard_map' for x in equations)


def parameters(params: Mapping[str, Any], *names: str) -> list[Any]:
  """Returns some parameters of a `shard_map`, whose names are private too."""
  for name in names:
    if name not in params:
      raise MissingHookError(f'the parameter {name} of shard_map_p')
  return [params[x] for x in names]


@contextlib.contextmanager
def without_axes(
  axes: Collection[str], parts: int, per_device: bool = False
) -> Iterator[None]:
  """Traces each `shard_map` as if an outer `vmap` had taken some axes of the mesh.

  Args:
    axes: the workers' axes.
    parts: how many workers' examples the trace has.
    per_device: whether the body runs on each of these parts alone, in a loop.

  Raises:
    MissingHookError: this version of JAX lacks a hook.
  """
  taken = _attribute(_module('core'), 'add_spmd_axis_names')
  module = _module('shard_map')
  with (
    _lock,
    _replaced(_attribute(module, 'shard_map_p'), 'bind', _bind),
    _replaced(module, '_check_specs_vs_args', _check_specs),
    _replaced(module, '_spec_to_vma', _varying_axes),
    _replaced(_module('core'), 'pvary', _vary),
    _dropped(frozenset(axes)),
    _parts(parts),
    _per_device(per_device),
    taken(tuple(axes)),
  ):
    yield


def _module(name: str) -> Any:
  try:
    return importlib.import_module(f'jax._src.{name}')
  except ImportError:
    raise MissingHookError(f'jax._src.{name}') from None


def _attribute(owner: Any, name: str) -> Any:
  if not hasattr(owner, name):
    raise MissingHookError(name)
  return getattr(owner, name)


@contextlib.contextmanager
def _replaced(
  owner: Any, name: str, wrapper: Callable[..., Any]
) -> Iterator[None]:
  """Replaces a function by `wrapper(function, ...)`, in the traces that drop axes."""
  original = _attribute(owner, name)
  is_inherited = name not in vars(owner)

  def call(*args, **kwargs):
    if not _dropped.value:
      return original(*args, **kwargs)
    return wrapper(original, *args, **kwargs)

  setattr(owner, name, call)
  try:
    yield
  finally:
    if is_inherited:
      delattr(owner, name)
    else:
      setattr(owner, name, original)


def _check_specs(check: Callable[..., None], *args: Any) -> None:
  """Checks the arguments against the shorter specs."""
  *others, specs, arrays = args
  check(*others, tuple(map(_inside, specs)), arrays)


def _varying_axes(varying: Callable[[Any], Any], spec: Any) -> Any:
  return varying(spec) - _dropped.value


def _vary(vary: Callable[..., Any], x: Any, names: Any) -> Any:
  """Keeps a `vmap` inside a `shard_map` from making its values vary between the workers."""
  return vary(
    x, tuple(y for y in jax.tree.leaves(names) if y not in _dropped.value)
  )


def _bind(bind: Callable[..., Any], *args: Any, **params: Any) -> Any:
  """Binds a `shard_map` with shorter specs. On Explicit axes, its results keep their types."""
  manual, (function,), in_specs, mesh = parameters(
    params, 'newly_manual_axes', 'subfuns', 'in_specs', 'mesh'
  )
  dropped = _dropped.value & manual
  if not dropped:
    return bind(*args, **params)
  out_specs = ()

  def body(*args):
    nonlocal out_specs
    if _per_device.value and any(_cut_axis(x) is not None for x in in_specs):
      results, out_specs = _on_each_part(function, args, in_specs)
    else:
      results, out_specs = _attribute(function(*args), 'unpack_aux')()
    for x, axis in zip(results, map(_cut_axis, out_specs), strict=True):
      if axis is not None and x.shape[axis] % _parts.value:
        raise PerDeviceError
    return _attribute(results, 'with_aux')(tuple(map(_inside, out_specs)))

  params['subfuns'] = (body,)
  params['in_specs'] = tuple(map(_inside, in_specs))
  if dropped.isdisjoint(mesh.explicit_axes):
    return bind(*args, **params)
  specs = [_inside(jax.typeof(x).sharding.spec) for x in args]
  results = bind(*jax.sharding.reshard(list(args), specs), **params)
  return _attribute(results, 'update')(
    x if spec == _inside(spec) else jax.sharding.reshard(x, spec)
    for x, spec in zip(results, out_specs, strict=True)
  )


def _on_each_part(
  function: Callable[..., Any], args: Sequence[Any], in_specs: Sequence[Any]
) -> tuple[Any, Any]:
  """Runs the body of a `shard_map` on each worker's blocks. Returns its results and their specs."""
  results: Any = None
  out_specs = ()

  def of_part(blocks):
    nonlocal results, out_specs
    own = [blocks.get(i, x) for i, x in enumerate(args)]
    results, out_specs = _attribute(function(*own), 'unpack_aux')()
    return list(results)

  def split(x, i):
    shape = (*x.shape[:i], _parts.value, -1, *x.shape[i + 1 :])
    return jnp.moveaxis(x.reshape(shape), i, 0)

  def joined(x, i):
    if i is None:
      return x[0]
    return jax.lax.collapse(jnp.moveaxis(x, 0, i), i, i + 2)

  cut = enumerate(map(_cut_axis, in_specs))
  blocks = {k: split(args[k], i) for k, i in cut if i is not None}
  found = jax.lax.map(of_part, blocks)
  found = map(joined, found, map(_cut_axis, out_specs))
  return _attribute(results, 'update')(found), out_specs


def _cut_axis(spec: Any) -> int | None:
  """Returns the axis of an array that a spec cuts between the workers."""
  for i, names in enumerate(spec if isinstance(spec, PartitionSpec) else ()):
    if _dropped.value & set(jax.tree.leaves(names)):
      return i
  return None


def _inside(spec: Any) -> Any:
  is_spec = isinstance(spec, PartitionSpec)
  return _shards.without_axes(spec, _dropped.value) if is_spec else spec
