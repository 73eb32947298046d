"""What is trained: a loss, its data and a method."""

from __future__ import annotations

import dataclasses
import inspect
import typing
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import codes, runtime, servers, transforms
from jax_dsgd._internal import checks, jaxprs, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd.actors._shared.tiers import Tiers


@dataclasses.dataclass(frozen=True, kw_only=True)
class Job:
  """A loss, its data and a method. Its functions are sent to each actor, and run there.

  Attributes:
    method: a parameter server, or a transform as for a mesh. For
      `train_across_sites` also a function from the number of members to a transform.
    params: the initial parameters; with `init`, their shapes.
    loss: `(params, batch, key) -> loss`, a mean over the examples of the batch. Across
      sites, one that divides by a count of its own, such as of real tokens, raises `ValueError`.
      With `Tiers` and local steps, clients may train only the first layers.
    read: `(shard, step, examples) -> batch`, a pure function that returns NumPy
      arrays with so many rows. There is one shard of the data per worker, and
      `step` counts the steps done on it.
    workers: the number of workers.
    batch_size: examples per step of one worker, unless the policy decides.
    evaluate: `params -> {name: number}`, which runs beside the training.
    seed: the seed of the keys, the policy and the injected delays.
    axis_name: the workers' axis in `method`.
    code: for CodedReduce, the tree in which the gradients are summed.
    init: `() -> params`, to load a large model only on the server.
    value_and_grad: `(params, batch, mask, work) -> (loss, gradients)`, in place of
      `loss`. The mask is None, or 0 for examples that pad the batch.
    by_round: whether `step` counts the steps of all rounds of a server, also
      those that the worker missed.
    control: `round -> Control` with the `weight` and `steps` of all workers, if
      each plays a newly sampled client in every round.
    takeover: across sites, whether a site may `read` the shards of absent and slower sites. None
      means True for a new run, and the stored setting for a resumed one.
    balance: across sites, the number of micro-batches in `batch_size`. The driver then divides
      those of all sites by measured speed, and the `step` of `read` counts micro-batches.
    site_weights: across sites, the relative weight of each site's data; None for equal weights.
  """

  method: (
    optax.GradientTransformation
    | servers.ParameterServer
    | Callable[[int], optax.GradientTransformation]
  )
  params: PyTree
  loss: Callable[[PyTree, PyTree, jax.Array], jax.Array] | None = None
  read: Callable[[int, int, int], PyTree]
  workers: int
  batch_size: int
  evaluate: Callable[[PyTree], Mapping[str, Any]] | None = None
  seed: int = 0
  axis_name: str = 'workers'
  code: codes.TreeCode | None = None
  init: Callable[[], PyTree] | None = None
  value_and_grad: Callable[..., tuple[jax.Array, PyTree]] | None = None
  by_round: bool = False
  control: Callable[[int], transforms.Control] | None = None
  takeover: bool | None = None
  balance: int | None = None
  site_weights: Sequence[float] | None = None

  def __post_init__(self):
    checks.integer('Job: workers', self.workers)
    checks.integer('Job: batch_size', self.batch_size)
    checks.integer('Job: seed', self.seed, at_least=0)
    if self.takeover is not None:
      checks.instance('Job: takeover', self.takeover, bool, 'True or False')
    if self.balance is not None:
      if self.batch_size % checks.integer('Job: balance', self.balance):
        raise ValueError(
          f'Job: balance must divide batch_size={self.batch_size}, got {self.balance}'
        )
    if self.site_weights is not None:
      checks.array('Job: site_weights', self.site_weights, (self.workers,))
    if not isinstance(self.method, servers.ParameterServer):
      method_of(self, self.workers)
    if (self.loss is None) == (self.value_and_grad is None):
      raise ValueError('Job: either loss or value_and_grad must be given')
    if isinstance(self.loss, Tiers):
      names = sorted([*self.loss.layers, *self.loss.heads])
      is_dict = isinstance(self.params, dict)
      found = sorted(self.params) if is_dict else type(self.params).__name__
      if found != names:
        raise ValueError(
          f'Job: params must be a dict of the layers and heads {names}, got {found}'
        )


# A job, or a function that builds it in each process
Source = Job | Callable[[], Job]


def built(source: Source) -> Job:
  """Returns the job of a source."""
  job = source() if callable(source) else source
  checks.instance('job', job, Job, 'an actors.Job')
  return job


def method_of(job: Job, count: int) -> optax.GradientTransformationExtraArgs:
  """Returns the transform of a job for so many workers."""
  method: Any = job.method
  if callable(method) and not hasattr(method, 'update'):
    try:
      inspect.signature(method).bind(count)
    except TypeError:  # An algorithm that was not called
      checks.transform('Job: method', method)
    method = method(count)
  return fronts.clipping_inside(checks.transform('Job: method', method))


