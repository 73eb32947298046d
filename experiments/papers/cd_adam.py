"""CD-Adam against AMSGrad, on logistic regression and on a small transformer.

The code of arXiv 2111.00705, github.com/jinghuichen/CD-Adam (055733a), differs from
`algorithms.cd_adam` in two details: it corrects the bias of the moments, and has
one scale for the whole model. Both are tried here. The regression has 20 workers
with full batches of a9a, and the nonconvex penalty 0.1 sum x^2 / (1 + x^2).
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from experiments.benchmarks import reporting
from experiments.papers import emulation, study, tasks
from experiments.papers.emulation import AXIS
from experiments.records import Column
from jax_dsgd import algorithms, compressors, memories, runtime, transforms
from jax_dsgd.trainer.data import splits

SEEDS = (0, 1, 2)
STEPS = 1500
_ROUNDING = 1e-6  # Tuning does not tell smaller gradient norms apart.


def _corrected(learning_rate: Any) -> Any:
  """CD-Adam with bias correction."""
  signs, memory = compressors.scaled_sign(), memories.reference()
  return optax.chain(
    transforms.compressed_mean(signs, memory=memory, **AXIS),
    transforms.recompress(signs, memory=memory),
    optax.amsgrad(learning_rate, b2=0.99),
  )


_cd_adam = functools.partial(algorithms.cd_adam, **AXIS)
METHODS: dict[str, Callable[[Any], Any]] = {
  'AMSGrad': functools.partial(_cd_adam, compressor=compressors.identity()),
  'CD-Adam': _cd_adam,
  'with bias correction': _corrected,
  'with one scale': lambda x: optax.flatten(_cd_adam(x)),
  'with both': lambda x: optax.flatten(_corrected(x)),
}
_ON_ONE_VECTOR = {
  'with one scale': 'CD-Adam',
  'with both': 'with bias correction',
}


@functools.cache
def _regression(name: str) -> Callable[..., jax.Array]:
  """Returns `(examples by worker, learning rate) -> gradient norm after each step`."""

  def loss(x, signed):
    return tasks.logistic_loss(x, signed) + 0.1 * jnp.sum(x**2 / (1 + x**2))

  @jax.jit
  def norms(data, learning_rate):
    tx = METHODS[name](learning_rate)

    def train(signed):
      def step(row, _):
        x, state = row
        gradient = jax.grad(loss)(x, signed)
        updates, state = tx.update(gradient, state, x)
        return (x + updates, state), gradient

      x = jnp.zeros(signed.shape[1])
      return jax.lax.scan(step, (x, tx.init(x)), length=500)[1]

    gradients = runtime.emulate(len(data), **AXIS).spmd(train)(data)
    return jnp.linalg.norm(gradients.mean(0), axis=1)

  return norms


@study.kept
def regress(name: str, _: int, learning_rate: float) -> study.Metrics:
  """Returns the mean gradient norm of the last 50 steps; nothing in it is random."""
  signed = tasks.signed_examples('a9a')
  data = signed[: len(signed) // 20 * 20].reshape(20, -1, signed.shape[1])
  norm = float(_regression(name)(data, learning_rate)[-50:].mean())
  return {'norm': norm, 'score': max(norm, _ROUNDING)}


@functools.cache
def _workers(name: str) -> emulation.Emulation:
  def method(learning_rate):
    return METHODS[name](emulation.cosine(learning_rate, STEPS))

  return emulation.Emulation(tasks.shakespeare(32), method, 8)


@study.kept
def run(name: str, seed: int, learning_rate: float) -> study.Metrics:
  """Returns the metrics of the transformer, whose workers have roles of their own."""
  workers = _workers(name)
  parts = splits.by_client(workers.task.dataset, 8, seed=seed)
  indices = emulation.batches(parts, STEPS, 2, seed)
  params = workers.train(indices, seed, learning_rate=learning_rate)
  return workers.task.test_metrics(params)


def table() -> study.Table:
  """Returns both results of each variant, with tuned learning rates."""
  rows = []
  for name in METHODS:
    start = {'learning_rate': 0.004}
    # A single vector has one scale anyway.
    alike = _ON_ONE_VECTOR.get(name, name)
    convex = study.tuned(regress, alike, start=start, by='score')
    norm = regress(alike, study.TUNING_SEED, **convex)['norm']
    values = study.tuned(run, name, start=start, by='test_loss')
    runs = study.by_seed(run, name, seeds=SEEDS, **values)
    rows.append(
      {
        'Method': name,
        Column('a9a: gradient norm', '', '.6f'): norm,
        Column('Transformer: test loss', '', '.3f'): runs['test_loss'],
        reporting.Detail('Tuned on a9a'): study.text(convex),
        study.TUNED: study.text(values),
      }
    )
  note = 'The regression takes 500 steps, and the transformer 1,500.'
  return study.Table(rows, note, SEEDS, needs_data=True)
