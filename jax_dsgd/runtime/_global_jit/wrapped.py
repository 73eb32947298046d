"""The public interface of a wrapped optimizer."""

from __future__ import annotations

from typing import Any

import optax

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime._global_jit.optimizer import Optimizer
from jax_dsgd.runtime._global_jit.rows import WorkerState


class WrappedOptimizer(optax.GradientTransformationExtraArgs):
  """The transform that `Workers.wrap_optimizer` returns."""

  @property
  def workers(self) -> Any:
    """Its `Workers`, as in `tx.workers.wrap_step(step)`."""
    return self._optimizer.workers

  @property
  def _optimizer(self) -> Optimizer:
    bound: Any = self.init
    return bound.__self__

  def mean_model(self, params: PyTree, state: PyTree) -> PyTree:
    """Returns the current mean of the workers' models, to evaluate or export it.

    Under gossip and local steps, the program's parameters are those of the last refresh or
    round. This call takes one dense all-reduce, which the ledger does not count, and does
    not change the training. Call it outside of the wrapped step, on all processes or sites.

    Args:
      params: the program's parameters.
      state: the state of this optimizer.
    """
    return self._optimizer.mean_model(params, state)

  def unflatten(self, state: PyTree) -> WorkerState:
    """Returns the `WorkerState` of a flat state, as for `ledger.bytes_sent`.

    It also works inside the wrapped step, and `jax.tree.leaves` undoes it.

    Args:
      state: the arrays of this optimizer's state, in their order. A `WorkerState` is
        returned as it is.
    """
    return self._optimizer.unflatten(state)
