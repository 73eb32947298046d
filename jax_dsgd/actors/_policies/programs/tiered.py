"""DTFL: a client trains its tier and sends activations, on which the server trains the rest."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import simulation, transforms
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._policies.programs import partial
from jax_dsgd.actors._shared import jobs
from jax_dsgd.actors._shared.tiers import Tiers


class _Payload(NamedTuple):
  round: int
  counters: partial.Counters  # at the start of the round
  params: PyTree
  # Of each step, as from `Program.data`, with activations as inputs
  data: list[Any]


class Tiered(partial.Partial):
  """The server keeps a model per client, so that each may have heads of its own."""

  def __init__(self, job: jobs.Job, parts: Mapping[str, Any], model: Tiers):
    super().__init__(job, parts)
    self._model = model
    self.tiers = len(model.heads)
    self._part_step = jax.jit(self._step_of_layers, static_argnums=(0, 1))
    self._synchronize = jax.jit(
      jax.vmap(self.update, (None, 0, 0, 0), axis_name=job.axis_name)
    )

  def init_server(self, params: PyTree) -> Any:
    return _stack([super().init_server(params)] * self.job.workers)

  def init_worker(self, params: PyTree, worker: int) -> Any:
    return partial.counters_of(self.init_optimizer(params))

  def send(
    self, params: PyTree, state: Any, task: simulation.Assignment
  ) -> PyTree:
    own = _model_of(task.worker, params, state)
    return {name: own[name] for name in self._of_client(task.split.tier)}

  def work(
    self,
    task: simulation.Assignment,
    steps: Iterable[int],
    count: int,
    state: Any,
    message: PyTree,
  ) -> Any:
    tier = task.split.tier
    params = message
    optimizer = self.begin(state, params, task.round)
    losses = []
    sent = []
    for i in steps:
      batch, mask, work = data = self.data(task, count + i)
      loss, params, optimizer, activations = self._part_step(
        self._of_client(tier), tier > 0, params, optimizer, data
      )
      losses.append(float(loss))
      batch = (jax.device_get(activations), batch[1] if tier else None)
      sent.append((batch, mask, work))
    payload = _Payload(
      round=task.round, counters=state, params=params, data=sent
    )
    return losses, payload, state | partial.counters_of(optimizer)

  def merge(
    self,
    params: PyTree,
    state: Any,
    payloads: Mapping[int, _Payload],
    control: transforms.Control,
  ) -> tuple[PyTree, Any]:
    models = [_model_of(w, params, state) for w in range(self.job.workers)]
    for worker, payload in payloads.items():
      models[worker] = self._complete(models[worker], payload)
    rows, state = self._synchronize(params, state, _stack(models), control)
    return jax.tree.map(jobs.mean_of_rows, jax.device_get(rows)), state

  def check(self) -> None:
    """Raises nothing: the models of clients may differ."""

  def warm_up(
    self,
    params: PyTree,
    state: Any,
    payloads: Mapping[int, Any],
    control: transforms.Control,
  ) -> None:
    """Compiles `merge`, and raises `ValueError` if the optimizer cannot be cut."""
    names = self._of_client(1)
    self.check_optimizer(params, lambda x: {name: x[name] for name in names})
    self.check_optimizer(params, lambda x: _without(x, names))
    self.merge(params, state, payloads, control)

  def data(self, task: simulation.Assignment, step: int) -> tuple[Any, ...]:
    batch, *rest = super().data(task, step)
    if not isinstance(batch, (tuple, list)) or len(batch) != 2:
      raise ValueError('Job: with Tiers, read must return (inputs, targets)')
    return batch, *rest

  def _of_client(self, tier: int) -> tuple[str, ...]:
    layers = tuple(self._model.layers)
    if not tier:
      return layers
    return *layers[:tier], list(self._model.heads)[tier - 1]

  def _complete(self, params: PyTree, payload: _Payload) -> PyTree:
    """Returns a client's model after the server has trained the rest of it."""
    # The other heads take steps too, since weight decay moves them.
    rest = _without(params, payload.params)
    layers = tuple(name for name in self._model.layers if name in rest)
    optimizer = self.begin(payload.counters, rest, payload.round)
    for data in payload.data:
      loss, rest, optimizer, _ = self._part_step(
        layers, False, rest, optimizer, data
      )
      if not np.isfinite(loss):
        raise FloatingPointError(
          f"the server's loss is not finite in round {payload.round}: lower the learning rate"
        )
    return rest | payload.params

  def _step_of_layers(
    self,
    names: tuple[str, ...],
    has_head: bool,
    params: PyTree,
    state: Any,
    data: Any,
  ) -> tuple[Any, ...]:
    """Returns the loss, the new parameters and state, and the inputs of the head."""
    (inputs, targets), mask, work = data
    model = self._model

    def loss_of(params, batch, key):
      x = model.apply(names[:-1], params, batch[0], key)
      outputs = model.apply(names[-1:], params, x, key)
      return model.loss(outputs, batch[1]), x if has_head else None

    def mean_loss(params):
      if not names:
        return 0.0, None
      key = jobs.key_of(self.job, work)
      if mask is None:
        return loss_of(params, (inputs, targets), key)
      each, x = jobs.per_example(loss_of, params, (inputs, targets), key)
      return jnp.average(each, weights=mask), jax.tree.map(lambda x: x[:, 0], x)

    value_and_grad = jax.value_and_grad(mean_loss, has_aux=True)
    (loss, activations), gradients = value_and_grad(params)
    updates, state = self.local_update(
      gradients, state, params, _no_second_gradient, work.worker
    )
    return loss, optax.apply_updates(params, updates), state, activations


def _no_second_gradient(params: PyTree) -> PyTree:
  raise ValueError(
    'with Tiers, a method must not call grad_fn: the server has the activations of one '
    'forward pass per step'
  )


def _model_of(worker: int, params: PyTree, state: Any) -> PyTree:
  anchor = jax.tree.map(
    lambda rows, x: np.asarray(rows[worker], x.dtype),
    state.anchor,
    leaves.communicated(params),
  )
  return leaves.merge(anchor, params)


def _without(params: PyTree, names: Iterable[str]) -> PyTree:
  return {name: x for name, x in params.items() if name not in names}


@jax.jit
def _stack(trees: list[PyTree]) -> PyTree:
  return jax.tree.map(lambda *x: jnp.stack(x), *trees)
