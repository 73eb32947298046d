"""Our algorithms give the results of their authors' programs.

`authors.npz` holds our inputs, and what the authors' programs computed from them.
`authors.json` says, for each system, which code ran, what was replaced, and the largest
difference that we measured. experiments/papers/README.md explains where the two sides differ,
and so why some settings here are not the defaults.

Each case is a function that returns our version of the stored array of its name. Its
argument `factor` changes one constant or input of the method, and is 1 in the comparison.
"""

import dataclasses
import functools
import json
import math
import pathlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  clusters,
  compressors,
  ledger,
  memories,
  parallel,
  planning,
  runtime,
  servers,
  simulation,
  topologies,
  transforms,
)

HERE = pathlib.Path(__file__).parent
SOURCES = json.loads((HERE / 'authors.json').read_text())
# Other processors and versions of XLA round differently.
BOUNDS = {
  name: 3 * source['difference'] + 1e-6
  for source in SOURCES
  for name in source['results']
}
with np.load(HERE / 'authors.npz') as file:
  DATA = dict(file)

W = 8
LR = 0.02
PERIOD = 4
AXIS = {'axis_name': 'workers'}
X0 = DATA['x0']
CASES = {}


def case(function):
  CASES[function.__name__] = function
  return function


def unflatten(x):
  """Splits the 24 parameters into two matrices and a vector."""
  return [x[:12].reshape(3, 4), x[12:20].reshape(4, 2), x[20:]]


def flatten(params):
  return jnp.concatenate([x.ravel() for x in jax.tree.leaves(params)])


def gradient(params, worker, noise):
  """Returns a_w (x - c_w) + noise, in the structure of `params`."""
  curvature = jnp.asarray(DATA['a'])[worker]
  optimum = jnp.asarray(DATA['c'])[worker]
  flat = curvature * (flatten(params) - optimum) + noise
  return unflatten(flat) if isinstance(params, list) else flat


def train(tx, params, noise=DATA['noise'], state=None):
  """Returns the iterates [steps, W, 24], and the last state."""
  tx = optax.with_extra_args_support(tx)

  def run(worker, noise, state):
    def step(carry, noise):
      params, state = carry
      gradients, grad_fn = transforms.gradients_of(
        lambda x: gradient(x, worker, noise), params
      )
      updates, state = tx.update(gradients, state, params, grad_fn=grad_fn)
      params = optax.apply_updates(params, updates)
      return (params, state), flatten(params)

    state = tx.init(params) if state is None else state
    (_, state), iterates = jax.lax.scan(step, (params, state), noise)
    return iterates, state

  iterates, state = jax.jit(runtime.emulate(W).spmd(run))(
    np.arange(W), noise.swapaxes(0, 1), state
  )
  return np.swapaxes(iterates, 0, 1), state


def local_models(tx):
  """Returns the iterates of all workers, [steps, W, 24]."""
  return train(tx, X0)[0]


def shared_model(tx, params):
  """Returns the iterates of the first worker, [steps, 24]."""
  return train(tx, params)[0][:, 0]


# Gossip


def on_ring(algorithm, factor):
  tx = algorithm(LR, topologies.ring(W), momentum=0.9 * factor, **AXIS)
  return local_models(optax.chain(optax.add_decayed_weights(0.001), tx))


for _name in ('momentum_tracking', 'qg_dsgdm', 'decent_lam', 'dsgd'):
  CASES[_name] = functools.partial(on_ring, getattr(algorithms, _name))


# Local steps


@case
def overlap_local_sgd(factor):
  return local_models(
    algorithms.overlap_local_sgd(LR, PERIOD, pull=0.6 * factor, **AXIS)
  )


@case
def distributed_sign_momentum(factor):
  inner = optax.adamw(LR, weight_decay=0.1)
  return local_models(
    algorithms.distributed_sign_momentum(
      inner, LR, PERIOD, weight_decay=0.1 * factor, **AXIS
    )
  )


@case
def no_loco(factor):
  def matching(pairs):
    partner = np.zeros(W, int)
    partner[pairs] = pairs[:, ::-1]
    half = np.full(W, 0.5)
    return topologies.Round(half, partner[None], half[None])

  pairs = topologies.Topology('pairs', tuple(map(matching, DATA['pairs'])))
  return local_models(
    algorithms.no_loco(
      optax.adam(LR), pairs, PERIOD, outer_momentum=0.5 * factor, **AXIS
    )
  )


