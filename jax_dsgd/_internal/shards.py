"""How a worker shards its model, for code inside `Workers.per_shard`. Private to the library."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol, Self, TypeVar, cast, runtime_checkable

import jax
from jax.sharding import PartitionSpec

PyTree = Any
Path = tuple[Any, ...]
Function = TypeVar('Function', bound=Callable[..., Any])

# The name scopes of operations that are meant to see one shard at a time: the
# library's, and the one that users put around their own compression
SCOPE = 'dsgd_exchange'
SCOPES = (SCOPE, 'exchange')

# The `Layout` while `per_shard` traces a transform on whole leaves, else None
current = jax.make_user_context(None)
# While a `Layout` maps a function over shards: the axes that cut each parameter, by its path
_cuts = jax.make_user_context(())


def part_of_exchange(function: Function) -> Function:
  """Marks a function that packs or compresses, and may treat a shard as a leaf."""

  @functools.wraps(function)
  def scoped(*args, **kwargs):
    with jax.named_scope(SCOPE):
      return function(*args, **kwargs)

  return cast(Function, scoped)


@runtime_checkable
class HasChannel(Protocol):
  """The state of an exchange, whose channel always keeps a row per shard."""

  def without_channel(self) -> Self:
    """Returns the state with None in place of the channel's arrays."""
    ...


@dataclasses.dataclass(frozen=True, eq=False)
class Layout:
  """The shards of one worker's parameters.

  Attributes:
    axes: the axes of the mesh inside a worker.
    worker_axes: the other axes.
    params: the shape and the spec of each parameter, by its path.
  """

  axes: tuple[str, ...]
  worker_axes: tuple[str, ...]
  params: Mapping[Path, tuple[tuple[int, ...], PartitionSpec]]

  def param_of(self, path: Path) -> tuple[tuple[int, ...], PartitionSpec]:
    """Returns the shape and spec of the parameter whose path ends this one, or a scalar's."""
    return next(by_ending(path, self.params), ((), PartitionSpec()))

  def spec(self, path: Path, x: Any) -> PartitionSpec:
    """Returns the spec of a leaf of a state or message: that of its parameter, where it fits."""
    shape, spec = self.param_of(path)
    added = len(x.shape) - len(shape)
    if added < 0:
      return PartitionSpec()
    axes = (
      axis if x.shape[added + i] == shape[i] else None
      for i, axis in enumerate(spec)
    )
    return PartitionSpec(*[None] * added, *axes)

  def specs(self, tree: PyTree) -> PyTree:
    """Returns the spec of every leaf."""
    return jax.tree.map_with_path(self.spec, tree)

  def of_message(self, tree: PyTree) -> Layout:
    """Returns the layout that knows each leaf of a message by its own path."""
    pairs = jax.tree.leaves_with_path(tree)
    params = {path: (x.shape, self.spec(path, x)) for path, x in pairs}
    return dataclasses.replace(self, params=params)

  def shard(self, path: Path, x: Any) -> jax.ShapeDtypeStruct:
    """Returns the shape of one device's part of a leaf."""
    sizes = jax.sharding.get_abstract_mesh().shape
    shape = list(x.shape)
    for i, names in enumerate(self.spec(path, x)):
      for name in jax.tree.leaves(names):
        shape[i] //= sizes[name]
    return jax.ShapeDtypeStruct(shape, x.dtype)

  def map(
    self, function: Callable[..., Any], in_specs: PyTree, out_specs: PyTree
  ) -> Callable[..., Any]:
    """Runs a function on every shard. Its results do not record what varies."""
    cuts = tuple(
      (path, frozenset(jax.tree.leaves(tuple(spec))))
      for path, (_, spec) in self.params.items()
    )

    def on_shard(*args):
      with current(None), _cuts(cuts):
        return function(*args)

    # check_vma=False: replicated leaves share buffers with sharded ones, so
    # types cannot show that their copies stay equal.
    mapped = jax.shard_map(
      on_shard,
      in_specs=in_specs,
      out_specs=out_specs,
      axis_names=set(self.axes),
      check_vma=False,
    )
    if set(self.axes) <= set(jax.sharding.get_abstract_mesh().explicit_axes):
      return lambda *args: mapped(*jax.sharding.reshard(args, in_specs))
    return mapped

  @property
  def rows(self) -> PartitionSpec:
    """The spec of a state with one row per shard."""
    return PartitionSpec(self.axes)


