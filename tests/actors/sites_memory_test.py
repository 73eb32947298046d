"""A step overwrites the site's row on the device, and nothing else."""

from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import collectives, runtime, transforms
from jax_dsgd._internal.optimizers.branches import run_if
from tests.actors import sites_memory
from tests.actors.sites_test import AXIS, SHAPE, job_of, loss, read, train


@pytest.mark.slow
@pytest.mark.parametrize(
  ('name', 'most'), [('error_feedback', 9.5), ('local_steps', 11.5)]
)
def test_the_device_holds_eleven_models_and_the_host_one_row(name, most):
  method = getattr(dsgd, name)(optax.adamw(1e-3), **AXIS)
  found = sites_memory.peaks(method, size=256, leaves=24)
  assert found['state'] < found['device'] < most
  assert found['host'] < found['state'] + 0.5
  # The base of a download has three models at most.
  assert found['joining'] < found['state'] + 3.5


class Aliases(NamedTuple):
  count: Any
  first: Any
  second: Any
  third: Any

  coupled = ()


def with_aliases(period, constant):
  """Its state repeats the parameters, an update, a constant and itself."""

  def init(params):
    constants = {'a': constant, 'b': constant}
    return Aliases(jnp.zeros((), int), params, params, constants)

  def update(grads, state, params):
    count, *trees = state

    def mix(carry):
      first, second, third = carry
      total = optax.tree.add(first, second, third, params)
      mean = collectives.mean(optax.tree.scale(0.25, total), 'workers')
      return mean, mean, {'a': constant, 'b': params['b']}

    is_due = True if period == 1 else count % period == 0
    trees = run_if(is_due, mix, tuple(trees))
    trees = run_if(count % 3 == 1, lambda x: (params, x[1], x[1]), trees)
    step = optax.tree.scale(-0.05, optax.tree.add(grads, *trees))
    return step, Aliases(count + 1, *trees)

  return optax.GradientTransformation(init, update)


@pytest.mark.parametrize('shards', [1, 2])
@pytest.mark.parametrize('period', [1, 2])
def test_arrays_that_occur_twice_or_belong_to_the_user_are_not_overwritten(
  period, shards
):
  constant = jnp.full(SHAPE, 0.25)
  job = job_of(with_aliases(period, constant), 2)
  run = train(job, 7, shards=shards)
  assert (constant == 0.25).all() and (job.params['a'] == 0.5).all()

  workers = runtime.emulate(2)
  x = workers.replicate(jax.tree.map(jnp.asarray, job.params))
  state = workers.init(job.method, x)

  @jax.jit
  @workers.spmd
  def step(x, state, batch):
    updates, state = job.method.update(jax.grad(loss)(x, batch, None), state, x)
    return optax.apply_updates(x, updates), state

  for i in range(7):
    x, state = step(x, state, np.stack([read(site, i, 2) for site in (0, 1)]))
  chex.assert_trees_all_close(run.params, runtime.average(x), atol=1e-5)


def test_a_step_that_is_rolled_back_leaves_no_trace():
  adam = optax.chain(transforms.mean_over(**AXIS), optax.adam(0.1))
  job = job_of(adam, takeover=True)
  disturbed = train(job, 8, [(2, 3, 5), (0, 6, 7)])
  chex.assert_trees_all_close(disturbed.params, train(job, 8).params, atol=1e-5)
