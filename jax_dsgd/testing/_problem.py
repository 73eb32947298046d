"""The quadratics on which methods are checked, and the devices on which they run."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import flatten_util

from jax_dsgd import actors, runtime, transforms
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

AXIS = 'workers'
Rows = tuple[PyTree, PyTree]  # the parameters and the state of all workers


@dataclasses.dataclass(frozen=True, eq=False)
class Quadratics:
  """Worker w minimizes (x - c_w)^T A_w (x - c_w) / 2, where A_w has eigenvalues near [0.5, 4].

  Attributes:
    count: the number of workers.
    start: the initial parameters, whose entries are x.
    spread: the standard deviation of c_w around 1.
  """

  count: int
  start: PyTree
  spread: float = 3.0

  @functools.cached_property
  def terms(self) -> tuple[np.ndarray, np.ndarray]:
    """A [workers, D, D] and c [workers, D]."""
    size = optax.tree.size(self.start)
    rng = np.random.default_rng(0)
    factors = rng.normal(size=(self.count, size, size)) / size**0.5
    A = factors @ factors.transpose(0, 2, 1) + 0.5 * np.eye(size)
    return A, 1 + self.spread * rng.normal(size=(self.count, size))

  def error(self, params: PyTree, weights: Any = None) -> float:
    """Returns |x - x*| / |x*| for the minimum x* of the workers' mean loss, or weighted mean."""
    best = optimum(*self.terms, weights)
    return float(np.linalg.norm(flat(params) - best) / np.linalg.norm(best))

  def loss(self, params: PyTree, worker: jax.Array) -> jax.Array:
    """Returns the loss of one worker."""
    A, c = (jnp.asarray(x, jnp.float32)[worker] for x in self.terms)
    difference = flatten_util.ravel_pytree(params)[0] - c
    return difference @ A @ difference / 2

  def step(self, tx: Any) -> Callable[..., Rows]:
    """Returns the step of one worker, `(params, state, A, c) -> (params, state)`."""
    tx = optax.with_extra_args_support(tx)

    def step(params, state, A, c):
      def gradient(params):
        x, unravel = flatten_util.ravel_pytree(params)
        return unravel(A @ (x - c))

      gradients, grad_fn = transforms.gradients_of(gradient, params)
      updates, state = tx.update(gradients, state, params, grad_fn=grad_fn)
      return optax.apply_updates(params, updates), state

    return step

  @property
  def data(self) -> tuple[np.ndarray, ...]:
    """The last arguments of `step`, with one row per worker."""
    return tuple(x.astype(np.float32) for x in self.terms)

  def first_rows(self, tx: Any, workers: runtime.Workers) -> Rows:
    """Returns the rows before the first step."""
    params = workers.replicate(self.start)
    return params, workers.spmd(tx.init)(params)

  def trajectory(self, tx: Any, steps: int) -> tuple[PyTree, PyTree, Any]:
    """Trains emulated workers. Returns each step's parameters and counters, and the last state."""
    return self.trainer(tx, steps)(*self.data)

  def trainer(self, tx: Any, steps: int) -> Callable[..., Any]:
    """Returns `trajectory` as a compiled function of A and c."""
    workers = runtime.emulate(self.count)
    step = workers.spmd(self.step(tx))

    def train(A, c):
      # The scan is outside: JAX traces one that is mapped several times.
      def step_of_all(rows, _):
        rows = step(*rows, A, c)
        return rows, (rows[0], leaves.meters(rows[1]))

      start = self.first_rows(tx, workers)
      (_, state), history = jax.lax.scan(step_of_all, start, length=steps)
      return *history, state

    return jax.jit(train)

  def across_sites(
    self,
    method: Any,
    steps: int,
    outages: Sequence[tuple[int, int, int]] = (),
  ) -> actors.Run:
    """Trains emulated sites, with a transform or a function of the number of members."""
    job = actors.Job(
      method=method,
      params=self.start,
      loss=lambda params, shards, key: self.loss(params, shards[0]),
      read=lambda shard, step, examples: np.array([shard]),
      workers=self.count,
      batch_size=1,
    )
    return actors.train_across_sites(
      job,
      steps=steps,
      pool=actors.Emulated(outages),
      records=actors.Records(log_every=steps),
    )


def optimum(A: np.ndarray, c: np.ndarray, weights: Any = None) -> np.ndarray:
  """Returns the minimum of the mean loss, weighted if there are weights."""
  if weights is not None:
    A = A * np.asarray(weights)[:, None, None]
  return np.linalg.solve(A.sum(0), np.einsum('wij,wj->i', A, c))


def flat(tree: PyTree) -> np.ndarray:
  """Returns all entries of a tree as one vector of float64."""
  parts = [np.asarray(x, np.float64).ravel() for x in jax.tree.leaves(tree)]
  return np.concatenate(parts)


@functools.cache
def on_mesh(count: int) -> runtime.Workers:
  """Returns workers on JAX's devices, or if these are too few, on CPU devices of their own."""
  devices = jax.local_devices()
  if len(devices) < count:
    # JAX cannot get more devices once it has started.
    from jaxlib import xla_client

    devices = xla_client.make_cpu_client(num_devices=count).devices()
  mesh = jax.sharding.Mesh(np.array(devices[:count]), (AXIS,))
  return runtime.on_mesh(mesh, AXIS)
