"""Copies an optimizer's state between a dense run and a method.

The class of a method's state lists in `optimizer_fields` where it holds the user's optimizer.
All else in it belongs to the method. What remains on both sides must match leaf by leaf.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, shards
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import moments, of_keras
from jax_dsgd.checkpoint import _named, _wrapped


def from_dense(
  tx: optax.GradientTransformation,
  params: PyTree,
  dense_state: PyTree,
  *,
  like: PyTree = None,
) -> PyTree:
  """Returns the state with which a method continues a dense run.

  Every worker gets the moments and counts of the dense optimizer, so its schedule continues.
  What the method adds, such as residuals and rounds, starts as after `init`. In their first step,
  `sign_momentum` and `local_steps` multiply Adam's second moment by the number of workers.

  Args:
    tx: a method around the optimizer of the dense run, or its `Workers.wrap_optimizer`.
    params: the parameters of the dense run.
    dense_state: the state of its optimizer, without an axis of workers.
    like: a new state of `tx` at these parameters, to fill in place of `tx.init(params)`. Pass
      the rows from `Workers.init`, or the `opt_state` of a new `nnx.Optimizer`.

  Raises:
    ValueError: the two optimizers differ in a leaf, or a dtype would round it.

  >>> import jax_dsgd as dsgd
  >>> adam, x = optax.adam(0.1), jnp.ones(3)
  >>> _, dense_state = adam.update(x, adam.init(x))
  >>> tx = dsgd.error_feedback(adam, axis_name='workers')
  >>> state = from_dense(tx, x, dense_state)
  >>> x, dense_state = to_dense(tx, x, state, like=adam.init(x))
  >>> int(dense_state[0].count)
  1
  """
  like = tx.init(params) if like is None else like
  state = _typed(tx, like)
  rows = _Rows(tx, params, state)
  filled = {}
  for dense, own in _pairs('from_dense', dense_state, state):
    x = dense.value
    _require_fit('from_dense', own, rows.shape(own, x), x, own.value)
    filled[leaves.path_text(own.path)] = rows.spread(own, x)
  arrays = jax.tree.leaves(_named.replaced(state, filled))
  return jax.tree.structure(like).unflatten(arrays)


def to_dense(
  tx: optax.GradientTransformation,
  params: PyTree,
  state: PyTree,
  *,
  like: PyTree,
) -> tuple[PyTree, PyTree]:
  """Returns the parameters and the optimizer's state with which a dense run continues.

  Both are means over the workers, also inside a round. Residuals and outer momentum are dropped.
  Once `sign_momentum` or `local_steps` has exchanged, Adam's second moment is also divided by the
  factor by which a worker's squared momentum exceeds that of their mean.

  Args:
    tx: the method, or its `Workers.wrap_optimizer`.
    params: its parameters, with or without a row per worker.
    state: its state.
    like: a new state of the dense optimizer, with the shardings of the result. Its shapes
      suffice, unless it has a transform of this library.

  Raises:
    ValueError: as `from_dense`.
  """
  state = _typed(tx, state)
  rows = _Rows(tx, params, state)
  momenta = dict(moments.worker_sized_moments(state))
  by_name = leaves.by_name(state)
  owners = jax.tree.leaves(leaves.our_fields(state, 'row_owner'))
  filled = {}
  for dense, own in _pairs('to_dense', like, state):
    x = dense.value
    _require_fit('to_dense', own, rows.shape(own, x), own.value, x)
    mean = _filled(rows.mean(own, x), jnp.shape(x), jnp.result_type(x))
    name = momenta.get(leaves.path_text(own.path))
    if name in by_name and mean.size and (own.is_wrapped or rows.leading):
      mean = _dense_sized(mean, by_name[name], owners[0])
    filled[leaves.path_text(dense.path)] = jax.device_put(
      mean, _named.placement(x)
    )
  if mean_model := getattr(tx, 'mean_model', None):
    params = mean_model(params, state)
  elif rows.leading and _has_rows(tx, params, state, *rows.leading):
    params = leaves.map_nodes(_mean, params, leaves.is_array)
  return params, _named.replaced(like, filled)


class _Leaf(NamedTuple):
  """An array of an optimizer. Its name is the same inside any method and any chain."""

  name: str
  path: shards.Path
  value: Any
  is_wrapped: bool


def _optimizer_leaves(node: _Leaf) -> Iterator[_Leaf]:
  """Yields the leaves of a state that do not belong to a method."""
  tree = node.value
  is_wrapped = _wrapped.is_state(tree)
  declared = getattr(type(tree), 'optimizer_fields', None)
  fields = ('method',) if is_wrapped else declared
  for path, x in jax.tree.leaves_with_path(tree, lambda x: x is not tree):
    key = leaves.path_text(path)
    if not path:
      yield node
    elif fields is None or key in fields:
      if fields or type(tree) in (tuple, list) or not _unboxed(path):
        key = ''
      elif hasattr(tree, '_fields'):
        key = f'{type(tree).__name__}.{key}'
      name = f'{node.name}/{key}'.strip('/')
      inside = node.is_wrapped or is_wrapped
      yield from _optimizer_leaves(_Leaf(name, node.path + path, x, inside))


def _pairs(where: str, *states: PyTree) -> Iterator[tuple[_Leaf, _Leaf]]:
  """Yields each leaf of a dense state with its counterpart in a method's state."""
  roots = [_Leaf('', (), x, False) for x in states]
  # A Keras optimizer is one node, which can be found in any transform.
  for path, x in jax.tree.leaves_with_path(states[1], of_keras.is_state):
    if of_keras.is_state(x):
      roots[1] = _Leaf('', path, x, True)
  for pair in itertools.zip_longest(*map(_optimizer_leaves, roots)):
    dense, own = (repr(x.name) if x else 'no further leaf' for x in pair)
    if dense != own:
      raise ValueError(
        f'{where}: both states must be of the same optimizer, with the classes that its init '
        f"returns, got {dense} in the dense state and {own} in the method's"
      )
    yield pair[0], pair[1]