def after_each_round(algorithm, factor):
  tx = algorithm(LR * factor, PERIOD, theta=algorithm.__name__, **AXIS)
  return shared_model(tx, unflatten(X0))[PERIOD - 1 :: PERIOD]


CASES['lopt_a'] = functools.partial(after_each_round, algorithms.lopt_a)
CASES['lagg_a'] = functools.partial(after_each_round, algorithms.lagg_a)


# Compression


@case
def topk_sgd(factor):
  tx = algorithms.topk_sgd(LR * factor, 0.25, **AXIS)
  return shared_model(tx, unflatten(X0))


@functools.cache
def run_sasg(factor):
  """Returns the iterates, and the number of uploads."""
  # With D = 10, all of their workers upload in the first 10 steps. Then their
  # rule sums the last 9 steps.
  method = functools.partial(algorithms.sasg, LR, 0.25, window=9, **AXIS)
  noise = DATA['noise']
  early, early_state = train(method(weight=0.0), unflatten(X0), noise[:10])
  lazy = method(weight=factor * W / (2 * LR))
  late, state = train(lazy, unflatten(early[-1, 0]), noise[10:], early_state)
  upload_bytes = np.mean(ledger.bytes_sent(early_state)) / 10
  uploads = np.sum(ledger.bytes_sent(state)) / upload_bytes
  return np.concatenate([early, late])[:, 0], uploads


@case
def sasg(factor):
  return run_sasg(factor)[0]


def test_sasg_uploads_as_often_as_theirs():
  assert run_sasg(1.0)[1] == DATA['sasg_uploads'].sum() < 48 * W / 2


def step_ahead(compressor, params, **options):
  tx = algorithms.saef_sgd(
    LR,
    compressor,
    momentum=0.9,
    server_compressor=compressor,
    **options,
    **AXIS,
  )
  decay = optax.add_decayed_weights(5e-4)
  return shared_model(transforms.transform_gradients(decay, tx), params)


@case
def saef_signs(factor):
  # One leaf, since their code has one scale for the whole model.
  signs = compressors.scaled_sign()
  return step_ahead(signs, np.zeros_like(X0), step_ahead=factor)


@case
def saef_top_k(factor):
  params = unflatten(np.zeros_like(X0))
  top_k = compressors.top_k(0.25)
  return step_ahead(top_k, params, step_ahead=factor, average_every=5)


def run_cd_adam(params, factor):
  def learning_rate(count):
    """Their two decays, and their correction of the bias of both moments."""
    t = count + 1
    decay = jnp.select([t < 24, t < 36], [1.0, 0.1], 0.01)
    return LR * decay * jnp.sqrt(1 - 0.99**t) / (1 - 0.9**t)

  tx = algorithms.cd_adam(learning_rate, b1=0.9 * factor, **AXIS)
  return shared_model(tx, params)[:47]


CASES['cd_adam'] = functools.partial(run_cd_adam, X0)
CASES['cd_adam_by_leaf'] = functools.partial(run_cd_adam, unflatten(X0))


def received_activations(activations, bits):
  """Returns what the second stage receives, [epochs, batches, 2, positions, features]."""
  quantizer = compressors.scaled_features(bits)
  boundary = parallel.compressed_boundary(quantizer, quantizer, **AXIS)
  epochs, _, *shape = activations.shape

  def visit(state, batch):
    x, ids = batch
    samples = parallel.Visit(ids, True)
    state = boundary.begin_step(state, ids)
    received, state = boundary.send(x, state, samples, samples)
    return state, received

  def stage(batches):
    state = boundary.init(4, jax.ShapeDtypeStruct(shape[1:], jnp.float32))
    ids = np.tile([[0, 1], [2, 3]], (epochs, 1))
    return jax.lax.scan(visit, state, (batches, ids))[1]

  stages = runtime.emulate(2)
  batches = stages.replicate(activations.reshape(-1, *shape))
  return jax.jit(stages.spmd(stage))(batches)[1].reshape(activations.shape)


@case
def aq_sgd(factor):
  # The scales of these activations are exact in float16 and in bfloat16.
  return received_activations(DATA['activations'], bits=int(4 * factor))


def test_other_activations_get_errors_as_large_as_theirs():
  activations = DATA['random_activations']
  ours = received_activations(activations, bits=4) - activations
  theirs = DATA['aq_sgd_random'] - activations
  assert np.linalg.norm(ours) == pytest.approx(np.linalg.norm(theirs), rel=0.01)


# The leaderboard's rivals

