"""Every named method computes on actors what it computes compiled, or raises one line."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import actors, algorithms, clusters, simulation
from tests.laws.algorithms_test import AXIS, ROWS, WORKERS, D, W, problem

A, C = (x.astype(np.float32) for x in problem(3.0))
RUN = """allreduce_sgd d_qsgd diloco distributed_sign_momentum fed_avg fed_opt fed_prox lagg_a
local_sgd lopt_a lsgd majority_vote mm_psgd muloco prague_sgd scaled_momentum_sgd slow_mo
wagma_sgd""".split()


def loss(x, shards, key=None):
  difference = x - jnp.asarray(C)[shards[0]]
  return difference @ jnp.asarray(A)[shards[0]] @ difference / 2


@pytest.mark.filterwarnings('ignore:on actors, workers send dense')
@pytest.mark.sampled
@pytest.mark.parametrize('name', ROWS)
def test_a_method_gives_the_compiled_numbers_or_raises(name):
  # The row of prague_sgd sets `control` itself.
  make = algorithms.prague_sgd if name == 'prague_sgd' else ROWS[name].make
  tx = make(0.05, axis_name=AXIS)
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

  if name not in RUN:
    with pytest.raises(ValueError, match='on actors') as error:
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
