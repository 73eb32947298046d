"""The workers' axis: runs a function of one worker for all of them."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, tags
from jax_dsgd._internal.leaves import PyTree


@dataclasses.dataclass(frozen=True)
class WorkerAxis:
  """W workers along a named axis, or along several. `Workers` describes the fields."""

  count: int
  axis_name: Any
  mesh: Mesh | None = None
  sharding: NamedSharding | None = None
  sizes: tuple[int, ...] | None = None

  @property
  def axes(self) -> dict[str, int]:
    """The size of each axis of workers, by its name."""
    names = collectives.axis_names(self.axis_name)
    return dict(zip(names, self.sizes or (self.count,), strict=True))

  @property
  def inner_axes(self) -> dict[str, int]:
    """The size of each axis of the mesh inside a worker; none if a worker is one device."""
    sizes = {} if self.mesh is None else self.mesh.shape
    inner = {name: n for name, n in sizes.items() if name not in self.axes}
    return inner if math.prod(inner.values()) > 1 else {}

  def run(
    self,
    function: Callable[..., Any],
    rows: tuple[PyTree, ...],
    shared: tuple[PyTree, ...] = (),
    *,
    check_vma: bool = True,
  ) -> PyTree:
    """Calls `function(*row, *shared)` for every worker.

    Args:
      function: a function of one worker.
      rows: arguments with one row per worker.
      shared: arguments that are equal for all workers.
      check_vma: as for `jax.shard_map`.

    Returns:
      The results, with one row per worker.
    """
    if self.mesh is None:
      return self._emulate(lambda row: function(*row, *shared), rows)
    checked = collectives.require_uniform_branches(function, self.axis_name)

    def run_worker(rows, shared):
      row = jax.tree.map(lambda x: x[0], rows)
      shared = collectives.vary(shared, self.axis_name)
      try:
        with tags.is_start_known(True):  # See `Workers.init`.
          results = collectives.vary(checked(*row, *shared), self.axis_name)
      except ValueError as error:
        if 'should be of type `Manual`' not in str(error):
          raise
        raise ValueError(
          "a NamedSharding cannot constrain a value inside one worker's function: pass its "
          f'PartitionSpec alone, without the axis {self.axis_name!r}, or use Workers.wrap_step'
        ) from error
      return jax.tree.map(lambda x: x[None], results)

    spec = PartitionSpec(self.axis_name)
    return jax.shard_map(
      run_worker,
      mesh=self.mesh,
      in_specs=(spec, PartitionSpec()),
      out_specs=spec,
      axis_names=set(self.axes),
      check_vma=check_vma,
    )(self._reshard(rows) if self._is_explicit else rows, shared)

  def _emulate(self, function: Callable[..., Any], rows: PyTree) -> PyTree:
    mapped = _nested_vmap(function, self.axes)
    if self.sharding is None:
      return mapped(rows)
    if self._is_explicit:
      mapped = jax.sharding.auto_axes(mapped, out_sharding=self.sharding)
      return mapped(self._reshard(rows))
    constrain = jax.lax.with_sharding_constraint
    return constrain(mapped(constrain(rows, self.sharding)), self.sharding)

  @property
  def _is_explicit(self) -> bool:
    """Whether types record shardings: JAX then moves no array by itself."""
    return (
      self.sharding is not None
      and AxisType.Explicit in self.sharding.mesh.axis_types
    )

  def _reshard(self, rows: PyTree) -> PyTree:
    """Distributes rows over the workers; axes inside a worker stay as they are."""
    sharding = self.sharding
    assert sharding is not None

    def reshard(x):
      spec = (*sharding.spec, *jax.typeof(x).sharding.spec[1:])
      return jax.sharding.reshard(
        x, NamedSharding(sharding.mesh, PartitionSpec(*spec))
      )

    return jax.tree.map(reshard, rows)

  def require_rows(self, rows: PyTree) -> None:
    """Refuses a tree without one row per worker, naming its first such leaf."""
    for path, leaf in jax.tree_util.tree_leaves_with_path(rows):
      shape = leaf.shape if hasattr(leaf, 'shape') else jnp.shape(leaf)
      if not shape or shape[0] != self.count:
        raise ValueError(
          f'leaf {leaves.leaf_name(path)!r} must have a leading axis of size {self.count} (one row '
          f'per worker, as from Workers.replicate), got shape {shape}'
        )


def _nested_vmap(
  function: Callable[..., Any], axes: dict[str, int]
) -> Callable[..., Any]:
  """Maps a function over rows, whose workers lie along the given axes."""
  mapped = function
  for name, size in reversed(axes.items()):
    mapped = jax.vmap(mapped, axis_name=name, axis_size=size)
  if len(axes) == 1:
    return mapped
  sizes = tuple(axes.values())
  count = math.prod(sizes)

  def call(rows):
    rows = jax.tree.map(lambda x: x.reshape(*sizes, *x.shape[1:]), rows)
    results = mapped(rows)
    return jax.tree.map(
      lambda x: x.reshape(count, *x.shape[len(sizes) :]), results
    )

  return call
