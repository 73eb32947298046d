"""Every method runs across sites as it does emulated. `membership_test` changes them."""

import functools

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import actors, ledger
from jax_dsgd.actors._sites.learner import OfJob
from jax_dsgd.testing._problem import Quadratics
from tests.laws.algorithms_test import AXIS, ROWS, D, W, problem
from tests.laws.methods_test import METHODS, NON_IID

A, C = (x.astype(np.float32) for x in problem(3.0))
STEPS = 10


def loss(x, shards, key=None):
  difference = x - jnp.asarray(C)[shards[0]]
  return difference @ jnp.asarray(A)[shards[0]] @ difference / 2


def job_of(method):
  return actors.Job(
    method=method,
    params=jnp.linspace(-1, 1, D),
    loss=loss,
    read=lambda shard, step, examples: np.array([shard]),
    workers=W,
    batch_size=1,
  )


def emulated(job):
  history, _, state = Quadratics(W, job.params).trajectory(job.method, STEPS)
  return history[-1], state


def rows_across_sites(job):
  with actors.Sites(functools.partial(OfJob, job), actors.Emulated()) as sites:
    sites.start()
    sites.advance(STEPS)
    return sites.rows()


FIVE = {
  **METHODS,
  **{f'{name}_non_iid': method for name, method in NON_IID.items()},
  **{
    f'{name}_delay': functools.partial(METHODS[name], delay=1)
    for name in ('error_feedback', 'sign_momentum')
  },
  'non_iid_delay': functools.partial(NON_IID['error_feedback'], delay=1),
}


def example(name):
  if name.startswith('five_'):
    return FIVE[name.removeprefix('five_')](optax.adamw(0.05))
  row = ROWS[name]
  return row.make(min(row.rate, 0.05), axis_name=AXIS, **row.in_short)


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', [*ROWS, *(f'five_{x}' for x in FIVE)])
def test_a_method_gives_the_emulated_numbers_through_the_cut(name):
  job = job_of(example(name))
  x, state = emulated(job)
  rows = rows_across_sites(job)
  assert np.linalg.norm(x - job.params[None]) > 1e-3
  assert np.linalg.norm(rows['params'] - x) <= 1e-6 * np.linalg.norm(x)
  np.testing.assert_array_equal(
    ledger.bytes_on_link(rows['state']), ledger.bytes_on_link(state)
  )