def completed_spec(
  spec: Sequence[Any], shape: Sequence[int], axes: Mapping[str, int]
) -> PartitionSpec:
  """Returns a spec that cuts a leaf evenly along all of these axes that it can.

  Axes stay where `spec` has them. Each other one cuts the largest dimension that it divides.

  >>> completed_spec(('a', 'other'), (8, 6), {'a': 2, 'b': 2, 'c': 5})
  P('a', 'b')
  """
  sizes = list(shape)
  cuts: list[list[str]] = [[] for _ in shape]
  given = {x: i for i, names in enumerate(spec) for x in jax.tree.leaves(names)}
  for name in (*given, *(x for x in axes if x not in given)):
    even = [
      i for i, n in enumerate(sizes) if name in axes and n % axes[name] == 0
    ]
    if even:
      i = (
        given[name]
        if given.get(name) in even
        else max(even, key=sizes.__getitem__)
      )
      cuts[i].append(name)
      sizes[i] //= axes[name]
  while cuts and not cuts[-1]:
    cuts.pop()
  return PartitionSpec(*(tuple(names) or None for names in cuts))


def by_ending(path: Path, by_path: Mapping[Path, Any]) -> Iterator[Any]:
  """Yields the values whose paths end this one, from the longest on."""
  ends = (path[start:] for start in range(len(path) + 1))
  return (by_path[end] for end in ends if end in by_path)


def on_device(path: Path, x: Any) -> Any:
  """Returns the shape of the part of a leaf that this device sends."""
  return x if current.value is None else current.value.shard(path, x)


def axes_of_leaves(tree: PyTree) -> list[frozenset[str]]:
  """Returns the axes along which each shard differs. Along the others, devices hold copies.

  Raises:
    ValueError: if leaves are sharded in several ways, and a path is not one of theirs.
  """
  cuts = dict(_cuts.value)
  kinds = set(cuts.values()) or {frozenset()}
  if len(kinds) == 1:
    return [*kinds] * len(jax.tree.leaves(tree))

  def axes_of(path):
    axes = next(by_ending(path, cuts), None)
    if axes is None:
      raise ValueError(
        f'the sharding of leaf {jax.tree_util.keystr(path)!r} is unknown: on shards, updates '
        'must keep the tree of the parameters'
      )
    return axes

  return [axes_of(path) for path, _ in jax.tree.leaves_with_path(tree)]


def unsharded(x: jax.Array) -> Any:
  """Returns the replicated sharding if x is sharded along explicit axes, and else None."""
  sharding = jax.typeof(x).sharding
  return sharding.update(spec=PartitionSpec()) if any(sharding.spec) else None


def replicated(x: jax.Array) -> jax.Array:
  """Returns x on all devices of a worker."""
  mesh = jax.sharding.get_abstract_mesh()
  if mesh.manual_axes and mesh.auto_axes and not mesh.explicit_axes:
    return jax.lax.with_sharding_constraint(x, PartitionSpec())
  whole = unsharded(x)
  return jax.sharding.reshard(x, whole) if whole else x


def add_axis(tree: PyTree) -> PyTree:
  """Returns every leaf as a single row."""
  return jax.tree.map(lambda x: x[None], tree)


def drop_axis(tree: PyTree) -> PyTree:
  """Returns the first row of every leaf."""
  return jax.tree.map(lambda x: x[0], tree)
