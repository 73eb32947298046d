"""The part of a transform that a worker runs alone, up to its `transforms.Cut`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, simulation, transforms
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._policies.programs.program import (
  Program,
  Terms,
  unsupported,
)
from jax_dsgd.actors._shared import jobs


def transform_of(job: jobs.Job) -> optax.GradientTransformationExtraArgs:
  """Returns the method of a job that has no parameter server."""
  return jobs.method_of(job, job.workers)


def parts_of(job: jobs.Job) -> dict[str, dict[str, Any]]:
  """Returns what a transform records at its cut; nothing if it communicates gradients.

  Raises:
    ValueError: the transform does something after the cut, or communicates before.
  """
  tx = transform_of(job)
  cut = transforms.Cut()

  def step(params):
    control = transforms.Control(
      active=jnp.array(True), weight=jnp.ones(()), steps=jnp.int32(1)
    )
    gradients, grad_fn = transforms.gradients_of(lambda x: x, params)
    updates, state = tx.update(
      gradients,
      tx.init(params),
      params,
      grad_fn=grad_fn,
      control=control,
      cut=cut,
    )
    for name, parts in list(cut.parts.items())[-1:]:
      returned = list(map(id, jax.tree.leaves(updates)))
      if returned != list(map(id, jax.tree.leaves(parts['updates']))):
        raise unsupported(f'{name} must be last in its method')
    if on_sync := cut.parts.get('local_steps', {}).get('on_sync'):
      map_rounds(lambda node: on_sync(node.inner, params), state)

  axes = [(job.axis_name, job.workers)]
  program = jax.make_jaxpr(step, axis_env=axes)(job.params)
  found = [
    eqn.primitive.name
    for eqn in collectives.equations(program.jaxpr)
    if collectives.is_collective(eqn, job.axis_name)
  ]
  if cut.parts and found:
    raise unsupported(
      f'a method must communicate only through {", ".join(cut.parts)}, '
      f'but its local steps have a {found[0]}'
    )
  return cut.parts


def map_rounds(
  function: Callable[[transforms.LocalStepsState], Any], state: Any
) -> Any:
  """Applies a function to the state of `local_steps` inside a state."""
  return leaves.map_kind(function, state, transforms.LocalStepsState)


class Local(Program):
  """A program whose workers take steps of the transform."""

  def __init__(self, job: jobs.Job):
    super().__init__(job)
    self.tx = transform_of(job)
    self._step = jax.jit(self._local_step)

  def init_worker(self, params: PyTree, worker: int) -> Any:
    return self.init_optimizer(params)

  def init_optimizer(self, params: PyTree) -> Any:
    """Returns the initial state of the transform, without the server's part."""
    return _own_part(self.tx.init(params))

  def train(
    self,
    task: simulation.Assignment,
    steps: Iterable[int],
    count: int,
    state: Any,
    params: PyTree,
    subnet: Any = None,
  ) -> tuple[list[float], PyTree, Any]:
    """Takes local steps; returns their losses, the parameters and the state."""
    losses = []
    for i in steps:
      loss, params, state = self._step(
        params, state, self.data(task, count + i), subnet
      )
      losses.append(float(loss))
    return losses, params, state

  def _local_step(
    self, params: PyTree, state: Any, data: Any, subnet: Any
  ) -> Any:
    job = self.job
    loss, gradients = jobs.value_and_grad(job, params, *data)

    def gradient_at(params):
      return jobs.value_and_grad(job, params, *data)[1]

    updates, state = self.local_update(
      gradients, state, params, gradient_at, data[-1].worker, subnet
    )
    return loss, optax.apply_updates(params, updates), state

  def local_update(
    self,
    gradients: PyTree,
    state: Any,
    params: PyTree,
    gradient_at: Callable[[PyTree], PyTree],
    worker: jax.Array | int,
    subnet: Any = None,
  ) -> tuple[PyTree, Any]:
    """Returns the updates and the new state of a worker, up to the cut."""
    job = self.job
    _, grad_fn = transforms.gradients_of(gradient_at, params, gradients)
    # Before the cut, only the shapes of the anchor are read.
    anchor = leaves.communicated(params)
    state = map_rounds(lambda node: node._replace(anchor=anchor), state)

    def update():
      updates, new_state = self.tx.update(
        gradients, state, params, grad_fn=grad_fn, cut=transforms.Cut(subnet)
      )
      return updates, _own_part(new_state)

    # Only what depends on the worker's index is computed for all of them.
    rows = jax.vmap(update, axis_name=job.axis_name, axis_size=job.workers)()
    return jax.tree.map(lambda x: x[worker], rows)


class Peers(Local):
  """Averages the models that a worker receives from its group, then takes local steps.

  Attributes:
    matrix_at: for WAGMA, the mixing matrix of a round; None if the policy makes
      the groups.
  """

  def __init__(self, job: jobs.Job, matrix_at: Callable[[int], Any] | None):
    super().__init__(job)
    self.matrix_at = matrix_at and functools.lru_cache(matrix_at)

  def work(
    self,
    task: simulation.Assignment,
    steps: Iterable[int],
    count: int,
    state: Any,
    message: Terms,
  ) -> Any:
    return self.train(task, steps, count, state, self.weighted_sum(message))

  def model(self, held: list[Terms]) -> PyTree:
    models = map(self.weighted_sum, held)
    return jax.tree.map(lambda *rows: jobs.mean_of_rows(rows), *models)


def _own_part(state: Any) -> Any:
  """Returns a state without what only the server needs."""
  return map_rounds(lambda x: x._replace(anchor=(), outer=()), state)
