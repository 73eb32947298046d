"""Makes the variables of Keras views of a method's state.

After steps, the weights show the mean model. The optimizer's moments have no values, so a read
calls their initializers, which average the workers' moments on demand. Before the next step,
whatever differs from these views has been written, by whichever call of Keras.
"""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import checkpoint
from jax_dsgd._internal import leaves, membership
from jax_dsgd._internal.formats import stored_nodes
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import of_keras
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.keras._step import KerasState, Step

# A change of no weight by more than this share is a decay, after which residuals still hold.
_DECAY = 0.01


class State:
  """The state of a method around one Keras optimizer.

  Attributes:
    step: the method.
    rows: its state; None before the first step.
    shown: the step's parameters and their mean model; None while Keras holds the former.
  """

  def __init__(self, step: Step):
    self.step, self._inner = step, step.inner
    self.rows: Any = None
    self.shown: Any = None
    self._counts: list[int] = []
    self._means: dict[int, Any] = {}
    shared = set(map(id, step.shared(self._inner.variables)))
    self._moments = [v for v in self._inner.variables if id(v) not in shared]
    workers = step.tx.workers
    self.shardings = workers.mesh and (workers.replicated, workers.sharding)
    whole, by_row = self.shardings or (None, None)
    self._spread = jax.jit(self._from_dense, out_shardings=by_row)
    self._average = jax.jit(self._to_dense, out_shardings=whole)
    self._write = jax.jit(self._with_weights, out_shardings=self.shardings)

  def weights(self) -> list[Any]:
    """Returns the values of the trainable variables."""
    return [v.value for v in self._inner.weights]

  def counts(self) -> list[int]:
    """Returns the step counts of the optimizer and its parts."""
    return [int(v.value) for v in self.step.counts.values()]

  def take(self, rows: PyTree) -> None:
    """Makes these rows the source of the optimizer's moments."""
    self.rows, self.shown, self._means = rows, None, {}
    for v in self._moments:
      v._value, v._initializer = None, functools.partial(self._read, v)

  def show(self) -> None:
    """Replaces the step's parameters in the model by the mean model."""
    params = self.weights()
    self.shown = params, self.step.mean_model(params, self.rows)
    self._counts = self.counts()
    # `evaluate` donates the weights.
    for v, x in zip(self._inner.weights, _copy(self.shown[1]), strict=True):
      v.assign(x)

  def replace(self, stored: PyTree, shown: Any) -> None:
    """Takes rows from the user or a file. With None, the method starts anew."""
    if stored is None:
      for v in self._moments:
        v.assign(v.value)
      self.rows = None
    else:
      self.take(self.converted(stored))
    self.shown = shown or (_copy(self.weights()),) * 2
    self._counts = self.counts()

  def starts_anew(self) -> bool:
    """Whether there are no rows, or the optimizer has other variables than they show."""
    if self.rows is None or self._counts != self.counts():
      return True
    written = [v for v in self._moments if v._value is not None]
    return not _equal([v.value for v in written], [*map(self._read, written)])

  def merged(self, weights: PyTree) -> tuple[PyTree, PyTree]:
    """Returns the parameters and rows of the next step, with all that has been written."""
    if self.starts_anew():
      values = [v.value for v in self._inner.variables]
      sums = [v.value for v in self._inner.sums]
      return weights, self._spread(weights, self._inner.grouped(values), sums)
    if _equal(weights, self.shown[1]):
      return self.shown[0], self.rows
    return self._write(*self.shown, weights, self.rows)

  def converted(self, rows: PyTree) -> PyTree:
    """Converts rows to the tree that users and files get, or back."""

    def convert(x):
      if of_keras.is_state(x):
        return KerasState(self._inner.listed(x))
      return self._inner.grouped(x.variables)

    kinds = KerasState, of_keras.Variables
    return leaves.map_nodes(convert, rows, lambda x: isinstance(x, kinds))

  def save(self, store: Any, seeds: list[Any]) -> None:
    """Writes the numbered leaves of a file."""
    stored = self._stored(*self.merged(self.weights()), seeds)
    for i, x in enumerate(jax.tree.leaves(stored)):
      is_local = x.is_fully_addressable
      store[str(i)] = np.asarray(
        x if is_local else multihost_utils.process_allgather(x, tiled=True)
      )

  def load(self, arrays: list[Any], seeds: list[Any]) -> bool:
    """Undoes `save` once Keras has loaded its variables. Returns whether the arrays fit."""
    weights = self.weights()
    new = self._stored(weights, self.step.tx.init(weights), seeds)
    like, tree = jax.tree.flatten(new)
    # A file does not record its format.
    old, places = stored_nodes.tree_of_leaves(new, arrays)
    if [*map(leaves.shape_of, jax.tree.leaves(old))] != [
      *map(leaves.shape_of, arrays)
    ]:
      return False
    stored = dict(zip(places, arrays, strict=True))
    arrays = [
      stored[i].astype(x.dtype) if i in stored else np.zeros(x.shape, x.dtype)
      for i, x in enumerate(like)
    ]
    rows, shown, values = tree.unflatten(map(_placed_like, arrays, like))
    self.replace(rows, shown)
    for v, x in zip(seeds, values, strict=True):
      v.assign(x)
    return True

  def _stored(self, params: PyTree, rows: PyTree, seeds: list[Any]) -> PyTree:
    shown = None if rows.offsets is None else (params, self.weights())
    return self.converted(rows), shown, [v.value for v in seeds]

  def _read(self, variable: Any, *_: Any, **__: Any) -> jax.Array:
    with jax.ensure_compile_time_eval():  # The reader may be under `jit`.
      if not self._means:
        ids = map(id, self._moments)
        self._means = dict(zip(ids, self._average(self.rows), strict=True))
      return jnp.copy(self._means[id(variable)])

  def _from_dense(self, params: PyTree, dense: Any, sums: list[Any]) -> PyTree:
    count, step = divmod(dense.count, self._inner.micro_steps)
    dense = dense._replace(count=count)
    rows = checkpoint.from_dense(self.step.tx, params, dense)
    if not sums:
      return rows
    zero, sums = rows.method, list(map(self._inner.keras.scale_loss, sums))
    total = [x + y[None] for x, y in zip(zero.total, sums, strict=True)]
    method = zero._replace(step=zero.step + step, total=total)
    return rows._replace(method=method)

  def _to_dense(self, rows: PyTree) -> list[Any]:
    """Returns the moments as a list, since the order of ids would differ between processes."""
    inner, rows = self._inner, rows._replace(offsets=None)
    like = inner.grouped(inner.filled([None] * len(inner.variables)))
    _, dense = checkpoint.to_dense(self.step.tx, None, rows, like=like)
    means = dict(
      zip(map(id, inner.variables), inner.listed(dense), strict=True)
    )
    for i, v in enumerate(inner.sums):
      mean = rows.method.total[i].mean(0) / inner.keras.scale_loss(1)
      means[id(v)] = mean.astype(v.dtype)
    return [means[id(v)] for v in self._moments]

  def _with_weights(
    self, params: PyTree, mean: PyTree, weights: PyTree, rows: PyTree
  ) -> tuple[PyTree, PyTree]:
    """Restarts the method's residuals, offsets and momenta in the entries that were written."""
    pairs = list(zip(weights, mean, strict=True))
    is_small = [(abs(x - y) <= _DECAY * abs(y)).all() for x, y in pairs]
    written = [(x != y) & ~jnp.stack(is_small).all() for x, y in pairs]
    # `gossip` takes its references from the parameters only in its first step.
    is_builtin = membership.has_builtin_method(rows)

    def restart(path, old, new):
      field, _, i = leaves.path_text(path[-2:]).partition('/')
      mask = written[int(i)] if i.isdigit() and int(i) < len(pairs) else None
      if of_keras.is_state(old) or field == 'total' or mask is None:
        return old
      if field == 'reference' and is_builtin:
        new = weights[int(i)][None]
      is_like = old.shape[1:] == mask.shape
      return jnp.where(mask[None], new, old) if is_like else old

    def moved(mask, x, mean, weight):
      return jnp.where(mask, weight, x + (weight - mean))

    new = self.step.tx.init(weights)
    rows = jax.tree.map_with_path(restart, rows, new, is_leaf=of_keras.is_state)
    return list(map(moved, written, params, mean, weights)), rows


_copy = jax.jit(functools.partial(jax.tree.map, jnp.copy))


@jax.jit
def _equal(first: list[Any], second: list[Any]) -> jax.Array:
  equal = functools.partial(jnp.array_equal, equal_nan=True)
  return jnp.array([*map(equal, first, second)]).all()


def _placed_like(x: np.ndarray, like: jax.Array) -> jax.Array:
  if not like.committed:
    return jnp.array(x)
  return jax.make_array_from_callback(x.shape, like.sharding, x.__getitem__)
