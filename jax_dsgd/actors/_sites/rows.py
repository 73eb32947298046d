"""A site's row on its devices and on the host, and what a joiner gets of it.

On the host, each process of a site has its *part* of a leaf: the shards of its devices,
or all of a leaf that is not sharded. A random key is its words there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jax_dsgd import runtime, transforms
from jax_dsgd._internal import leaves, membership
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._sites.learner import Row

AXIS = 'model'  # of the devices inside a site


class _Part(jax.ShapeDtypeStruct):
  """Stands for a leaf of several processes, whose part is on the host."""

  part: np.ndarray


def mesh_of(devices: Sequence[Any]) -> Mesh | None:
  """Returns the mesh of a site; None for one device."""
  if len({x.process_index for x in devices}) > 1:
    # The devices of a process are neighbors, so its shards form one part.
    ordered = sorted(devices, key=lambda x: (x.process_index, x.id))
    return Mesh(np.array(ordered), (AXIS,))
  if len(devices) > 1:
    return runtime.make_mesh(devices=devices, **{AXIS: len(devices)})
  return None


def sharding_of(x: Any, mesh: Mesh | None) -> NamedSharding | None:
  """Returns how a site holds a leaf: floats as in FSDP, and others on all devices."""
  return None if mesh is None else NamedSharding(mesh, _spec(x, mesh))


def placed(tree: PyTree, mesh: Mesh | None) -> PyTree:
  """Puts arrays where a site holds them. Results in flight stay as they are."""

  def place(x):
    if isinstance(x, _Part):
      return with_part(x, x.part, mesh)
    if not leaves.is_array(x):
      return x
    sharding = sharding_of(x, mesh)
    is_there = isinstance(x, jax.Array) and sharding in (None, x.sharding)
    return x if is_there else jax.device_put(x, sharding)

  return _map_once(place, tree)


def off_device(tree: PyTree) -> PyTree:
  """Copies the leaves that a step may overwrite to the host. `placed` brings them back."""

  def move(x):
    if not (isinstance(x, jax.Array) and leaves.is_bulk(x)):
      return x
    part = _own_part(x)
    # On CPUs, it is a view of the device's memory.
    part = part.copy() if next(iter(x.devices())).platform == 'cpu' else part
    if x.is_fully_addressable:
      return part
    stand_in = _Part(x.shape, x.dtype)
    stand_in.part = part
    return stand_in

  start_copies(tree)
  return _map_once(move, tree)


def start_copies(tree: PyTree) -> None:
  """Lets accelerators begin the copies of `off_device`, beside their computation."""
  for x in filter(leaves.is_bulk, jax.tree.leaves(tree)):
    if isinstance(x, jax.Array) and next(iter(x.devices())).platform != 'cpu':
      x.copy_to_host_async()


def constrained(tree: PyTree, mesh: Mesh | None) -> PyTree:
  """Like `placed`, inside a program."""
  if mesh is None:
    return tree
  return jax.tree.map(
    lambda x: jax.lax.with_sharding_constraint(x, sharding_of(x, mesh)), tree
  )


def spread(batch: PyTree, mesh: Mesh | None) -> PyTree:
  """Divides the examples of a batch among a site's devices, if they are enough."""
  if mesh is None or any(len(x) % mesh.size for x in jax.tree.leaves(batch)):
    return batch
  sharding = NamedSharding(mesh, PartitionSpec(AXIS))
  return jax.tree.map(
    lambda x: jax.make_array_from_callback(x.shape, sharding, x.__getitem__),
    jax.tree.map(np.asarray, batch),
  )


def on_host(tree: PyTree) -> dict[str, np.ndarray]:
  """Returns this process's parts of the leaves, by name. A repeated leaf stays one object."""
  named = leaves.by_name(tree)
  return dict(zip(named, _map_once(_own_part, [*named.values()]), strict=True))


def parts(x: np.ndarray, devices: int, hosts: int) -> list[np.ndarray]:
  """Returns the part of a whole leaf for each process of a site."""
  axis = _sharded_axis(_spec(x, jax.sharding.AbstractMesh((devices,), (AXIS,))))
  return [x] * hosts if hosts == 1 or axis is None else np.split(x, hosts, axis)


def whole(parts: Sequence[np.ndarray], like: Any) -> np.ndarray:
  """Undoes `parts`."""
  for axis, size in enumerate(like.shape):
    if parts[0].shape[axis] != size:
      return np.concatenate(parts, axis)
  return parts[0]


def with_part(x: Any, part: np.ndarray | None, mesh: Mesh | None) -> Any:
  """Returns a leaf on the devices with the values of a part, or `x` if that does not fit."""
  like = leaves.words_like(x)
  sharding = sharding_of(like, mesh)
  if part is None or part.shape != _part_shape(like.shape, sharding):
    return x
  part = part.astype(like.dtype, copy=False)
  if sharding is None:
    array = jax.device_put(part)
  else:
    array = jax.make_array_from_process_local_data(sharding, part, like.shape)
  return leaves.from_words(array, x)