# Each leaf but the square one has two tiles. PyTorch stores the transposes.
LARGE_SHAPES = ((128, 5), (5, 72), (8, 8), (128,))
FALLING_LR = optax.linear_schedule(LR, 0.0, 48)


def large_model(tx, shapes=LARGE_SHAPES, edit_state=lambda state: state):
  """Returns the first worker's iterates after 8, 16 and 24 steps from zero."""
  ends = np.cumsum([math.prod(shape) for shape in shapes])

  def run(curvature, optimum):
    def step(carry, _):
      params, state = carry
      parts = jnp.split(curvature * (flatten(params) - optimum), ends[:-1])
      gradients = list(map(jnp.reshape, parts, shapes))
      updates, state = tx.update(gradients, state, params)
      params = optax.apply_updates(params, updates)
      return (params, state), flatten(params)

    params = [jnp.zeros(shape) for shape in shapes]
    state = edit_state(tx.init(params))
    return jax.lax.scan(step, (params, state), length=24)[1]

  iterates = jax.jit(runtime.emulate(W).spmd(run))(
    DATA['large_a'][:, : ends[-1]].astype(np.float32),
    DATA['large_c'][:, : ends[-1]].astype(np.float32),
  )
  return iterates[0, 7::8]


@case
def demo(factor):
  return large_model(
    algorithms.demo(FALLING_LR, weight_decay=0.1 * factor, **AXIS)
  )


@case
def dion(factor):
  def first_q(path, x):
    is_q = jax.tree_util.GetAttrKey('channel') in path
    return DATA['dion_q'][: len(x)] if is_q else x

  tx = algorithms.dion(FALLING_LR, weight_decay=0.1 * factor, **AXIS)
  return large_model(
    tx, edit_state=functools.partial(jax.tree.map_with_path, first_q)
  )


@case
def sparse_loco(factor):
  return large_model(
    algorithms.sparse_loco(optax.sgd(LR * factor), PERIOD, **AXIS)
  )


@case
def sparse_loco_paper(factor):
  # Of a tile of 64 x 5, the paper's code sends a 32nd.
  tx = algorithms.sparse_loco(
    optax.sgd(LR * factor), PERIOD, fraction=10 / 64**2, **AXIS
  )
  return large_model(tx, ((128, 5), (5, 64)))


def muloco_on_matrices(learning_rate, **options):
  """Runs without the vector, since only our AdamW has Nesterov momentum."""

  def is_muon(path, _):
    return path[-1].tuple_name == 'MuonState'

  def skip_bias_correction(state):
    return optax.tree.set(state, is_muon, count=jnp.int32(1000))

  tx = algorithms.muloco(learning_rate, PERIOD, **options, **AXIS)
  return large_model(tx, LARGE_SHAPES[:3], skip_bias_correction)


@case
def muloco(factor):
  return muloco_on_matrices(LR * factor)


@case
def muloco_two_bits(factor):
  mean = transforms.compressed_mean(
    compressors.binned(), memory=memories.residual(decay=0.9 * factor), **AXIS
  )
  # With error feedback, their code applies the outer learning rate twice.
  return muloco_on_matrices(LR, mean=mean, outer_rate=0.9**2)


# Parameter servers


def constant_cluster(seconds):
  return clusters.Cluster('fixed', tuple(map(clusters.constant, seconds)))


def first_pushes(policy, count):
  """Returns the trace of four unequal workers, up to the push number `count`."""
  cluster = constant_cluster(DATA['seconds_per_step'])
  simulate = functools.partial(simulation.simulate_events, cluster, policy)
  last = np.flatnonzero(simulate(events=4 * count).pushes)[count - 1]
  return simulate(events=last + 1)


def server_model(trace, method, noise):
  """Returns the server's iterates after each push, [pushes, 24]."""

  def of_work(params, work):
    own_noise = jnp.asarray(noise)[work.count % len(noise), work.shard]
    return gradient(params, work.shard, own_noise)

  done = simulation.replay_events(
    trace, method, of_work, unflatten(X0), record=flatten
  )
  return done.history[trace.pushes]


@case
def dgs(factor):
  method = servers.dgs(LR, 0.25, momentum=0.7 * factor, answer_fraction=0.01)
  return server_model(first_pushes(simulation.asp(), 96), method, DATA['noise'])


LOCAL_UPDATES = {
  'async_nesterov': simulation.dynamic_local_updates(20, grace=0.5),
  'async_buffered': simulation.dynamic_local_updates(20, least=20, grace=0.5),
}


