"""Audits the README's step with each call, on eight devices."""

from __future__ import annotations

import argparse

import jax
import jax.numpy as jnp
import optax

import jax_dsgd as dsgd
from experiments import programs, tables
from experiments.records import Column
from experiments.workloads import board
from jax_dsgd.trainer.config.base import CALLS

NAME = 'workloads-savings'
WORKERS = 8


def _method(entry: str) -> optax.GradientTransformation:
  adamw = optax.adamw(optax.cosine_decay_schedule(0.03, 400))
  return getattr(dsgd, entry)(adamw, axis_name=programs.AXIS)


def of_entry(entry: str) -> float:
  """Returns the saving over a dense all-reduce in float32."""
  mesh = dsgd.runtime.make_mesh(workers=WORKERS)
  workers = dsgd.runtime.on_mesh(mesh, programs.AXIS)
  tx = workers.wrap_optimizer(_method(entry))

  @jax.jit
  @workers.wrap_step
  def step(params, state, batch):
    x, y = batch
    loss, grads = jax.value_and_grad(lambda w: ((x @ w - y) ** 2).mean())(
      params
    )
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state, loss

  params = jnp.zeros((100, 100))
  batch = (jnp.ones((4096, 100)),) * 2
  saving = dsgd.audit(step, params, tx.init(params), batch).saving
  assert saving is not None
  return saving


def program(entry: str) -> str:
  """Returns the hash of a call under the wrappers."""
  return programs.of_wrapped_step(_method(entry), WORKERS)


def main() -> None:
  """Audits the missing and stale rows."""
  jax.config.update('jax_num_cpu_devices', WORKERS)
  board.run_rows(
    NAME,
    {x: program(x) for x in CALLS},
    lambda entry: [of_entry(entry)],
    command='python -m experiments.workloads.savings',
    seeds=(),
    note='Counted by `audit` in the compiled step.',
    columns=[Column('Method'), Column('Times fewer bytes', '', '.0f')],
  )
  tables.main([str(tables.WORKLOADS)])


if __name__ == '__main__':
  argparse.ArgumentParser(description=__doc__).parse_known_args()
  main()
