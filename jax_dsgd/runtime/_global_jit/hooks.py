"""Takes the workers' axis out of a user's `shard_map`, through private names of JAX.

The specs must lose that axis before JAX differentiates the `shard_map`, and its backward pass must
neither sum over the axis nor stack residuals along it. JAX has no public hook for that, so three
of its functions are replaced while a step with a `shard_map` is traced. Other threads that call
them meanwhile pass through. No other file of `wrap_step` imports from `jax._src`.
"""

from __future__ import annotations

import contextlib
import importlib
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import jax
from jax.sharding import PartitionSpec

from jax_dsgd._internal import jaxprs
from jax_dsgd._internal.unstable import LACKS
from jax_dsgd.runtime import _shards

# Both are part of the key of `jit`.
_dropped = jax.make_user_context(frozenset())
_parts = jax.make_user_context(1)
_lock = threading.RLock()


class MissingHookError(RuntimeError):
  """This version of JAX lacks a private name."""

  def __str__(self) -> str:
    return f'wrap_step: a step with a shard_map {LACKS} {self.args[0]}'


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
def without_axes(axes: Collection[str], parts: int) -> Iterator[None]:
  """Traces each `shard_map` as if an outer `vmap` had taken some axes of the mesh.

  Args:
    axes: the workers' axes.
    parts: how many workers' examples the trace has; 1 accepts a result per device.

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
    _dropped(frozenset(axes)),
    _parts(parts),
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
    results, out_specs = _attribute(function(*args), 'unpack_aux')()
    for x, spec in zip(results, out_specs, strict=True):
      _refuse_per_device(x, spec)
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


def _refuse_per_device(result: Any, spec: PartitionSpec) -> None:
  """Raises if the workers' axis would stack a result whose length ignores the examples."""
  for length, names in zip(result.shape, spec, strict=False):
    if _dropped.value & set(jax.tree.leaves(names)) and length % _parts.value:
      raise ValueError(
        'wrap_step: a shard_map returns one result per device, but the step sees only those of '
        'one worker: return one per example, or pass exact=False if the step only averages them'
      )


def _inside(spec: Any) -> Any:
  is_spec = isinstance(spec, PartitionSpec)
  return _shards.without_axes(spec, _dropped.value) if is_spec else spec
