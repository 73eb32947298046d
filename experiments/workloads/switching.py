"""Switches between dense training and each call, halfway through the workload `ngram`.

The same command resumes.
"""

from __future__ import annotations

import argparse
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jax_dsgd as dsgd
from experiments import tables
from experiments.records import Column
from experiments.workloads import board, costs, training
from jax_dsgd.trainer.config.base import CALLS

NAME = 'workloads-switching'
WORKLOAD = board.TUNED.workloads['ngram']
_END = WORKLOAD.steps
_HALF = _END // 2
_SOON = _HALF + 16
_COLUMNS = (
  f'`from_dense`, step {_SOON}',
  f'`from_dense`, step {_END}',
  'The method throughout',
  'The method, then `to_dense`',
)
_task = functools.cache(lambda: WORKLOAD.task(''))


@functools.cache
def _trainer(entry: str) -> tuple[Any, Callable[..., Any]]:
  """Returns an optimizer, and a function that takes some steps with it."""
  rate = board.references()['ngram'].learning_rate
  tx: Any = WORKLOAD.optimizer(
    lambda i: rate * WORKLOAD.shape(jnp.divide(i + 0.5, _END))
  )

  def step(params, state, batch):
    updates, state = tx.update(
      jax.grad(_task().loss)(params, *batch), state, params
    )
    return optax.apply_updates(params, updates), state

  workers = dsgd.runtime.emulate(WORKLOAD.workers)
  if entry != 'dense':
    tx = workers.wrap_optimizer(
      getattr(dsgd, entry)(tx, axis_name=workers.axis_name)
    )
  compiled = jax.jit(step if entry == 'dense' else workers.wrap_step(step))

  def train(params, state, batches):
    for chosen in batches:
      params, state = compiled(
        params, state, [x[chosen] for x in _task().train]
      )
    return params, state

  return tx, train


def of_seed(entry: str, seed: int) -> list[float]:
  """Returns the cells of one seed."""
  task = _task()
  plain, dense = _trainer('dense')
  tx, train = _trainer(entry)
  shape = _END, WORKLOAD.batch_size
  batches = np.random.default_rng(seed).integers(len(task.train[0]), size=shape)
  start = task.init(jax.random.key(seed))
  params, state = dense(start, plain.init(start), batches[:_HALF])
  soon, end = (dense(params, state, batches[_HALF:x])[0] for x in (_SOON, _END))

  entered = params, dsgd.checkpoint.from_dense(tx, params, state)
  own = train(start, tx.init(start), batches[:_HALF])
  left = dsgd.checkpoint.to_dense(tx, *own, like=state)
  pairs = (
    (tx.mean_model(*train(*entered, batches[_HALF:_SOON])), soon),
    (tx.mean_model(*train(*entered, batches[_HALF:])), end),
    (tx.mean_model(*train(*own, batches[_HALF:])), end),
    (dense(*left, batches[_HALF:])[0], end),
  )
  return [
    float(task.loss(x, *task.test) - task.loss(y, *task.test)) for x, y in pairs
  ]


def program(entry: str) -> str:
  """Returns the hash of a call."""
  return training.program(WORKLOAD, getattr(dsgd, entry))


def main() -> None:
  """Measures the missing and stale rows."""
  board.run_rows(
    NAME,
    {x: program(x) for x in CALLS},
    lambda entry: np.transpose(
      [of_seed(entry, x) for x in costs.SEEDS]
    ).tolist(),
    command='python -m experiments.workloads.switching',
    seeds=costs.SEEDS,
    note='The test loss above that of dense training, in nats.',
    columns=[Column('Method'), *(Column(x, '', '.3f') for x in _COLUMNS)],
  )
  tables.main([str(tables.WORKLOADS)])


if __name__ == '__main__':
  argparse.ArgumentParser(description=__doc__).parse_known_args()
  main()
