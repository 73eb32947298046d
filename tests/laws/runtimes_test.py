"""The laws behind the table of runtimes, with AdamW wherever a method takes an optimizer.

Plain SGD has no state, and so runs where other optimizers raise.
"""

import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd
from jax_dsgd import actors, algorithms, clusters, simulation
from tests.laws import membership_test, sites_test
from tests.laws.algorithms_test import AXIS, ROWS, WORKERS, D, W
from tests.laws.membership_test import elastic  # noqa: F401, a fixture
from tests.laws.sites_test import loss

FIVE = [
  f'jax_dsgd.{name}'
  for name in jax_dsgd.__all__
  if callable(getattr(jax_dsgd, name))
  and name not in ('audit', 'diagnostics', 'verify')
]
AROUND_ADAMW = FIVE + [
  name
  for name in ROWS
  if 'inner' in inspect.signature(getattr(algorithms, name)).parameters
]
UNDER_A_POLICY = """allreduce_sgd d_qsgd diloco distributed_sign_momentum fed_avg fed_opt fed_prox
lagg_a local_sgd lopt_a lsgd majority_vote_of_sgd mm_psgd muloco prague_sgd scaled_momentum_sgd
slow_mo wagma_sgd""".split()


def example(name):
  """One of the five methods, or an algorithm with the arguments of its row."""
  if name in FIVE:
    method = getattr(jax_dsgd, name.removeprefix('jax_dsgd.'))
    return method(optax.adamw(0.05), axis_name=AXIS)
  if name == 'prague_sgd':  # Its row sets `control` itself.
    return algorithms.prague_sgd(0.05, axis_name=AXIS)
  if name == 'majority_vote_of_sgd':
    vote = jax_dsgd.transforms.vote_majority(axis_name=AXIS)
    return optax.chain(vote, optax.sgd(0.05))
  if name not in AROUND_ADAMW:
    return ROWS[name].make(0.05, axis_name=AXIS)
  return around_adamw(name, **getattr(ROWS[name].make, 'keywords', {}))


def around_adamw(name, **arguments):
  make = getattr(algorithms, name)
  if 'learning_rate' in inspect.signature(make).parameters:
    make = functools.partial(make, learning_rate=0.05)
  return make(optax.adamw(0.05), axis_name=AXIS, **arguments)


@pytest.mark.filterwarnings('ignore:on actors, workers send dense')
@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', [*FIVE, *ROWS, 'majority_vote_of_sgd'])
def test_under_a_policy_a_method_gives_the_compiled_numbers_or_raises(name):
  tx = example(name)
  job = actors.Job(
    method=tx,
    params=jnp.ones(D),
    loss=loss,
    read=lambda shard, step, examples: np.array([shard]),
    workers=W,
    batch_size=1,
  )

  def train():
    return actors.train(
      job,
      None if name == 'wagma_sgd' else simulation.fastest(6),
      steps=6,
      pool=actors.Emulated(),
      cluster=clusters.uniform(W, law=clusters.log_normal(1, 0.3)),
    )

  if name not in UNDER_A_POLICY:
    remedy = '^under a policy, .*; remove the policy, to run across sites'
    with pytest.raises(ValueError, match=remedy) as error:
      train()
    # `match` also sees the note that JAX may add about its traceback.
    assert '\n' not in str(error.value)
    return
  run = train()
  rows, _, _ = simulation.replay_rounds(
    run.trace,
    tx,
    lambda x, work: jax.grad(loss)(x, [work.shard]),
    job.params,
    WORKERS,
  )
  np.testing.assert_allclose(run.params, rows.mean(0), atol=2e-5)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', AROUND_ADAMW)
def test_across_sites_a_method_gives_the_emulated_numbers(name):
  job = sites_test.job_of(example(name))
  expected, _ = sites_test.emulated(job)
  params = sites_test.rows_across_sites(job)['params']
  assert np.linalg.norm(expected - job.params[None]) > 1e-3
  assert np.linalg.norm(params - expected) <= 1e-6 * np.linalg.norm(expected)


@pytest.mark.sampled
@pytest.mark.parametrize('name', AROUND_ADAMW)
def test_elastic_steps_takes_the_state_of_a_method_or_raises(name, elastic):  # noqa: F811
  rows = jnp.ones((W, D))
  state = WORKERS.spmd(example(name).init)(rows)

  def build(workers):
    own = jax.tree.map(lambda x: x[: workers.count], (rows, state))
    return workers.place(own), lambda number, rows: (rows, None)

  script = membership_test.ALL, membership_test.HALF
  if name in membership_test.REFUSED:
    with pytest.raises(ValueError, match=membership_test.REFUSED[name]):
      elastic(build, *script)
  else:
    params, _ = elastic(build, *script)[-1]
    np.testing.assert_array_equal(params, rows[: W // 2])
