"""What one site computes: the interface, and that of a `Job`."""

from __future__ import annotations

import abc
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import ledger, servers, transforms
from jax_dsgd._internal import leaves, membership
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._shared import jobs

Members = tuple[int, ...]  # sites, in the order of their ranks
Row = dict[str, PyTree]  # 'params', 'state' and 'batch_stats' of one site
# The batch, whose examples are spread over a site's devices, and other inputs
Data = tuple[PyTree, PyTree]


class Learner(abc.ABC):
  """The model, the data and the method of `Sites`. Each site and the driver builds one.

  A step is `gradient`, which is compiled once, and then `update`, which is cut at its
  collectives and compiled for each method.

  Attributes:
    workers: the number of sites.
    batch_size: the examples of one site per step.
    axis_name: the workers' axis in the method.
    shapes: those of 'params' and 'batch_stats'.
    gradient_point: `(params, state) -> params` that `gradient` gets, as
      `transforms.step_ahead` has it; None for the site's own.
    takes_over: whether a site computes the batches of others, as `Job.takeover` says. `read`
      then gets these sites, and all sites as `members`.
    has_own_data: whether no site may read the data of another. By default all must then train.
    balance: as `Job.balance`. `read` then returns micro-batches, and its `step` counts them.
    site_weights: as `Job.site_weights`.
  """

  workers: int
  batch_size: int
  axis_name: str
  shapes: Row
  gradient_point: Callable[[PyTree, PyTree], PyTree] | None = None
  takes_over: bool | None = False
  has_own_data: bool = False
  balance: int | None = None
  site_weights: Sequence[float] | None = None

  @abc.abstractmethod
  def method(self, members: Members) -> optax.GradientTransformationExtraArgs:
    """Returns the transform of these sites: the same object wherever it is the same."""

  @abc.abstractmethod
  def init(self, sharded: Callable[[PyTree], PyTree]) -> tuple[Row, PyTree]:
    """Returns the first row without 'state', and the frozen leaves.

    Args:
      sharded: from shapes to the same with their shardings on this site.
    """

  @abc.abstractmethod
  def read(self, site: int, step: int, members: Members) -> Data:
    """Returns the inputs of a step, whose shapes must not change."""

  @abc.abstractmethod
  def gradient(
    self, frozen: PyTree, row: Row, data: Data
  ) -> tuple[PyTree, Any]:
    """Returns the gradient at a row without 'state', and whatever `update` needs besides."""

  @abc.abstractmethod
  def update(
    self, tx: Any, frozen: PyTree, row: Row, data: Data, gradient: Any
  ) -> tuple[Row, jax.Array]:
    """Returns the next row and the loss, from the result of `gradient`."""

  def evaluate(self, frozen: PyTree, row: Row) -> Mapping[str, float]:
    """Returns the metrics of a site's model."""
    return {}

  def evaluated(self, row: Row) -> Row:
    """Returns the entries of a row that are averaged to evaluate the mean model."""
    return {name: row[name] for name in self.shapes}

  def metrics(self, row: Row) -> Mapping[str, float]:
    """Returns the metrics that a site's state holds."""
    return {
      'bytes_sent': float(ledger.bytes_sent(row['state'])),
      'bytes_on_link': float(ledger.bytes_on_link(row['state'])),
    }

  def fingerprints(self) -> Mapping[str, str]:
    """Returns what must be equal on all sites, besides versions and weights, by name."""
    return {}

  def on_site(self, site: int) -> Learner:
    """Returns the learner that a site uses, which may hold data that only it has."""
    return self

  def admit(self, identity: Mapping[str, Any]) -> None:  # noqa: B027
    """Takes a site's `fingerprints` on the driver; a `ValueError` keeps that site out."""


