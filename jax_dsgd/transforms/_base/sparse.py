"""Gradients and updates of embedding tables that are zero outside of a few rows."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

_ADVICE = (
  'use algorithms.sparse_2d with a pattern `tables` that matches this leaf, and put other '
  'transforms into its `dense`'
)


class PendingAverage(NamedTuple):
  """An average of a table over workers, which runs when an update is applied.

  Attributes:
    table: the parameter that the update belongs to.
    is_due: whether this step ends a round.
    run: `(table, is_due) -> table`.
  """

  table: jax.Array
  is_due: jax.Array | bool
  run: Callable[[jax.Array, jax.Array | bool], jax.Array]


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class SparseRows:
  """The gradient or update of a table, as the few rows that are not zero.

  `parallel.sparse_value_and_grad` makes them. `scale_by_rowwise_adagrad`,
  `average_copies`, `skip_nonfinite` and learning rates take them, and
  `optax.apply_updates` adds them to a table in place. Gossip makes dense updates
  of them; transforms that need a dense gradient raise.

  It is a leaf, not a pytree, so that no transform mistakes the rows of two
  workers for the same ones. So make and apply it within one jitted function.

  Attributes:
    indices: distinct rows, int32 [K]. Those beyond the table are padding.
    values: these rows, [K, width]; zeros for padding.
    rows: the number of rows of the table.
    average: set by `average_copies`; otherwise None.

  >>> gradient = SparseRows(jnp.array([2, 3]), jnp.array([[4.0], [0.0]]), rows=3)
  >>> optax.apply_updates(jnp.ones((3, 1)), -0.5 * gradient).tolist()
  [[1.0], [1.0], [-1.0]]
  """

  indices: jax.Array
  values: jax.Array
  rows: int
  average: PendingAverage | None = None

  @property
  def shape(self) -> tuple[int, ...]:
    """The shape of the table."""
    return (self.rows, *self.values.shape[1:])

  @property
  def size(self) -> int:
    """The number of entries of the table."""
    return math.prod(self.shape)

  @property
  def dtype(self) -> Any:
    """The dtype of the values."""
    return self.values.dtype

  def to_dense(self) -> jax.Array:
    """Returns an array of the shape of the table."""
    return jnp.zeros(self.shape, self.dtype) + self

  def __mul__(self, factor: jax.typing.ArrayLike) -> SparseRows:
    if jnp.ndim(factor) or self.average is not None:
      self._unsupported()
    return dataclasses.replace(self, values=factor * self.values)

  def __radd__(self, table: jax.Array) -> jax.Array:
    if jnp.shape(table) != self.shape:
      self._unsupported()
    if self.average is not None and table is not self.average.table:
      raise ValueError(
        'average_copies: sparse updates must be applied to the params that update received, '
        'got another array'
      )
    table = jnp.asarray(table)
    table = table.at[self.indices].add(
      self.values.astype(table.dtype), mode='drop', unique_indices=True
    )
    if self.average is None:
      return table
    return self.average.run(table, self.average.is_due)

  def __repr__(self) -> str:
    return (
      f'SparseRows({len(self.indices)} rows of {self.dtype}{list(self.shape)})'
    )

  def _unsupported(self, *_: Any, **__: Any) -> NoReturn:
    """Raises `ValueError`, because this operation needs a dense array."""
    raise ValueError(
      f'a transform needs a dense array, got {self!r}: {_ADVICE}'
    )

  __rmul__ = __mul__
  __add__ = __sub__ = __rsub__ = __truediv__ = __pow__ = _unsupported
  __array__ = astype = conj = reshape = _unsupported
  real = property(_unsupported)


def is_sparse(leaf: Any) -> bool:
  """Whether a leaf is a `SparseRows`."""
  return isinstance(leaf, SparseRows)


def require_dense(caller: str, tree: PyTree) -> None:
  """Raises for a sparse leaf, with its name."""
  for path, x in jax.tree.leaves_with_path(tree):
    if is_sparse(x):
      raise ValueError(
        f'{caller}: leaf {leaves.leaf_name(path)!r} must be dense, got {x!r}: {_ADVICE}'
      )


def values_of(tree: PyTree) -> PyTree:
  """Returns a tree of arrays, with the values of each sparse leaf in its place."""
  return jax.tree.map(lambda x: x.values if is_sparse(x) else x, tree)


def with_values(tree: PyTree, values: PyTree) -> PyTree:
  """Returns the tree with new values: undoes `values_of`."""
  return jax.tree.map(
    lambda x, new: dataclasses.replace(x, values=new) if is_sparse(x) else new,
    tree,
    values,
  )


def step_if(
  condition: jax.Array | bool, updates: PyTree, state: PyTree, old_state: PyTree
) -> tuple[PyTree, PyTree]:
  """Returns the result of a transform's step; without the step, zeros and the old state."""

  def cancel_average(x):
    if not is_sparse(x) or x.average is None or x.average.is_due is False:
      return x
    average = x.average._replace(is_due=x.average.is_due & condition)
    return dataclasses.replace(x, average=average)

  values = values_of(updates)
  zeros = jax.tree.map(jnp.zeros_like, values)
  values, state = leaves.select(condition, (values, state), (zeros, old_state))
  return with_values(jax.tree.map(cancel_average, updates), values), state
