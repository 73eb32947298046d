"""One host of `network_finetune` that trains with this library."""

from __future__ import annotations

import functools
from collections.abc import Callable

import jax
import numpy as np
import optax
from jax.experimental import multihost_utils

from experiments.benchmarks import hosts, network_jax, network_tasks
from jax_dsgd import compressors, memories, runtime, transforms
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


MEANS = network_tasks.MEANS | {'4 bits': _four_bits}


def algorithm(
  method: str, learning_rate: float
) -> optax.GradientTransformation:
  """Returns AdamW after a mean, or before it if the name begins with 'local'."""
  adamw = optax.adamw(learning_rate, weight_decay=0.01)
  mean = MEANS[method.removeprefix('local ')]('workers')
  if method in MEANS:
    return optax.chain(mean, adamw)
  outer = optax.chain(mean, optax.sgd(1.0))
  return transforms.local_steps(adamw, outer, PERIOD)


class _Trainer:
  """Implements `hosts.Trainer`."""

  def __init__(self, source: str, file: str):
    mesh = runtime.make_mesh(workers=jax.process_count())
    self._workers = runtime.on_mesh(mesh, 'workers')
    with np.load(file) as archive:
      self._train = archive['train'][self._workers.local]
      self._test = self._workers.place(archive['test'])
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
    self._model = models.pretrained(data, source=source)
    self._test_losses = self._workers.spmd(self._loss)
    self._compiled = functools.cache(self._compile)

  def _loss(self, params: optax.Params, windows: jax.Array) -> jax.Array:
    inputs = windows[:, :-1]
    return self._model.token_losses(params, inputs, windows[:, 1:]).mean()

  def _compile(self, method: str) -> Callable:
    """Returns a step, or a round of local steps, for any learning rate."""

    def advance(rows, batches, learning_rate):
      tx = algorithm(method, learning_rate)

      def step(rows, windows, **extra):
        params, state = rows
        gradients = jax.grad(self._loss)(params, windows)
        updates, state = tx.update(gradients, state, params, **extra)
        return (optax.apply_updates(params, updates), state), None

      if method in MEANS:
        return step(rows, batches[0])[0]
      return runtime.one_round(step)(rows, batches)[0]

    return jax.jit(self._workers.spmd(advance), donate_argnums=0)

  def start(self, method: str, learning_rate: float) -> None:
    workers = self._workers
    self._rows = None  # Frees the previous run.
    shapes = jax.eval_shape(self._model.init, jax.random.key(0))
    like = workers.place(jax.eval_shape(workers.replicate, shapes))
    params = initial.arrays(
      self._model.init, self._model.weights, seed=0, like=like
    )
    self._rows = params, workers.init(algorithm(method, learning_rate), params)
    self._learning_rate = workers.replicate(np.float32(learning_rate))
    self._advance = self._compiled(method)

  def advance(self, first: int, steps: int) -> None:
    batches = self._workers.place_local(self._train[:, first : first + steps])
    self._rows = jax.block_until_ready(
      self._advance(self._rows, batches, self._learning_rate)
    )

  def test_loss(self) -> float:
    return float(self._test_losses(self._rows[0], self._test).mean())

  def barrier(self) -> None:
    multihost_utils.sync_global_devices('barrier')


if __name__ == '__main__':
  network_jax.connect()
  hosts.serve(_Trainer, answers=jax.process_index() == 0)
