"""Keras's own training step and optimizer, with a method between them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax

from jax_dsgd import runtime, transforms
from jax_dsgd._internal import leaves
from jax_dsgd._internal.intervals import REFRESH
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import of_keras
from jax_dsgd.keras import _messages


class KerasState(NamedTuple):
  """The values of a Keras optimizer's variables, as users and files get them."""

  variables: list[Any]


class Step:
  """Maps Keras's state, the method's rows and a batch to the logs and the next two states.

  Keras's state is its trainable, other, optimizer and metric variables. Of the optimizer's it has
  only the learning rates and the step counts, and None for those that the rows hold.
  """

  def __init__(
    self,
    model: Any,
    method: Callable[..., Any],
    workers: runtime.Workers,
    wrap: Callable[..., Any],
  ):
    self._model, self._wrap = model, wrap
    self.inner = of_keras.Optimizer(model.optimizer, model.trainable_variables)
    tx = method(self.inner.tx, axis_name=workers.axis_name)
    if (steps := self.inner.micro_steps) > 1:
      tx = transforms.accumulate(tx, steps)
    self.tx = workers.wrap_optimizer(tx, refresh=REFRESH * steps)
    # A `MultiOptimizer` does not run a part that has no weights.
    parts = [x for x in of_keras.parts(model.optimizer) if x.built]
    self.counts = {id(x._iterations): x._iterations for x in parts}
    self.rates = {id(x._learning_rate) for x in parts}

  def wrapped(self) -> Callable[..., Any]:
    """Returns the step for a batch that the workers can divide."""
    return self._wrap(
      lambda both, batch: self._run(self._apply, both[0], both[1], batch)
    )

  def on_short_batch(self, both: PyTree, data: PyTree) -> tuple[PyTree, PyTree]:
    """Gives every worker the gradient of the whole batch at the mean model."""
    workers, ((params, *others), rows) = self.tx.workers, both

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
    if rows.offsets is None:
      return params
    return self._constrained(self.tx.mean_model(params, rows))

  def shared(self, values: list[Any]) -> list[Any]:
    """Keeps the learning rates and the step counts among the optimizer's variables."""
    pairs = zip(map(id, self.inner.variables), values, strict=True)
    return [
      x if i in self.rates or i in self.counts else None for i, x in pairs
    ]

  def _run(
    self, apply: Callable[..., Any], state: PyTree, rows: PyTree, data: PyTree
  ) -> tuple[PyTree, PyTree]:
    """Calls the model's `train_step`, with a function like `_apply` in its optimizer's place."""
    inner, before = self.inner, rows

    def stateless_apply(optimizer_variables, grads, trainable_variables):
      nonlocal rows
      if len(grads) != len(inner.weights):
        raise ValueError(_messages.ONE_OPTIMIZER)
      shared = self.shared(optimizer_variables)
      params, rows = apply(trainable_variables, rows, grads, shared)
      pairs = zip(inner.variables, optimizer_variables, strict=True)
      return params, [x + 1 if id(v) in self.counts else x for v, x in pairs]

    inner.keras.stateless_apply = stateless_apply
    try:
      state = *state[:2], inner.filled(state[2]), state[3]
      logs, state = self._model.train_step(state, data)
    finally:
      del inner.keras.stateless_apply
    if rows is before:
      raise ValueError(_messages.ONE_OPTIMIZER)
    return logs, ((*state[:2], self.shared(state[2]), state[3]), rows)

  def _apply(
    self, params: PyTree, rows: PyTree, grads: PyTree, variables: list[Any]
  ) -> tuple[PyTree, PyTree]:
    def with_rates(state):  # A callback may have set them.
      own = self.inner.listed(state)
      for i, v in enumerate(self.inner.variables):
        if id(v) in self.rates:
          own[i] = jnp.broadcast_to(variables[i], own[i].shape)
      return self.inner.grouped(own)

    rows = leaves.map_nodes(with_rates, rows, of_keras.is_state)
    updates, rows = self.tx.update(grads, rows, params)
    return self._constrained(optax.apply_updates(params, updates)), rows

  def _constrained(self, params: PyTree) -> list[Any]:
    pairs = zip(self.inner.weights, params, strict=True)
    return [v.constraint(x) if v.constraint else x for v, x in pairs]