class OfJob(Learner):
  """The learner of a job. If that has only shapes, the driver sends the parameters."""

  def __init__(self, source: jobs.Source):
    self._job = job = jobs.built(source)
    is_server = isinstance(job.method, servers.ParameterServer)
    if is_server or job.code or job.control:
      raise ValueError(
        'a job with a parameter server, a code or control needs a policy: use actors.train'
      )
    self._is_checked = False
    self.workers = job.workers
    self.batch_size = job.batch_size
    self.axis_name = job.axis_name
    self.takes_over = job.takeover
    self.has_own_data = job.takeover is False
    self.balance = job.balance
    self.site_weights = job.site_weights
    shapes = jax.eval_shape(lambda x: x, job.params)
    self.shapes = {'params': shapes, 'batch_stats': {}}
    self._method = functools.cache(lambda count: jobs.method_of(job, count))
    method = self._method(job.workers)
    self.gradient_point = getattr(method, 'gradient_point', None)

  def method(self, members: Members) -> optax.GradientTransformationExtraArgs:
    return self._method(len(members))

  def init(self, sharded: Callable[[PyTree], PyTree]) -> tuple[Row, PyTree]:
    def placed(x, like):
      if isinstance(x, jax.ShapeDtypeStruct):
        return jnp.zeros(like.shape, like.dtype, device=like.sharding)
      x = np.asarray(x, like.dtype)
      if like.sharding is None:
        return jax.device_put(x)
      return jax.make_array_from_callback(x.shape, like.sharding, x.__getitem__)

    params = self._job.init() if self._job.init else self._job.params
    params = jax.tree.map(placed, params, sharded(self.shapes['params']))
    return {'params': params, 'batch_stats': {}}, None

  def read(self, site: int, step: int, members: Members) -> Data:
    size = self.batch_size // (self.balance or 1)
    batch = jobs.read(self._job, site, step, size)
    numbers = {'worker': site, 'shard': site, 'count': step, 'examples': size}
    return batch, servers.Work(**jax.tree.map(np.int32, numbers))

  def gradient(
    self, frozen: PyTree, row: Row, data: Data
  ) -> tuple[PyTree, Any]:
    batch, work = data
    loss, gradients = jobs.value_and_grad(
      self._job, row['params'], batch, None, work
    )
    if not self._is_checked:
      jobs.require_plain_mean(self._job, row['params'], batch)
      self._is_checked = True
    return gradients, loss

  def update(
    self, tx: Any, frozen: PyTree, row: Row, data: Data, gradient: Any
  ) -> tuple[Row, jax.Array]:
    gradients, loss = gradient
    params = row['params']
    _, grad_fn = transforms.gradients_of(
      lambda x: self.gradient(frozen, {'params': x}, data)[0], params, gradients
    )
    extra = {'stepped_ahead': True} if self.gradient_point else {}
    updates, state = tx.update(
      gradients, row['state'], params, grad_fn=grad_fn, **extra
    )
    params = optax.apply_updates(params, updates)
    return row | {'params': params, 'state': state}, loss

  def evaluate(self, frozen: PyTree, row: Row) -> Mapping[str, float]:
    values = self._job.evaluate(row['params']) if self._job.evaluate else {}
    return {name: float(x) for name, x in values.items()}


def row_shapes(learner: Learner, members: Members) -> Row:
  """Returns the shapes of one site's row among these members."""
  axes = [(learner.axis_name, len(members))]
  trace = jax.make_jaxpr(
    learner.method(members).init, axis_env=axes, return_shape=True
  )
  return learner.shapes | {'state': trace(learner.shapes['params'])[1]}


def require_weighted_mean(learner: Learner) -> None:
  """Raises `ValueError` for unequal `site_weights` under the vote, which has no memory."""
  if learner.site_weights is None or not np.ptp(learner.site_weights):
    return
  state = row_shapes(learner, tuple(range(learner.workers)))['state']
  has_memory = any(
    leaves.our_fields(state, x) for x in ('residual', 'received')
  )
  if membership.has_builtin_method(state) and not has_memory:
    raise ValueError(
      'site_weights must be equal under sign_momentum, where each site has one vote, got '
      f'{list(learner.site_weights)}; use error_feedback'
    )


def combined(by_site: Sequence[Mapping[str, float]]) -> dict[str, float]:
  """Returns the mean of the sites' metrics, and the worst of each `*_worst`."""
  line = {}
  for name in by_site[0]:
    combine = np.mean
    if name.endswith('_worst'):
      combine = np.min if name.startswith('accuracy') else np.max
    line[name] = float(combine([x.get(name, 0.0) for x in by_site]))
  return line