def _require_fit(
  where: str, own: _Leaf, shape: tuple[int, ...], source: Any, target: Any
) -> None:
  if jnp.shape(own.value) != shape:
    raise ValueError(
      f"{where}: {own.name!r} must have shape {shape} in the method's state to fit the dense one, "
      f'got {jnp.shape(own.value)}; a dense state has no rows, and per_shard is not supported'
    )
  old, new = jnp.result_type(source), jnp.result_type(target)
  if old != new and jnp.promote_types(old, new) != new:
    raise ValueError(
      f'{where}: {own.name!r} must fit into {new} without rounding, got {old}: cast it first'
    )


class _Rows:
  """How workers hold the leaves of an optimizer: as they are, as rows, or as rows of shards."""

  def __init__(self, tx: Any, params: PyTree, state: PyTree):
    self.workers: Any = getattr(tx, 'workers', None)
    if (self.workers is None) == bool(_wrapped.names(state)):
      raise ValueError(
        'tx and its state must both be from wrap_optimizer, or neither, got only one'
      )
    # Every method counts its bytes, in one vector per worker.
    meters = [] if self.workers else leaves.meters(state)
    self.leading = meters[0].shape[:-1][:1] if meters else ()
    self._layout = None
    if self.workers and self.workers.inner_axes:
      params = leaves.arrays(params)
      specs = jax.tree.leaves(tx._optimizer._specs_of(params))
      named = zip(jax.tree.leaves_with_path(params), specs, strict=True)
      by_path = {_unboxed(path): (x.shape, spec) for (path, x), spec in named}
      self._layout = shards.Layout((), (), by_path)
      self._by_device = jax.P(
        self.workers.axis_name, (*self.workers.inner_axes,)
      )

  def _sharding(self, own: _Leaf, dense: Any) -> jax.NamedSharding | None:
    """Returns how a worker cuts a dense leaf; None if it has no rows of shards."""
    if not (self._layout and own.is_wrapped):
      return None
    spec = self._layout.spec(_unboxed(own.path), jax.typeof(dense))
    return jax.NamedSharding(self.workers.mesh, spec)

  def shape(self, own: _Leaf, dense: Any) -> tuple[int, ...]:
    """Returns the shape that a dense leaf must have in the method's state."""
    rows = (self.workers.count,) if own.is_wrapped else self.leading
    if cut := self._sharding(own, dense):
      return (
        *rows,
        cut.num_devices // self.workers.count,
        *cut.shard_shape(jnp.shape(dense)),
      )
    return *rows, *jnp.shape(dense)

  def spread(self, own: _Leaf, x: Any) -> jax.Array:
    """Copies a dense leaf to all workers. No device holds more than its own rows."""
    like = own.value
    sharding = _named.placement(like)
    if own.is_wrapped and not self._layout:
      sharding = sharding or self.workers.sharding  # Also under `jit`
    if cut := self._sharding(own, x):
      split = _on_shards(_as_row, cut.mesh, cut.spec, self._by_device)
      x = split(jax.device_put(x, cut))
    elif isinstance(sharding, jax.NamedSharding):
      spec = sharding.spec[like.ndim - jnp.ndim(x) :]
      x = jax.device_put(x, sharding.update(spec=jax.P(*spec)))
    else:
      x = jax.device_put(x, sharding)
    fill = jax.jit(_filled, static_argnums=(1, 2), out_shardings=sharding)
    x = fill(x, jnp.shape(like), jnp.result_type(like))
    return collectives.vary_like(x, like)

  def mean(self, own: _Leaf, dense: Any) -> jax.Array:
    """Returns the whole leaf, averaged over workers."""
    x = own.value
    if cut := self._sharding(own, dense):
      spec = jax.P(self.workers.axis_name, *cut.spec)
      join = _on_shards(_only_shard, cut.mesh, self._by_device, spec)
      x = join(jax.device_put(x, cut.update(spec=self._by_device)))
    return _mean(x) if own.is_wrapped or self.leading else x