def capacity(count: int) -> int:
  """Rounds up to one of 4 sizes per doubling, so that few shapes are compiled.

  >>> sorted({capacity(n) for n in range(16, 65)})
  [16, 20, 24, 28, 32, 40, 48, 56, 64]
  """
  unit = 1 << max(count.bit_length() - 3, 0)
  return -(-count // unit) * unit


def read(job: Job, shard: int, step: int, examples: int) -> PyTree:
  """Reads a batch, and checks its size."""
  batch = job.read(shard, step, examples)
  shapes = [np.shape(x) for x in jax.tree.leaves(batch)]
  if {shape[:1] for shape in shapes} != {(examples,)}:
    raise ValueError(
      f'Job: read({shard}, {step}, {examples}) must return arrays of {examples} rows, '
      f'got shapes {shapes[:4]}'
    )
  return batch


def padded(job: Job, batch: PyTree) -> tuple[PyTree, np.ndarray | None]:
  """Returns a batch of a compiled size, and its mask; None for the nominal size."""
  examples = len(jax.tree.leaves(batch)[0])
  if examples == job.batch_size:
    return batch, None
  rows = np.arange(capacity(examples))
  batch = jax.tree.map(lambda x: np.asarray(x)[rows % examples], batch)
  return batch, (rows < examples).astype(np.float32)


def key_of(job: Job, work: servers.Work) -> jax.Array:
  """Returns the random key of a step."""
  key = jax.random.fold_in(jax.random.key(job.seed), work.shard)
  return jax.random.fold_in(key, work.count)


def per_example(
  loss: Callable[..., Any], params: PyTree, batch: PyTree, key: jax.Array
) -> Any:
  """Maps a loss over batches of one example."""
  batches_of_one = jax.tree.map(lambda x: x[:, None], batch)
  keys = jax.random.split(key, len(jax.tree.leaves(batch)[0]))
  return jax.vmap(loss, (None, 0, 0))(params, batches_of_one, keys)


def value_and_grad(
  job: Job,
  params: PyTree,
  batch: PyTree,
  mask: jax.Array | None,
  work: servers.Work,
) -> tuple[jax.Array, PyTree]:
  """Returns the loss of a padded batch, and its gradient."""
  if job.value_and_grad is not None:
    return job.value_and_grad(params, batch, mask, work)
  key = key_of(job, work)

  def loss(*args):
    value = typing.cast(Any, job.loss)(*args)
    if isinstance(value, tuple | list | Mapping):
      raise ValueError(
        f'Job: loss must return one number, got a {type(value).__name__}: compute metrics in '
        'evaluate, or keep your own step with runtime.across_sites'
      )
    return value

  if mask is None:
    return jax.value_and_grad(loss)(params, batch, key)

  def masked_loss(params):
    return jnp.average(per_example(loss, params, batch, key), weights=mask)

  return jax.value_and_grad(masked_loss)(params)


def require_plain_mean(job: Job, params: PyTree, batch: PyTree) -> None:
  """Refuses a loss that needs a count over the global batch, as `wrap_step` would find it."""
  loss, workers = job.loss, runtime.emulate(2)
  if loss is None or job.workers == 1:
    return
  tx = workers.wrap_optimizer(transforms.mean_over(workers.axis_name))

  @workers.wrap_step(local_statistics=True)
  def step(params, state, batch):
    grads = jax.grad(loss)(params, batch, jax.random.key(0))
    return tx.update(grads, state, params)

  def trace(params, batch):
    return step(
      params, tx.init(params), jax.tree.map(lambda x: x.repeat(2, 0), batch)
    )

  try:
    with warnings.catch_warnings(action='ignore'):
      jaxpr = jax.make_jaxpr(trace)(params, batch).jaxpr
  except (TypeError, ValueError):
    return  # A job need not be a step that can be wrapped.
  scopes = (
    str(x.source_info.name_stack)
    for x in jaxprs.equations(jaxprs.without_dead_code(jaxpr))
  )
  if any(tags.STATISTIC in x for x in scopes):
    raise ValueError(
      "Job: loss must be a mean over the examples, got one that divides by each site's own count, "
      'as a mean over real tokens does: divide by a constant, or use runtime.across_sites'
    )


def mean_of_rows(rows: Any) -> np.ndarray:
  """Averages in float64, where the mean of equal rows is exact."""
  return np.asarray(np.mean(rows, 0, np.float64), rows[0].dtype)
