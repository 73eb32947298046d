"""Modules of Equinox and Flax NNX as arguments. Neither library is imported here."""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree


def is_a(module: str, name: str) -> Callable[[Any], bool]:
  """Returns a test for a class, which has no instances before its module is imported."""
  cls = getattr(sys.modules.get(module), name, ())
  return lambda x: isinstance(x, cls)


# Equinox: activation functions, flags and rates are leaves, but not arrays.


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _Static:
  value: Any


def _map_module_leaves(function: Callable[[Any], Any], tree: PyTree) -> PyTree:
  in_module = functools.partial(jax.tree.map, function)
  return leaves.map_nodes(in_module, tree, is_a('equinox', 'Module'))


def hide(tree: PyTree) -> PyTree:
  """Makes the leaves of Equinox modules static that are not arrays."""
  return _map_module_leaves(
    lambda x: x if leaves.is_array(x) else _Static(x), tree
  )


def show(tree: PyTree) -> PyTree:
  """Undoes `hide`."""
  return leaves.map_kind(lambda x: x.value, tree, _Static)


def arrays(tree: PyTree) -> PyTree:
  """Puts None in place of the leaves of Equinox modules that are not arrays."""
  return _map_module_leaves(leaves.arrays, tree)


def trained(tree: PyTree) -> PyTree:
  """Puts None in place of the leaves of Equinox modules that have no gradient."""

  def keep(x):
    is_float = leaves.is_array(x) and jnp.issubdtype(x.dtype, jnp.inexact)
    return x if is_float else None

  return _map_module_leaves(keep, tree)


def parameters(tree: PyTree) -> PyTree:
  """Filters whole Equinox modules for an optimizer. A tree of only arrays stays as it is."""
  is_filtered = all(map(leaves.is_array, jax.tree.leaves(tree)))
  return tree if is_filtered else trained(tree)


class _FilterJit:
  """A jitted function of hidden modules that takes and returns whole ones."""

  def __init__(self, jitted: Callable[..., Any]):
    self._jitted = jitted

  def __call__(self, *args: PyTree) -> PyTree:
    return show(self._jitted(*hide(args)))

  def __getattr__(self, name: str) -> Any:
    return getattr(object.__getattribute__(self, '_jitted'), name)


def filtered(jitted: Callable[..., Any]) -> Callable[..., Any]:
  """Lets a jitted function take whole modules. Only programs with Equinox pay for it."""
  return _FilterJit(jitted) if 'equinox' in sys.modules else jitted


def jit(function: Callable[..., Any], donate: Sequence[str]) -> Any:
  """Like `jax.jit`, also for Equinox modules and NNX objects."""

  @functools.wraps(function)
  def hidden(*args, **kwargs):
    return hide(function(*show(args), **show(kwargs)))

  plain = jax.jit(hidden, donate_argnames=donate)

  @functools.cache
  def of_objects():
    return sys.modules['flax.nnx'].jit(function, donate_argnames=donate)

  def call(name, /, *args, **kwargs):
    is_object = is_a('flax.nnx', 'Pytree')
    # `hide` would copy the objects, whose updates would then be lost.
    if any(map(is_object, jax.tree.leaves((args, kwargs), is_object))):
      return getattr(of_objects(), name)(*args, **kwargs)
    if 'equinox' not in sys.modules:
      return getattr(plain, name)(*args, **kwargs)
    return show(getattr(plain, name)(*hide(args), **hide(kwargs)))

  result: Any = functools.partial(call, '__call__')
  result.lower = functools.partial(call, 'lower')
  return result


# Flax: boxes around parameters hold their sharding annotations.


def is_box(x: Any) -> bool:
  """Whether a node is a variable of NNX, or an annotated parameter of Linen."""
  is_annotated = is_a('flax.core.meta', 'AxisMetadata')
  return is_annotated(x) or is_a('flax.nnx', 'Variable')(x)


def unbox(tree: PyTree) -> PyTree:
  """Returns the tree with the arrays of Flax's boxes in their place."""
  return leaves.map_nodes(lambda box: jax.tree.leaves(box)[0], tree, is_box)


def annotation(x: Any) -> tuple[Any, ...]:
  """Returns the axis names of a box or an Explicit array, by dimension; () if it has none."""
  array = unbox(x)
  if any(spec := jax.typeof(array).sharding.spec):
    return tuple(spec)
  names = getattr(x, 'out_sharding', None) or getattr(x, 'names', ())
  return tuple(getattr(names, 'spec', names))


def map_annotations(
  function: Callable[[tuple[Any, ...], Any], tuple[Any, ...]], tree: PyTree
) -> PyTree:
  """Replaces the axis names of every annotated box by `function(names, array)`."""

  def annotate(box):
    if is_a('flax.core.meta', 'Partitioned')(box):
      return box.replace(names=function(tuple(box.names), box.value))
    if not is_a('flax.nnx', 'Variable')(box):
      return box
    # A copy, whose array stays where it is.
    box = jax.tree.map(lambda x: x, box)
    for key in ('out_sharding', 'optimizer_sharding'):
      names = box.get_metadata().get(key)
      if isinstance(names, (tuple, jax.P)):
        new = function(tuple(names), unbox(box))
        box.set_metadata(key, jax.P(*new) if isinstance(names, jax.P) else new)
    return box

  return leaves.map_nodes(annotate, tree, is_box)


# Flax NNX: modules hold their random streams, and change in place.


def is_key(x: Any) -> bool:
  """Whether a leaf is a typed random key."""
  return isinstance(x, jax.Array) and leaves.is_key(x)


def fold_in(tree: PyTree, index: jax.Array) -> PyTree:
  """Folds an index into every typed key of a tree."""

  def fold(keys):
    folded = jax.vmap(jax.random.fold_in, (0, None))(keys.reshape(-1), index)
    return folded.reshape(keys.shape)

  return leaves.map_nodes(fold, tree, is_key)


def map_streams(function: Callable[[PyTree], PyTree], tree: PyTree) -> PyTree:
  """Applies a function to the keys of NNX's random streams, such as those of dropout."""
  return leaves.map_nodes(function, tree, is_a('flax.nnx', 'RngKey'))


def call_pure(function: Callable[..., Any], args: PyTree) -> PyTree:
  """Calls a function, and reports updates of NNX objects that it does not return."""
  before = _variables(args)
  results = function(*args)
  outputs = jax.tree.leaves(results)
  returned = set(map(id, outputs))
  lost = {
    name: (is_param, x)
    for name, (is_param, x) in _variables(args).items()
    if name in before and x is not before[name][1] and id(x) not in returned
  }
  # A result of the same shape may be computed from a parameter, as a pseudo-gradient is.
  shapes = {getattr(x, 'shape', ()) for x in outputs}
  for name, (is_param, x) in lost.items():
    if not (is_param and x.shape in shapes):
      raise ValueError(
        f'spmd: the function updates {name!r} of its arguments in place, which the caller does not '
        'see: return the NNX model and optimizer, and use the returned ones'
      )
  return results


def _variables(tree: PyTree) -> dict[str, tuple[bool, Any]]:
  """Returns the arrays of NNX objects by name, and whether each is a parameter."""
  is_object = is_a('flax.nnx', 'Pytree')
  is_param = is_a('flax.nnx', 'Param')
  objects = jax.tree.map(
    lambda x: x if is_object(x) else None, tree, is_leaf=is_object
  )
  return {
    leaves.leaf_name(path + rest): (is_param(node), x)
    for path, node in jax.tree.leaves_with_path(objects, is_leaf=is_param)
    for rest, x in jax.tree.leaves_with_path(node)
  }
