"""Programs of rounds in which a server merges gradients or pseudo-gradients."""

from __future__ import annotations

import abc
import contextlib
import functools
import warnings
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import exchange, simulation, transforms
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._policies.programs import local
from jax_dsgd.actors._policies.programs.program import Program, unsupported
from jax_dsgd.actors._shared import jobs


@contextlib.contextmanager
def _in_terms_of_actors() -> Iterator[None]:
  try:
    yield
  except checks.UnboundAxisError:
    raise unsupported(
      'a method must not shard its state over workers'
    ) from None
  except checks.NoGradFnError:
    raise unsupported(
      'a method must not compute further gradients where it communicates'
    ) from None


class Central(Program):
  """A program whose server runs a transform on one row per worker.

  Attributes:
    is_personal: whether workers get `send(params, state, task)`, instead of the model.
  """

  is_personal = False

  @abc.abstractmethod
  def init_server(self, params: PyTree) -> Any:
    """Returns the state of the server."""

  @abc.abstractmethod
  def update(
    self, params: PyTree, state: Any, payload: Any, control: transforms.Control
  ) -> tuple[PyTree, Any]:
    """Returns the server's new parameters and state, as one worker on a mesh would."""

  def merge(
    self,
    params: PyTree,
    state: Any,
    payloads: Mapping[int, Any],
    control: transforms.Control,
  ) -> tuple[PyTree, Any]:
    """Applies the payloads of a round, by worker; `control` has a row for all workers."""
    absent = jax.tree.map(np.zeros_like, next(iter(payloads.values())))
    rows = [payloads.get(w, absent) for w in range(self.job.workers)]
    return self._merge(params, state, rows, control)

  def warm_up(
    self,
    params: PyTree,
    state: Any,
    payloads: Mapping[int, Any],
    control: transforms.Control,
  ) -> None:
    """Compiles `merge`, and raises `ValueError` if it needs workers that are not active."""
    active = {w: x for w, x in payloads.items() if control.active[w]}
    results = [
      self.merge(params, state, x, control) for x in (payloads, active)
    ]
    pairs = zip(*map(floats, results), strict=True)
    if not all(np.array_equal(x, y, equal_nan=True) for x, y in pairs):
      raise unsupported(
        'a method must ignore workers that are not active, but this one reads '
        'their gradients'
      )

  def check(self) -> None:
    """Raises `ValueError` if the server's part differs between workers."""
    params = self.job.params
    with _in_terms_of_actors():
      state = jax.eval_shape(self.init_server, params)
    self.check_merge(state, params)

  def check_merge(self, state: Any, payload: Any) -> None:
    """Does `check`, given the shapes of the arguments of `update`."""
    job = self.job
    ones = np.ones(job.workers, np.int32)
    control = transforms.Control(active=ones > 0, weight=1.0 * ones, steps=ones)
    rows = [payload] * job.workers
    arguments = (job.params, state, rows, control)
    with _in_terms_of_actors():
      try:
        self._merge.eval_shape(*arguments)
      except ValueError:
        # This raises the same, unless the cause is that the rows differ.
        jax.eval_shape(functools.partial(self._first_row, 0), *arguments)
        raise unsupported(
          'a method must leave all workers with the same model and state, or end in '
          'mix_groups or mix_without_waiting'
        ) from None
    if leaves.nodes(state, exchange.ExchangeState):
      warnings.warn(
        'on actors, workers send dense payloads, and the compression of this method runs on '
        'the server; the methods of `servers` send compressed payloads',
        stacklevel=5,
      )

  @functools.cached_property
  def _merge(self) -> Any:
    return jax.jit(functools.partial(self._first_row, None))

  def _first_row(
    self,
    float_axis: int | None,
    params: PyTree,
    state: Any,
    payloads: Any,
    control: transforms.Control,
  ) -> tuple[PyTree, Any]:
    """Runs `update` on all rows. With `float_axis=None`, no float may depend on the row."""

    def update(params, state, payload, control):
      new = self.update(params, state, payload, control)
      return floats(new), new

    rows = jax.tree.map(lambda *x: jnp.stack(x), *payloads)
    _, new = jax.vmap(
      update, (None, None, 0, 0), (float_axis, 0), axis_name=self.job.axis_name
    )(params, state, rows, control)
    return jax.tree.map(lambda x: x[0], new)