def with_their_shards(name, method):
  # Both sides draw among the least visited shards, from different generators.
  trace = first_pushes(LOCAL_UPDATES[name], 48)
  shards = trace.shard.copy()
  shards[trace.pushes] = DATA[f'{name}_shards']
  trace = dataclasses.replace(trace, shard=shards)
  return server_model(trace, method, np.zeros_like(DATA['noise']))


@case
def async_nesterov(factor):
  # They weight a push by 1 / sqrt(workers), and apply the momentum at once.
  method = servers.async_local_sgd(
    optax.sgd(LR), 1, outer_rate=0.07 / 2, momentum=0.9 * factor
  )
  return with_their_shards('async_nesterov', method)


@case
def async_buffered(factor):
  outer = optax.sgd(0.7, 0.9 * factor, nesterov=True)
  method = servers.fed_buff(optax.sgd(LR), 4, outer=outer)
  return with_their_shards('async_buffered', method)


@pytest.mark.parametrize('name', LOCAL_UPDATES)
def test_workers_push_when_theirs_do(name):
  trace = first_pushes(LOCAL_UPDATES[name], 48)
  pushes = trace.pushes
  np.testing.assert_array_equal(trace.worker[pushes], DATA[f'{name}_workers'])
  np.testing.assert_array_equal(trace.steps[pushes], DATA[f'{name}_steps'])
  np.testing.assert_allclose(trace.seconds[pushes], DATA[f'{name}_seconds'])


# Schedulers


def batch_sizes(rounds, deadband, factor):
  """Returns the batch sizes of the last round on each cluster, [clusters, 4]."""
  policy = simulation.dynamic_batching(4096, most=4096, deadband=deadband)
  sizes = []
  for slowdowns in DATA['slowdowns']:
    cluster = constant_cluster(slowdowns**factor)
    trace = simulation.simulate_rounds(
      cluster, policy, rounds=rounds, batch=1024
    )
    sizes.append(4096 * trace.weight[-1])
  return np.array(sizes)


@case
def proposed_batches(factor):
  # We scale the proposals to the total, and they shift them. Undo our scaling.
  total = DATA['proposed_batches'].sum(1, keepdims=True)
  return batch_sizes(2, 0.2, factor) * total / 4096


@case
def settled_batches(factor):
  return batch_sizes(20, 0.0, factor)


def tier_plans(factor):
  return [
    planning.plan_tiers(
      DATA['tier_client'],
      DATA['tier_server'],
      DATA['tier_nbytes'] * factor,
      slowdown=slowdown,
      bandwidth=DATA['tier_bandwidth'][i],
      batches=DATA['tier_batches'][i],
    )
    for i, slowdown in enumerate(DATA['tier_slowdown'])
  ]


@case
def tiers(factor):
  return np.array([plan.tiers for plan in tier_plans(factor)])


@case
def tier_seconds(factor):
  return np.array([plan.seconds for plan in tier_plans(factor)])


def waiting_seconds(factor, layers=slice(None)):
  """Returns how long a planned round of five steps waits, for each profile."""
  waits = []
  for backward, communication in zip(
    DATA['layer_backward'][:, layers],
    DATA['layer_communication'][:, layers],
    strict=True,
  ):
    plan = planning.plan_phases(backward, communication * factor, 5)
    waits.append(plan.seconds - 5 * backward.sum())
  return np.array(waits)


CASES['dream_ddp_wait'] = waiting_seconds
# Every other layer sends nothing. Their scheduler drops its backward time too.
CASES['dream_ddp_wait_frozen'] = functools.partial(
  waiting_seconds, layers=slice(None, None, 2)
)


def difference(name, factor):
  """Returns the largest difference, over the range of the stored result.

  The range of iterates is that of the parameter that moves most.
  """
  theirs = DATA[name]
  ours = np.asarray(CASES[name](factor))
  assert ours.shape == theirs.shape
  return np.abs(ours - theirs).max() / np.ptp(theirs, axis=0).max()


def test_each_case_and_each_array_has_a_source():
  assert set(CASES) == set(BOUNDS)
  kinds = ('inputs', 'results', 'other_results')
  listed = {name for x in SOURCES for kind in kinds for name in x.get(kind, ())}
  assert listed == set(DATA)


@pytest.mark.parametrize('name', CASES)
def test_we_get_the_result_of_the_authors(name):
  assert difference(name, 1.0) < BOUNDS[name]


@pytest.mark.slow
@pytest.mark.parametrize('name', CASES)
def test_a_changed_constant_breaks_the_agreement(name):
  assert difference(name, 0.9) > 10 * BOUNDS[name]
