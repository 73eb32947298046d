"""The programs of jax_dsgd in this benchmark. The arguments are a name and a JSON object."""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jax_dsgd as dsgd
from experiments.benchmarks.own_loop import task

PAYLOAD = 100_000_000  # bytes
JOB_ROUNDS = 8  # between two of its log steps


def loss_of(params: Any, batch: jax.Array, key: Any = None) -> jax.Array:
  """Returns the mean cross entropy."""
  table, *hidden, last = params
  x = table[batch[:, :-1]].reshape(len(batch), -1)
  for matrix in hidden:
    x = jax.nn.relu(x @ matrix)
  return optax.softmax_cross_entropy_with_integer_labels(
    x @ last, batch[:, -1]
  ).mean()


def _method(period: int) -> optax.GradientTransformation:
  adam = optax.adam(task.LEARNING_RATE)
  return dsgd.local_steps(adam, axis_name='workers', period=period)


def loop(address: str, site: int, period: int) -> None:
  """Races to the target."""
  workers = dsgd.runtime.across_sites(address, site=site, count=task.SITES)
  tx, data = workers.wrap_optimizer(_method(period)), task.Data()

  @workers.wrap_step(local_statistics=True, donate=('params', 'state'))
  def step(params, state, batch):
    loss, grads = jax.value_and_grad(loss_of)(params, batch)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state, loss

  params = jax.device_put(task.first_weights())
  state, evaluate = tx.init(params), jax.jit(loss_of)

  def train(i):
    nonlocal params, state
    params, state, _ = step(
      params, state, workers.place_local(data.read(site, i))
    )

  steps = workers.steps(task.MOST_STEPS)
  task.race(steps, period, train, lambda: float(evaluate(params, data.test)))


def job(address: str, resources: Any, period: int) -> None:
  """Times the rounds of the same training as a `Job`."""
  described = dsgd.actors.Job(
    method=_method(period),
    params=task.first_weights(),
    loss=loss_of,
    read=task.Data().read,
    workers=task.SITES,
    batch_size=task.BATCH,
  )
  ends = []

  def on_log(_):
    ends.append(time.perf_counter())
    if len(ends) == 2:
      task.report(round=np.diff(ends).mean() / JOB_ROUNDS)

  steps = period * JOB_ROUNDS
  records = dsgd.actors.Records(
    log_every=steps, eval_every=10**6, on_log=on_log
  )
  with dsgd.actors.Ray(address, resources=resources) as pool:
    dsgd.actors.train_across_sites(
      described, steps=10**6, pool=pool, records=records
    )


def payload(address: str, site: int) -> None:
  """Times dense steps of two sites, which send each other their whole gradient."""
  workers = dsgd.runtime.across_sites(address, site=site, count=2)
  tx = workers.wrap_optimizer(
    dsgd.algorithms.allreduce_sgd(0.1, axis_name='workers')
  )

  @workers.wrap_step(donate='x')
  def step(x, state, batch):
    grads = jax.grad(lambda x: jnp.sum(x**2) * batch.mean())(x)
    updates, state = tx.update(grads, state, x)
    return x + updates, state

  x = jnp.asarray(np.random.default_rng(0).random(PAYLOAD // 4, np.float32))
  state, ends = tx.init(x), []
  for i in workers.steps(100):
    x, state = step(x, state, np.ones(2))
    ends.append(time.perf_counter())
    if i == 2:
      task.report(step=np.median(np.diff(ends)))


if __name__ == '__main__':
  globals()[sys.argv[1]](**json.loads(sys.argv[2]))