@leaves.cached
def _on_shards(function: Any, mesh: Any, before: Any, after: Any) -> Any:
  specs = {'in_specs': before, 'out_specs': after}
  return jax.jit(jax.shard_map(function, mesh=mesh, check_vma=False, **specs))


def _as_row(shard: jax.Array) -> jax.Array:
  return shard[None, None]


def _only_shard(row: jax.Array) -> jax.Array:
  return row[:, 0]


def _filled(x: jax.Array, shape: tuple[int, ...], dtype: Any) -> jax.Array:
  """Returns a copy, since a step may donate it."""
  return jnp.copy(jnp.broadcast_to(jnp.asarray(x, dtype), shape))


@jax.jit
def _mean(rows: jax.Array) -> jax.Array:
  """Returns the mean of floats, without rounding where they are equal; else the first row."""
  first = leaves.first_row(rows)
  if not leaves.is_communicated(rows):
    return first
  return jnp.where((rows == first[None]).all(0), first, rows.mean(0))


@jax.jit
def _dense_sized(
  nu: jax.Array, momenta: jax.Array, owners: jax.Array
) -> jax.Array:
  return jnp.where(owners.any(), moments.to_dense_size(nu, momenta), nu)


def _has_rows(tx: Any, params: PyTree, state: PyTree, count: int) -> bool:
  """Whether parameters have rows, as their state does. A first axis of W does not prove it."""
  params = leaves.arrays(params)
  if any(x.shape[:1] != (count,) for x in jax.tree.leaves(params)):
    return False
  new = jax.tree.leaves(jax.eval_shape(jax.vmap(tx.init), params))
  return [x.shape for x in new] == [x.shape for x in jax.tree.leaves(state)]


def _typed(tx: Any, state: PyTree) -> PyTree:
  """Returns the state with its classes, also that of `wrap_optimizer(flat=True)`."""
  is_flat = isinstance(state, list) and hasattr(tx, 'unflatten')
  return tx.unflatten(state) if is_flat else state


def _unboxed(path: shards.Path) -> shards.Path:
  """Returns a path without the field of Flax's boxes."""
  return tuple(x for x in path if x != jax.tree_util.GetAttrKey('value'))
