"""Makes meshes, and the workers on them."""

from __future__ import annotations

import collections
import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import checks, costs, leaves
from jax_dsgd._internal.unstable import mesh_utils
from jax_dsgd.runtime._workers import Workers


def emulate(
  count: int | Mapping[str, int],
  *,
  axis_name: str = 'workers',
  mesh: Mesh | None = None,
) -> Workers:
  """Emulates `count` workers on the available devices, with `jax.vmap`.

  They compute the same numbers as workers on a mesh, to float rounding.

  Args:
    count: the number of workers. To emulate workers that span several axes of a
      mesh, pass a mapping from the names of these axes to their sizes.
    axis_name: the name of the workers' axis, if `count` is a number.
    mesh: None runs all workers on one device. With a mesh of any shape, they are
      spread evenly over its devices, so there can be many more workers than
      devices. XLA then divides the work, and turns means into all-reduces.

  Raises:
    ValueError: a count that is not an integer >= 1, or not a multiple of the
      mesh's devices.
  """
  sizes = None
  names: Any = axis_name
  if isinstance(count, Mapping):
    names = tuple(count)
    sizes = tuple(
      checks.integer(f'emulate: count[{name!r}]', size)
      for name, size in count.items()
    )
    count = math.prod(sizes)
  count = checks.integer('emulate: count', count)
  if mesh is None:
    return Workers(count, names, sizes=sizes)
  if count % mesh.size:
    raise ValueError(
      f'emulate: count must be a multiple of {mesh.size} devices, got {count}'
    )
  mesh = leaves.with_auto_axes(mesh)
  return Workers(
    count,
    names,
    sharding=NamedSharding(mesh, PartitionSpec(mesh.axis_names)),
    sizes=sizes,
  )


def on_mesh(mesh: Mesh, axis_name: str | Sequence[str]) -> Workers:
  """Makes each slice of the mesh along an axis one worker, with `jax.shard_map`.

  The other axes are left to the compiler, so a worker with several devices can
  shard its model over them (see `Workers.per_shard`).

  Args:
    mesh: any mesh, such as `make_mesh(workers=8)`.
    axis_name: the mesh axis of the workers. If they span several axes, list these
      with the outermost first. An all-reduce can then run in stages (see
      `planning.plan_mesh`).

  Raises:
    ValueError: an axis that the mesh does not have.
  """
  example = "a mesh, such as jax.make_mesh((8,), ('workers',))"
  checks.instance('on_mesh: mesh', mesh, Mesh, example)
  names = collectives.axis_names(axis_name)
  for name in names:
    checks.choice('on_mesh: axis_name', name, mesh.axis_names)
  sizes = tuple(mesh.shape[name] for name in names)
  return Workers(
    count=math.prod(sizes),
    axis_name=names[0] if len(names) == 1 else names,
    mesh=mesh,
    sharding=NamedSharding(mesh, PartitionSpec(names)),
    sizes=sizes,
  )


def make_placed_mesh(
  placement: costs.Placement, *, devices: Sequence[Any] | None = None
) -> Mesh:
  """Makes the mesh of a plan, on which each axis connects the planned devices.

  Args:
    placement: that of `planning.plan_mesh`.
    devices: in the order of the cluster, from the outermost level in; None for
      those of this program, by slice, process and number.

  Raises:
    ValueError: another number of devices than the placement has.

  >>> from jax_dsgd import planning
  >>> nodes = planning.Hierarchy((2, 4), bandwidth=(1e9, 1e11))
  >>> plan = planning.plan_mesh(nodes, {'workers': 8}, {'workers': 4e8})
  >>> dict(make_placed_mesh(plan.placement).shape)
  {'workers_0': 2, 'workers_1': 4}
  """
  order = placement.devices()
  if devices is None:
    devices = costs.devices_in_order()
  if len(devices) != order.size:
    raise ValueError(
      f'make_placed_mesh: devices must be {order.size}, as the placement has, got {len(devices)}'
    )
  in_order = np.empty(order.size, object)
  in_order[:] = devices
  names = tuple(placement.mesh_axes)
  return Mesh(in_order[order], names, axis_types=(AxisType.Auto,) * len(names))


def make_mesh(*, devices: Sequence[Any] | None = None, **sizes: int) -> Mesh:
  """Makes a mesh with the named axes, all Auto: `make_mesh(workers=2, model=4)`.

  If the devices belong to several slices of a TPU, the first axes lie between
  slices: with `make_mesh(workers=4, model=16)` on four slices, each worker is a
  slice. The same holds for hosts with GPUs. `jax.make_mesh` refuses both.

  On virtual CPU devices, wait for the result of one program before you call the
  next (`jax.block_until_ready`). With many programs in flight XLA may run out
  of threads for a collective, and abort.

  Args:
    devices: None for those of this program.
    sizes: the size of each axis, by its name.

  Raises:
    ValueError: more devices than there are (fewer are allowed), or axes that do
      not divide the slices.
  """
  available = jax.devices() if devices is None else list(devices)
  for name, size in sizes.items():
    checks.integer(f'make_mesh: {name}', size)
  needed = math.prod(sizes.values())
  if needed > len(available):
    raise ValueError(
      f'make_mesh: the mesh must have at most {len(available)} devices, got {needed} ({sizes}). On '
      f"CPU, call jax.config.update('jax_num_cpu_devices', {needed}) before any other JAX function"
    )
  return Mesh(
    _arrange(available[:needed], sizes),
    tuple(sizes),
    axis_types=(AxisType.Auto,) * len(sizes),
  )


def _arrange(devices: list[Any], sizes: Mapping[str, int]) -> np.ndarray:
  """Returns the devices as an array with the given axes, slices along the first ones."""
  by_slice = collections.defaultdict(list)
  for device in devices:
    by_slice[getattr(device, 'slice_index', 0)].append(device)
  slices = [by_slice[index] for index in sorted(by_slice)]
  shape = tuple(sizes.values())
  if len(slices) == 1:
    return _arrange_slice(devices, shape)
  counts = [len(x) for x in slices]
  if len(set(counts)) > 1:
    raise ValueError(
      f'make_mesh: the first axes must divide into {len(slices)} slices of equal size, got '
      f'{dict(sizes)}, which takes {counts} devices of them'
    )
  between = []
  rest = len(slices)
  for size in shape:
    between.append(math.gcd(size, rest))
    rest //= between[-1]
  inside = [size // n for size, n in zip(shape, between, strict=True)]
  blocks = np.empty(between, object)
  for place, members in zip(np.ndindex(*between), slices, strict=True):
    blocks[place] = _arrange_slice(members, inside)
  return np.block(blocks.tolist())


def _arrange_slice(devices: list[Any], shape: Sequence[int]) -> np.ndarray:
  """Lays axes along the links of one slice, as far as its chips allow."""
  try:
    return mesh_utils.create_device_mesh(
      shape, devices, allow_split_physical_axes=True
    )
  except AssertionError:  # The chips form no cuboid, as 3 of 2 x 2 do not.
    return np.array(devices).reshape(shape)