def replaced(tree: PyTree, named: Mapping[str, Any]) -> PyTree:
  """Returns a tree with those of some whole leaves that fit in place of its own."""

  def replace(path, x):
    new = named.get(leaves.path_text(path), x)
    return new if new.shape == x.shape else x

  return jax.tree.map_with_path(replace, tree)


@jax.jit
def magnitude(tree: PyTree) -> jax.Array:
  """Returns a number that tells weights apart, and that rounding hardly changes."""
  floats = filter(leaves.is_communicated, jax.tree.leaves(tree))
  return sum((jnp.sqrt(leaves.squared_norm(x)) for x in floats), jnp.zeros(()))


def nbytes(arrays: Collection[Any]) -> int:
  """Returns the bytes of a message, which holds a repeated array once."""
  return sum({id(x): x.nbytes for x in arrays}.values())


def own_params(row: Row) -> PyTree:
  """Returns the site's own model. Under `wrap_optimizer`, it is offset from the parameters."""
  state, params = row['state'], row['params']
  if not isinstance(state, runtime.WorkerState) or state.offsets is None:
    return params
  model = optax.apply_updates(leaves.communicated(params), state.offsets)
  return leaves.merge(model, params)


def rounds_of(state: PyTree) -> list[transforms.LocalStepsState]:
  """Returns the states of the outermost `local_steps`."""
  return leaves.nodes(state, transforms.LocalStepsState)


def at_anchor(row: Row) -> Row:
  """Returns a row whose parameters are the anchor, if it has one and is not inside a round."""
  has_anchor = membership.has_anchor
  anchors = {}
  for node in filter(has_anchor, jax.tree.leaves(row['state'], has_anchor)):
    is_local = isinstance(node, transforms.LocalStepsState)
    if not np.any(np.asarray(node.step) if is_local else False):
      anchors |= leaves.by_name({'params': node.anchor})

  def start(path, x):
    anchor = anchors.get(leaves.path_text(path), x)
    if anchor.shape != x.shape:
      return x
    return anchor if anchor.dtype == x.dtype else anchor.astype(x.dtype)

  return row | jax.tree.map_with_path(start, {'params': row['params']})


def model(row: Row) -> Row:
  """Returns the parameters and batch statistics, without rounding errors around the anchor.

  So sites whose models are equal up to rounding offer the same bits.
  """

  def denoised(own, anchor):
    return anchor if anchor is own or _is_rounding(own, anchor) else own

  params = jax.tree.map(denoised, row['params'], at_anchor(row)['params'])
  return {name: row[name] for name in row if name != 'state'} | {
    'params': params
  }


def shared(row: Row, *, corrects_bias: bool = True) -> Mapping[str, Any]:
  """Returns the *shared state* by name: the leaves that a joiner does not start anew."""
  own = membership.restarted(row, joins=True, corrects_bias=corrects_bias)
  return {name: x for name, x in leaves.by_name(row).items() if name not in own}


@jax.jit
def _is_rounding(x: jax.Array, y: jax.Array) -> jax.Array:
  """Whether two leaves differ by less than the rounding of their largest entry."""
  largest = jnp.abs(y).max(initial=0)
  return jnp.abs(x - y).max(initial=0) <= 2 * jnp.finfo(x.dtype).eps * largest


def _map_once(function: Callable[[Any], Any], tree: PyTree) -> PyTree:
  """Maps over the leaves of a tree. A repeated leaf stays one object."""
  distinct = {id(x): x for x in jax.tree.leaves(tree)}
  results = {key: function(x) for key, x in distinct.items()}
  return jax.tree.map(lambda x: results[id(x)], tree)


def _spec(x: Any, mesh: Any) -> PartitionSpec:
  is_float = leaves.is_communicated(x)
  return runtime.fsdp_specs(x, mesh, AXIS) if is_float else PartitionSpec()


def _sharded_axis(spec: PartitionSpec) -> int | None:
  return next((i for i, names in enumerate(spec) if names), None)


def _part_shape(
  shape: Sequence[int], sharding: NamedSharding | None
) -> tuple[int, ...]:
  shape = list(shape)
  if sharding and (axis := _sharded_axis(sharding.spec)) is not None:
    own = len(sharding.addressable_devices)
    shape[axis] = shape[axis] * own // sharding.num_devices
  return tuple(shape)


def _own_part(x: Any) -> np.ndarray:
  x = leaves.to_words(x)
  if not isinstance(x, jax.Array) or x.is_fully_addressable:
    return np.asarray(x)
  sharding: Any = x.sharding
  axis = _sharded_axis(sharding.spec)
  if axis is None:
    return np.asarray(x.addressable_data(0))
  shards = sorted(x.addressable_shards, key=lambda x: x.index[axis].start)
  return np.concatenate([np.asarray(x.data) for x in shards], axis)
