"""One host of `finetune` that trains with this library."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from jax.experimental import multihost_utils

from experiments.benchmarks import hosts
from experiments.benchmarks.slow_links import network_jax, tasks
from jax_dsgd import compressors, memories, runtime, transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.tasks import initial

PERIOD = 4  # steps per round of local steps


def _four_bits(axis_name: str) -> optax.GradientTransformation:
  return transforms.compressed_mean(
    compressors.scaled_blocks(4),
    axis_name=axis_name,
    memory=memories.residual(),
  )


MEANS = tasks.MEANS | {'4 bits': _four_bits}


def algorithm(
  method: str, learning_rate: float, workers: runtime.Workers
) -> optax.GradientTransformation:
  """Returns AdamW after a mean, or before it if the name begins with 'local'."""
  adamw = optax.adamw(learning_rate, weight_decay=0.01)
  mean = MEANS[method.removeprefix('local ')]('workers')
  if method in MEANS:
    return optax.chain(workers.reduce(mean), adamw)
  outer = optax.chain(mean, optax.sgd(1.0))
  return transforms.local_steps(adamw, outer, PERIOD)


class _Trainer:
  """Implements `hosts.Trainer`."""

  def __init__(self, source: str, file: str):
    mesh = runtime.make_mesh(workers=jax.process_count())
    self._workers = runtime.on_mesh(mesh, 'workers')
    with np.load(file) as archive:
      self._train = archive['train'][self._workers.local]
      self._test = archive['test'][jax.process_index()]
    windows = self._train[0, 0]
    pair = (windows[:, :-1], windows[:, 1:])
    data = datasets.Dataset(
      'tokens',
      *pair,
      *pair,
      outputs=int(self._train.max()) + 1,
      clients=np.zeros(len(windows), np.int32),
      client_names=('all',),
    )
    self._model: Any = models.pretrained(data, source=source)
    self._like = jax.tree.map(
      lambda x: x.update(sharding=self._workers.replicated),
      jax.eval_shape(self._model.init, jax.random.key(0)),
    )
    self._test_loss = jax.jit(self._loss)
    self._compiled = functools.cache(self._compile)

  def _loss(self, params: optax.Params, windows: jax.Array) -> jax.Array:
    inputs = windows[:, :-1]
    return self._model.token_losses(params, inputs, windows[:, 1:]).mean()

  def _step(
    self, method: str, carry: PyTree, batches: jax.Array, learning_rate: float
  ) -> PyTree:
    """Takes a step with one model for all hosts, as DDP does."""
    params, state = carry
    tx = algorithm(method, learning_rate, self._workers)
    _, gradients = self._workers.value_and_grad(self._loss)(
      params, batches[:, 0, 0]
    )
    updates, state = tx.update(gradients, state, params)
    return optax.apply_updates(params, updates), state

  def _round(
    self, method: str, carry: PyTree, batches: jax.Array, learning_rate: float
  ) -> PyTree:
    """Takes a round of local steps with one model per host."""

    def of_host(carry, batches, learning_rate):
      tx = algorithm(method, learning_rate, self._workers)

      def step(carry, windows, **extra):
        params, state = carry
        gradients = jax.grad(self._loss)(params, windows)
        updates, state = tx.update(gradients, state, params, **extra)
        return (optax.apply_updates(params, updates), state), None

      return runtime.one_round(step)(carry, batches)[0]

    return self._workers.run(of_host, (carry, batches), (learning_rate,))

  def _compile(self, method: str) -> tuple[Callable, Callable]:
    """Returns a method's `init` and `advance`, which serve all learning rates."""
    tx = algorithm(method, 1.0, self._workers)

    def init(params):
      if method in MEANS:
        return params, tx.init(params)
      rows = self._workers.replicate(params)
      return rows, self._workers.init(tx, rows)

    advance = functools.partial(
      self._step if method in MEANS else self._round, method
    )
    return jax.jit(init), jax.jit(advance, donate_argnums=0)

  def start(self, method: str, learning_rate: float) -> None:
    self._carry: PyTree = ()  # Frees the previous run.
    self._learning_rate = np.float32(learning_rate)
    init, self._advance = self._compiled(method)
    model = self._model
    self._carry = init(
      initial.arrays(model.init, model.weights, seed=0, like=self._like)
    )

  def advance(self, first: int, steps: int) -> None:
    batches = self._workers.place_local(self._train[:, first : first + steps])
    self._carry = jax.block_until_ready(
      self._advance(self._carry, batches, self._learning_rate)
    )

  def test_loss(self) -> float:
    params = jax.tree.map(
      lambda x, like: x.addressable_data(0).reshape(like.shape),
      self._carry[0],
      self._like,
    )
    loss = self._test_loss(params, self._test)
    return float(multihost_utils.process_allgather(loss).mean())

  def barrier(self) -> None:
    multihost_utils.sync_global_devices('barrier')


if __name__ == '__main__':
  network_jax.connect()
  hosts.serve(_Trainer, answers=jax.process_index() == 0)