class Gradients(Central):
  """Workers send gradients, and the server runs the whole transform."""

  def __init__(self, job: jobs.Job):
    super().__init__(job)
    self._tx = local.transform_of(job)
    self.value_and_grad = jax.jit(functools.partial(jobs.value_and_grad, job))

  def init_server(self, params: PyTree) -> Any:
    return self._tx.init(params)

  def work(
    self,
    task: simulation.Assignment,
    steps: Iterable[int],
    count: int,
    state: Any,
    message: PyTree,
  ) -> Any:
    loss, gradients = self.value_and_grad(message, *self.data(task, count))
    return [loss], gradients, state

  def update(
    self, params: PyTree, state: Any, payload: Any, control: transforms.Control
  ) -> tuple[PyTree, Any]:
    updates, state = self._tx.update(payload, state, params, control=control)
    return optax.apply_updates(params, updates), state


class LocalSteps(local.Local, Central):
  """Workers run the inner transform of `local_steps`, and the server the outer one."""

  def __init__(self, job: jobs.Job, parts: Mapping[str, Any]):
    super().__init__(job)
    self._sync = sync = parts['synchronization']
    self._on_sync = parts['on_sync'] or (lambda inner, params: inner)
    schedule = sync.schedule
    overlaps = schedule.delay or schedule.phases or sync.before_step
    if overlaps or sync.pull != 1 or callable(parts['period']):
      raise unsupported(
        'local steps must merge the whole model after a fixed period, without '
        'fragments, delay or partial pull (servers.async_decoupled_diloco has fragments)'
      )
    self.period = parts['period']
    self._new_round = jax.jit(self._after_round)

  def init_server(self, params: PyTree) -> Any:
    return self._sync.init(params)

  def work(
    self,
    task: simulation.Assignment,
    steps: Iterable[int],
    count: int,
    state: Any,
    message: PyTree,
  ) -> Any:
    renewed = self._new_round(state, message, task.round)
    state = renewed if task.round else state
    return self.train(task, steps, count, state, message)

  def update(
    self,
    params: PyTree,
    state: Any,
    payload: PyTree,
    control: transforms.Control,
    subnet: Any = None,
  ) -> tuple[PyTree, Any]:
    """Takes the outer step, given a worker's model and its `Cut.subnet`."""
    # Wrappers may change `control`. XLA removes the rest of this step.
    cut = transforms.Cut(subnet)
    zeros, grad_fn = transforms.gradients_of(optax.tree.zeros_like, params)
    self.tx.update(
      zeros,
      self.tx.init(params),
      params,
      grad_fn=grad_fn,
      control=control,
      cut=cut,
    )
    extra = {'control': cut.parts['local_steps']['control']}
    _, state = self._sync.update(
      zeros,
      state,
      payload,
      step=self.period - 1,
      round_=1,
      counter=jnp.int32(0),
      extra=extra,
    )
    anchor = optax.tree.cast_like(state.anchor, leaves.communicated(params))
    return leaves.merge(anchor, params), state

  def _after_round(self, state: Any, params: PyTree, round_: jax.Array) -> Any:
    return local.map_rounds(
      lambda node: node._replace(
        step=jnp.zeros_like(node.step),
        round=jnp.full_like(node.round, round_),
        inner=self._on_sync(node.inner, params),
      ),
      state,
    )


def floats(tree: PyTree) -> list[Any]:
  """Returns the leaves that are floats."""
  return list(filter(leaves.is_communicated, jax.tree.leaves(tree)))
