"""Keras's own training step and optimizer, with a method between them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import runtime
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree


class KerasState(NamedTuple):
  """The values of a Keras optimizer's variables, inside the state of a method."""

  variables: list[Any]


class Step:
  """Maps Keras's state, the method's rows and a batch to the logs and the next two states.

  Keras's state is its trainable, other, optimizer and metric variables. Of the optimizer's, only
  the learning rate and the step count are used and current; the rows hold the moments.
  """

  def __init__(
    self, model: Any, method: Callable[..., Any], workers: runtime.Workers
  ):
    self.optimizer, self._model = model.optimizer, model
    self._trained = list(model.trainable_variables)
    inner = optax.GradientTransformation(self._init, self._update)
    self.tx = workers.wrap_optimizer(method(inner, axis_name=workers.axis_name))
    self.wrapped = workers.wrap_step(self._on_part, batch='data')
    self._has_full_batch = False

  def __call__(self, both: PyTree, data: PyTree) -> tuple[PyTree, PyTree]:
    workers, size = self.tx.workers, len(jax.tree.leaves(data)[0])
    if size % workers.count == 0:
      self._has_full_batch = True
      return self.wrapped(both, data)
    if not self._has_full_batch:
      raise ValueError(
        f'keras.distribute: batch_size must be a multiple of {workers.count} workers, got {size}'
      )

    # A last batch that cannot be divided gives every worker its gradient at the mean model.
    (params, *others), rows = both

    @workers.wrap_step
    def apply(params, rows, grads, variables, batch):
      return self._apply(params, rows, grads, variables)

    mean = self.tx.mean_model(params, rows), *others
    return self._run(
      lambda _, *args: apply(params, *args, jnp.zeros(workers.count)),
      mean,
      rows,
      data,
    )

  def mean_model(self, params: PyTree, rows: PyTree) -> list[Any]:
    """Returns the mean of the workers' models, within the constraints of its layers."""
    return self._constrained(self.tx.mean_model(params, rows))

  def from_dense(self, params: PyTree, variables: list[Any]) -> PyTree:
    """Returns new rows, in which every worker continues the Keras optimizer."""

    def fill(rows, variables):
      return _replaced(rows, dict(enumerate(variables)))

    sharding = self.tx.workers.mesh and self.tx.workers.sharding
    return jax.jit(fill, out_shardings=sharding)(
      self.tx.init(params), variables
    )

  def to_dense(self, rows: PyTree) -> None:
    """Gives the Keras optimizer the mean of the workers' moments."""
    (state,) = leaves.nodes(rows, KerasState)
    for variable, x in zip(
      self.optimizer.variables, state.variables, strict=True
    ):
      if variable.name not in ('iteration', 'learning_rate'):
        variable.assign(jax.block_until_ready(x.mean(0)))

  def _on_part(self, both: PyTree, data: PyTree) -> tuple[PyTree, PyTree]:
    state, rows = both
    return self._run(self._apply, state, rows, data)

  def _run(
    self, apply: Callable[..., Any], state: PyTree, rows: PyTree, data: PyTree
  ) -> tuple[PyTree, PyTree]:
    """Calls the model's `train_step`, with a function like `_apply` in its optimizer's place."""

    def stateless_apply(optimizer_variables, grads, trainable_variables):
      nonlocal rows
      params, rows = apply(
        trainable_variables, rows, grads, optimizer_variables
      )
      pairs = zip(self.optimizer.variables, optimizer_variables, strict=True)
      return params, [x + 1 if v.name == 'iteration' else x for v, x in pairs]

    self.optimizer.stateless_apply = stateless_apply
    try:
      logs, state = self._model.train_step(state, data)
    finally:
      del self.optimizer.stateless_apply
    return logs, (state, rows)

  def _apply(
    self, params: PyTree, rows: PyTree, grads: PyTree, variables: list[Any]
  ) -> tuple[PyTree, PyTree]:
    # A callback may have set the learning rate.
    named = enumerate(self.optimizer.variables)
    rows = _replaced(
      rows, {i: variables[i] for i, v in named if v.name == 'learning_rate'}
    )
    updates, rows = self.tx.update(grads, rows, params)
    return self._constrained(optax.apply_updates(params, updates)), rows

  def _constrained(self, params: PyTree) -> list[Any]:
    pairs = zip(self._trained, params, strict=True)
    return [v.constraint(x) if v.constraint else x for v, x in pairs]

  def _init(self, params: PyTree) -> KerasState:
    del params
    return KerasState(
      [jnp.zeros(v.shape, v.dtype) for v in self.optimizer.variables]
    )

  def _update(
    self, updates: PyTree, state: Any, params: PyTree = None
  ) -> tuple[PyTree, KerasState]:
    """Runs the Keras optimizer without the constraints, which must follow the exchange."""
    constraints = [v.constraint for v in self._trained]
    try:
      for v in self._trained:
        v.constraint = None
      new, variables = type(self.optimizer).stateless_apply(
        self.optimizer, state.variables, updates, params
      )
    finally:
      for v, constraint in zip(self._trained, constraints, strict=True):
        v.constraint = constraint
    return optax.tree.sub(new, params), KerasState(variables)


def _replaced(rows: PyTree, values: dict[int, Any]) -> PyTree:
  """Sets some of the Keras optimizer's variables, by position, for all workers in the rows."""

  def replace(state):
    named = enumerate(state.variables)
    return KerasState(
      [jnp.broadcast_to(values.get(i, x), x.shape) for i, x in named]
    )

  return leaves.map_nodes(replace, rows, lambda x: isinstance(x, KerasState))
