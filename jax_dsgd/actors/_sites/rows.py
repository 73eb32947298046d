"""A site's row on its devices and on the host, and what a joiner gets of it."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jax_dsgd import runtime, transforms
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._sites.learner import Row

AXIS = 'model'  # of the devices inside a site
Named = Mapping[str, Any]  # leaves by the text of their paths


def by_name(tree: PyTree) -> dict[str, Any]:
  """Returns the leaves of a tree by name, in order."""
  return {leaves.path_text(p): x for p, x in jax.tree.leaves_with_path(tree)}


def sharding_of(x: Any, mesh: Mesh | None) -> NamedSharding | None:
  """Returns how a site holds a leaf: floats as in FSDP, and others on all devices."""
  if mesh is None:
    return None
  is_float = leaves.is_communicated(x)
  spec = runtime.fsdp_specs(x, mesh, AXIS) if is_float else PartitionSpec()
  return NamedSharding(mesh, spec)


def placed(tree: PyTree, mesh: Mesh | None) -> PyTree:
  """Puts arrays where a site holds them. Results in flight stay as they are."""

  def place(x):
    if not leaves.is_array(x):
      return x
    sharding = sharding_of(x, mesh)
    is_there = isinstance(x, jax.Array) and sharding in (None, x.sharding)
    return x if is_there else jax.device_put(x, sharding)

  return jax.tree.map(place, tree)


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
  return jax.device_put(batch, NamedSharding(mesh, PartitionSpec(AXIS)))


def on_host(x: Any) -> Any:
  """Returns a leaf that can be sent."""
  return jax.device_get(x) if _is_key(x) else np.asarray(x)


def digest(x: Any) -> bytes:
  """Returns a hash of a leaf on the host."""
  words = np.asarray(jax.random.key_data(x)) if _is_key(x) else x
  hashed = hashlib.sha1(f'{x.dtype}{x.shape}'.encode(), usedforsecurity=False)
  hashed.update(np.ravel(words).view(np.uint8).data)
  return hashed.digest()


@jax.jit
def magnitude(tree: PyTree) -> jax.Array:
  """Returns a number that tells weights apart, and that rounding hardly changes."""
  floats = filter(leaves.is_communicated, jax.tree.leaves(tree))
  return sum((jnp.sqrt(leaves.squared_norm(x)) for x in floats), jnp.zeros(()))


def nbytes(arrays: Collection[Any]) -> int:
  """Returns the bytes of a message, which holds a repeated array once."""
  return sum({id(x): x.nbytes for x in arrays}.values())


def rounds_of(state: PyTree) -> list[transforms.LocalStepsState]:
  """Returns the states of the outermost `local_steps`."""

  def has_rounds(node):
    return isinstance(node, transforms.LocalStepsState)

  return list(filter(has_rounds, jax.tree.leaves(state, is_leaf=has_rounds)))


def for_joiner(row: Row, restarted: Collection[str]) -> Named:
  """Returns what a peer sends to a joiner: all leaves but some.

  Between two rounds the joiner starts from the anchor, which so is sent only once.
  """
  row = jax.tree.map(on_host, row)
  named = {k: x for k, x in by_name(row).items() if k not in restarted}
  for node in (x for x in rounds_of(row['state']) if not x.step.any()):
    for name, anchor in by_name({'params': node.anchor}).items():
      if name in named and named[name].shape == anchor.shape:
        named[name] = anchor.astype(named[name].dtype, copy=False)
  return named


def filled(tree: PyTree, named: Named) -> PyTree:
  """Returns a tree with those of the leaves that fit in place of its own."""

  def fill(path, x):
    given = named.get(leaves.path_text(path), x)
    return given if given.shape == x.shape else x

  return jax.tree.map_with_path(fill, tree)


def _is_key(x: Any) -> bool:
  return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
