"""One small job for each system that runs on actors."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import (
  actors,
  algorithms,
  clusters,
  servers,
  simulation,
  topologies,
)

AXIS = {'axis_name': 'workers'}
BATCH = 8
PARAMS = {'w': np.ones((3, 2), np.float32), 'b': np.zeros((1, 2), np.float32)}
SGD = algorithms.allreduce_sgd(0.05, momentum=0.5, **AXIS)
PRAGUE = algorithms.prague_sgd(0.05, momentum=0.5, **AXIS)
WAGMA = algorithms.wagma_sgd(
  0.05, topologies.one_peer_hypercube(4), group_size=2, period=5, **AXIS
)
PUSHED = servers.async_sgd(0.02, staleness_power=0.5)
LOCAL = servers.async_local_sgd(optax.adam(0.01), 4)

SYSTEMS = {
  'prague': (PRAGUE, simulation.group_generator(2, threshold=2)),
  'prague_unfiltered': (PRAGUE, simulation.group_generator(3)),
  'static_groups': (
    PRAGUE,
    simulation.static_groups(
      [[0, 0, 1, 1]] * 2 + [[0, 1, 0, 1], [0, 0, -1, 0]]
    ),
  ),
  'wagma': (WAGMA, simulation.wait_avoiding_groups(2, 5, grace=0.2)),
  'bulk': (SGD, simulation.bulk()),
  'fastest': (SGD, simulation.fastest(2)),
  'adaptive_fastest': (
    SGD,
    simulation.adaptive_fastest(
      [4, 8], error=1, floor=2, contraction=0.2, draws=20
    ),
  ),
  'elastic_norm': (SGD, simulation.elastic_norm(0.5)),
  'elastic_variance': (SGD, simulation.elastic_variance(1.2)),
  'dynamic_batching': (SGD, simulation.dynamic_batching(32, least=4, most=10)),
  'aw_psp': (
    algorithms.fed_avg(0.05, 3, examples=[1, 2, 3, 4], momentum=0.5, **AXIS),
    simulation.availability_weighted(2),
  ),
  'sampled_fed_prox': (
    algorithms.fed_prox(0.05, 3, strength=1.0, **AXIS),
    simulation.availability_weighted(2, score=simulation.at_random),
  ),
  'quorum': (
    algorithms.decoupled_diloco(optax.adam(0.01), 6, fragments=None, **AXIS),
    simulation.quorum(2, grace=1.5),
  ),
  'asp': (servers.dgs(0.02, 0.5), simulation.asp()),
  'bsp': (PUSHED, simulation.bsp()),
  'ssp': (PUSHED, simulation.ssp(2)),
  'psp': (servers.dc_asgd(0.02, strength=0.1), simulation.psp(1)),
  'hogbatch': (
    PUSHED,
    simulation.adaptive_hogbatch([8] * 4, least=[4] * 4, most=[9] * 4),
  ),
  'dylu': (LOCAL, simulation.dynamic_local_updates(3, least=2)),
  'dylu_grace': (
    LOCAL,
    simulation.dynamic_local_updates(3, least=2, grace=0.4, pinned=True),
  ),
  'fragments': (
    servers.async_decoupled_diloco(optax.sgd(0.05), 4, fragments=2, quorum=2),
    simulation.asp(),
  ),
}


def cluster(workers=4, seconds=1.0, **options):
  law = clusters.log_normal(seconds, 0.3)
  return clusters.with_stragglers(
    workers, fraction=1 / workers, factor=3, law=law, **options
  )


def example(shard, step, rows, xp=np):
  x = xp.sin(1.0 + 7 * shard + step + rows[:, None] * xp.arange(1, 4)[None])
  return x.astype('float32'), (x[:, :2] + shard).astype('float32')


def read(shard, step, examples):
  return example(shard, step, np.arange(examples))


def errors(params, batch):
  x, y = batch
  return jnp.sum((x @ params['w'] + params['b'] - y) ** 2, axis=1)


def loss(params, batch, key):
  return errors(params, batch).mean()


def gradient(params, work):
  """The same problem for the compiled replays of `simulation`."""
  rows = jnp.arange(16)
  batch = example(work.shard, work.count, rows, jnp)
  return jax.grad(lambda x: errors(x, batch).mean(where=rows < work.examples))(
    params
  )


def job(method, **fields):
  base = {'params': PARAMS, 'loss': loss, 'read': read, 'workers': 4}
  return actors.Job(method=method, batch_size=BATCH, **base | fields)
