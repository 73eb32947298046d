"""CD-Adam against AMSGrad and error feedback, at equal bits and at equal steps.

arXiv 2111.00705 claims fewer bits than AMSGrad, at the same order of steps. Its code,
github.com/jinghuichen/CD-Adam (055733a), differs from `algorithms.cd_adam` in two
details: it corrects the bias of the moments, and has one scale for the whole model.
Our last method has both, but `optax.amsgrad` takes the maximum of the second moment
after the correction, and their code before it.
The regression has 20 workers with full batches of a9a, and the nonconvex penalty
0.1 sum x^2 / (1 + x^2).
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
from jax_dsgd import (
  algorithms,
  compressors,
  ledger,
  memories,
  runtime,
  simulation,
  transforms,
)
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data import splits

SEEDS = (0, 1, 2)
REGRESSION_STEPS = 500
TRANSFORMER_STEPS = 1500
_ROUNDING = 1e-6  # Tuning does not tell smaller gradient norms apart.


def _signs_both_ways(memory: memories.Memory, learning_rate: Any) -> Any:
  """AMSGrad with bias correction, on a mean that is compressed in both directions."""
  signs = compressors.scaled_sign()
  return optax.chain(
    transforms.compressed_mean(signs, memory=memory, **AXIS),
    transforms.recompress(signs, memory=memory),
    optax.amsgrad(learning_rate, b2=0.99),
  )


_cd_adam = functools.partial(algorithms.cd_adam, **AXIS)
METHODS: dict[str, Callable[[Any], Any]] = {
  'AMSGrad': functools.partial(_cd_adam, compressor=compressors.identity()),
  'error feedback': functools.partial(_signs_both_ways, memories.residual()),
  'CD-Adam': _cd_adam,
  'CD-Adam with bias correction': lambda x: optax.flatten(
    _signs_both_ways(memories.reference(), x)
  ),
}


def steps_at_equal_bits(steps: int, params: PyTree) -> int:
  """Returns the dense steps that upload as much as `steps` steps of CD-Adam."""
  workers = runtime.emulate(2, **AXIS)
  nbytes = simulation.message_bytes(_cd_adam(0.1), params, workers)
  return round(steps * nbytes / ledger.payload_bytes(params))


@functools.cache
def _regression(name: str, steps: int) -> Callable[..., jax.Array]:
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
      return jax.lax.scan(step, (x, tx.init(x)), length=steps)[1]

    gradients = runtime.emulate(len(data), **AXIS).spmd(train)(data)
    return jnp.linalg.norm(gradients.mean(0), axis=1)

  return norms


@study.kept
def regress(
  name: str, steps: int, _: int, learning_rate: float
) -> study.Metrics:
  """Returns the mean gradient norm of the last tenth of the steps; nothing is random."""
  signed = tasks.signed_examples('a9a')
  data = signed[: len(signed) // 20 * 20].reshape(20, -1, signed.shape[1])
  norms = _regression(name, steps)(data, learning_rate)
  norm = float(norms[-(steps // 10) :].mean())
  return {'norm': norm, 'score': max(norm, _ROUNDING)}


@functools.cache
def _workers(name: str, steps: int) -> emulation.Emulation:
  def method(learning_rate):
    return METHODS[name](emulation.cosine(learning_rate, steps))

  return emulation.Emulation(tasks.shakespeare(32), method, 8)


@study.kept
def run(
  name: str, steps: int, seed: int, learning_rate: float
) -> study.Metrics:
  """Returns the metrics of the transformer, whose workers have roles of their own."""
  workers = _workers(name, steps)
  parts = splits.by_client(workers.task.dataset, 8, seed=seed)
  indices = emulation.batches(parts, steps, 2, seed)
  params = workers.train(indices, seed, learning_rate=learning_rate)
  return workers.task.test_metrics(params)


def table() -> study.Table:
  """Returns both results of each method, with learning rates tuned for each length."""
  weights = jnp.zeros(tasks.signed_examples('a9a').shape[1])
  transformer = tasks.shakespeare(32).init(jax.random.key(0))
  full = REGRESSION_STEPS, TRANSFORMER_STEPS
  short = tuple(map(steps_at_equal_bits, full, (weights, transformer)))
  settings = [
    ('AMSGrad, equal steps', 'AMSGrad', full),
    ('AMSGrad, equal bits', 'AMSGrad', short),
    *((name, name, full) for name in METHODS if name != 'AMSGrad'),
  ]

  rows = []
  start = {'learning_rate': 0.004}
  for label, name, (convex_steps, steps) in settings:
    convex = study.tuned(regress, name, convex_steps, start=start, by='score')
    norm = regress(name, convex_steps, study.TUNING_SEED, **convex)['norm']
    values = study.tuned(run, name, steps, start=start, by='test_loss')
    runs = study.by_seed(run, name, steps, seeds=SEEDS, **values)
    rows.append(
      {
        'Method': label,
        Column('a9a: steps', '', ',.0f'): convex_steps,
        Column('a9a: gradient norm', '', '.6f'): norm,
        Column('Transformer: steps', '', ',.0f'): steps,
        Column('Transformer: test loss', '', '.3f'): runs['test_loss'],
        reporting.Detail('Tuned on a9a'): study.text(convex),
        study.TUNED: study.text(values),
      }
    )
  note = 'All rows but the first upload about the same number of bits.'
  return study.Table(rows, note, SEEDS, needs_data=True)
