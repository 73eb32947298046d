"""An optimizer with a part of its state on each worker: exact, small, and with small messages."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  checkpoint,
  compressors,
  ledger,
  memories,
  runtime,
  transforms,
)

W = 8
AXIS = 'workers'
WORKERS = runtime.emulate(W)
SHAPES = {'kernel': (8, 24), 'bias': (16,)}
ENTRIES = 8 * 24 + 16

identity = compressors.identity()
nothing = memories.none()
residual = memories.residual()
sharded = functools.partial(transforms.sharded, axis_name=AXIS)


def random_rows(*lead, shapes=None, seed=0):
  rng = np.random.default_rng(seed)
  return {
    name: rng.normal(size=(*lead, *shape)).astype(np.float32)
    for name, shape in (shapes or SHAPES).items()
  }


def train(tx, workers, params, gradients, control=None):
  """The parameters and the state of all workers after steps with gradients [T, W, ...]."""

  def step(params, state, gradient):
    extra = {} if control is None else {'control': control}
    updates, state = tx.update(gradient, state, params, **extra)
    return optax.apply_updates(params, updates), state

  params = workers.place(params)
  state = workers.init(tx, params)
  run = workers.spmd(step)
  for t in range(len(jax.tree.leaves(gradients)[0])):
    gradient = jax.tree.map(lambda g, t=t: g[t], gradients)
    params, state = run(params, state, workers.place(gradient))
  return params, state


def same_start(shapes=None):
  """One row of parameters for all workers."""
  return jax.tree.map(
    lambda x: np.broadcast_to(x, (W, *x.shape)), random_rows(shapes=shapes)
  )


def assert_close(tree, expected, atol):
  jax.tree.map(
    functools.partial(np.testing.assert_allclose, atol=atol, rtol=0),
    tree,
    expected,
  )


@pytest.fixture(scope='module', params=['emulated', 'mesh'])
def workers(request):
  if request.param == 'emulated':
    return WORKERS
  return runtime.on_mesh(runtime.make_mesh(workers=W), AXIS)


@pytest.mark.slow
def test_uncompressed_it_is_adam_with_an_eighth_of_the_state(workers):
  """Also behind a clipped norm, and with weight decay for matrices alone."""

  def is_matrix(params):
    return jax.tree.map(lambda x: x.ndim > 1, params)

  adam = optax.adamw(0.1, weight_decay=0.5, mask=is_matrix)
  gradients = random_rows(5, W, seed=1)
  expected, _ = train(
    optax.chain(
      transforms.mean_over(AXIS), optax.clip_by_global_norm(1.0), adam
    ),
    workers,
    same_start(),
    gradients,
  )
  clipped = optax.chain(transforms.clip_sharded(1.0, axis_name=AXIS), adam)
  tx = sharded(clipped, identity, memory=nothing, server=nothing)
  params, state = train(tx, workers, same_start(), gradients)
  assert_close(params, expected, atol=1e-6)
  moments = jax.tree.leaves(optax.tree.get(state, 'mu'))
  assert sum(x[0].size for x in moments) == ENTRIES / W
  if workers.mesh is not None:
    for x in moments:
      assert x.sharding.shard_shape(x.shape) == (1, *x.shape[1:])


def trace_step(inner, workers=WORKERS, whole_axes=0):
  tx = sharded(
    inner, identity, memory=nothing, server=nothing, whole_axes=whole_axes
  )
  params = workers.replicate(random_rows(shapes=ODD_SHAPES))
  state = jax.eval_shape(lambda: workers.init(tx, params))
  update = functools.partial(tx.update, value=1.0)
  jax.eval_shape(workers.spmd(update), params, state, params)


def muon_of(name):
  """Muon on the last two axes of one leaf."""
  axes = optax.contrib.MuonDimensionNumbers(-2, -1)
  muon = optax.contrib.muon(0.1, muon_weight_dimension_numbers=axes)
  return optax.masked(muon, {key: key == name for key in ODD_SHAPES})


def normalize_over_workers(u, params):
  return u / jnp.sqrt(jax.lax.psum(jnp.sum(u**2), AXIS) / (W * u.size))


ODD_SHAPES = {'kernel': (8, 3), 'experts': (2, 4, 3, 2), 'scale': ()}
ADAM = optax.adam(0.1)
CLIP = optax.clip_by_global_norm(1.0)
CLIP_SHARDED = transforms.clip_sharded(1.0, axis_name=AXIS)
SCHEDULE = optax.cosine_decay_schedule(0.1, 10)
PLATEAU = optax.contrib.reduce_on_plateau()  # It needs the argument `value`.
NOT_ENTRYWISE = {
  'global norm': CLIP,
  'block rms': optax.clip_by_block_rms(1.0),
  'muon': optax.contrib.muon(0.1),
  'lars': optax.lars(0.1),
  'adafactor': optax.adafactor(0.1),
  'prodigy': optax.contrib.prodigy(),
  'lamb after clip_sharded': optax.chain(CLIP_SHARDED, optax.lamb(0.1)),
  'with an argument': optax.chain(CLIP, PLATEAU),
  'mask by size': optax.adamw(
    0.1, mask=lambda tree: jax.tree.map(lambda x: x.size > 10, tree)
  ),
}
RIGHT_ON_CHUNKS = {
  'schedule': optax.inject_hyperparams(optax.adamw)(SCHEDULE),
  'accumulation': optax.MultiSteps(ADAM, 2).gradient_transformation(),
  'partition': optax.partition(
    {'kernel': ADAM, 'experts': optax.lion(0.1), 'scale': optax.set_to_zero()},
    {name: name for name in ODD_SHAPES},
  ),
  'flatten': optax.flatten(ADAM),
  'diagnostics': optax.zero_nans(),
  'with an argument': optax.chain(ADAM, PLATEAU),
  'skip_nonfinite': transforms.skip_nonfinite(ADAM, axis_name=AXIS),
  'own sum over workers': optax.masked(
    optax.stateless_with_tree_map(normalize_over_workers),
    {name: name != 'scale' for name in ODD_SHAPES},
  ),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', NOT_ENTRYWISE)
def test_an_optimizer_that_is_not_entrywise_raises(name):
  with pytest.raises(ValueError, match='sharded: the optimizer is not entry'):
    trace_step(NOT_ENTRYWISE[name])


@pytest.mark.sampled
@pytest.mark.parametrize('name', RIGHT_ON_CHUNKS)
def test_an_optimizer_that_is_right_on_chunks_is_accepted(name):
  trace_step(RIGHT_ON_CHUNKS[name])


def test_init_refuses_a_global_norm_and_names_the_right_forms(workers):
  tx = sharded(CLIP, identity, memory=nothing, server=nothing)
  with pytest.raises(ValueError, match='mean_over.*clip_sharded.*_muon'):
    jax.eval_shape(workers.spmd(tx.init), same_start())


def test_muon_is_right_only_on_matrices_that_stay_whole():
  trace_step(muon_of('experts'), whole_axes=2)
  with pytest.raises(ValueError, match='not entrywise'):
    trace_step(muon_of('kernel'), whole_axes=2)


def test_one_worker_has_the_whole_norm():
  trace_step(CLIP, runtime.emulate(1))


def test_distributed_muon_refuses_its_other_optimizer():
  tx = algorithms.distributed_muon(0.1, axis_name=AXIS, rest=CLIP, hidden='*')
  with pytest.raises(ValueError, match='not entrywise'):
    jax.eval_shape(WORKERS.spmd(tx.init), same_start())


def test_the_form_that_is_named_for_muon_takes_its_steps():
  shapes = {'kernel': (8, 24)}
  plain = optax.chain(transforms.mean_over(AXIS), optax.contrib.muon(0.1))
  named = algorithms.distributed_muon(0.1, axis_name=AXIS, hidden='*')
  start = same_start(shapes)
  gradients = random_rows(2, W, shapes=shapes)
  assert_close(
    train(named, WORKERS, start, gradients)[0],
    train(plain, WORKERS, start, gradients)[0],
    atol=1e-5,
  )


def test_only_packed_bytes_are_sent():
  """Four bits per entry to the owners, and four bits per entry of a chunk to all."""
  workers = runtime.on_mesh(runtime.make_mesh(workers=W), AXIS)
  four_bits = compressors.scaled_blocks(4)
  tx = sharded(optax.adam(0.1), four_bits, memory=residual, server=residual)
  params = workers.place(same_start({'kernel': (64, 64)}))
  state = workers.init(tx, params)
  step = workers.spmd(tx.update)
  text = step.lower(params, state, params).compile().as_text()
  found = ledger.collectives(text)
  operands = {x.partition('[')[0] for c in found for x in c.operands}
  assert operands <= {'u8', 'u16', 'u32'}
  chunk = 64 * 64 // W
  payload = chunk // 2 + 4 * (chunk // 256)
  assert sum(c.nbytes for c in found) == (W + 1) * payload
  _, state = step(params, state, params)
  assert ledger.bytes_sent(state).tolist() == [(W + 1) * payload] * W


@pytest.mark.parametrize('dtype', ['bfloat16', 'float32'])
@pytest.mark.parametrize('sends', ['steps', 'parameters'])
def test_small_steps_of_bfloat16_parameters_add_up(sends, dtype):
  """Their owners have them in float32, whatever the dtype of gradients."""
  ways = {
    'steps': {'server': residual},
    'parameters': {
      'server': None,
      'server_compressor': compressors.cast('bfloat16'),
    },
  }
  tx = sharded(optax.sgd(1e-3), identity, memory=nothing, **ways[sends])
  rng = np.random.default_rng(0)
  start = jnp.asarray(rng.normal(size=500), jnp.bfloat16)
  gradients = jnp.asarray(1 + rng.normal(size=(300, 500)), jnp.bfloat16)

  def worker(x, gradients):
    def step(carry, gradient):
      x, state = carry
      updates, state = tx.update(gradient, state, x)
      return (optax.apply_updates(x, updates), state), None

    return jax.lax.scan(step, (x, tx.init(x)), gradients)[0][0]

  x = WORKERS.spmd(worker)(*WORKERS.replicate((start, gradients.astype(dtype))))
  exact = np.float64(start) - 1e-3 * np.float64(gradients).sum(0)
  assert x.dtype == jnp.bfloat16
  np.testing.assert_allclose(np.float64(x[0]), exact, rtol=2**-7, atol=2e-5)


def test_owners_step_for_all_and_average_the_active():
  """Two workers send no gradients, but the steps of their chunks."""
  active = np.arange(W) > 1
  tx = sharded(optax.sgd(1.0), identity, memory=nothing, server=nothing)
  zeros = jax.tree.map(np.zeros_like, same_start())
  gradient = random_rows(W)

  def step(params, gradient, active):
    control = transforms.Control(active=active)
    return tx.update(gradient, tx.init(params), params, control=control)[0]

  updates = WORKERS.spmd(step)(zeros, gradient, active)
  expected = jax.tree.map(
    lambda g: np.broadcast_to(-g[2:].mean(0), g.shape), gradient
  )
  assert_close(updates, expected, atol=1e-6)


def test_a_leaf_that_is_not_sent_is_stepped_by_each_worker():
  tx = sharded(
    optax.sgd(1.0, momentum=0.9),
    compressors.by_leaf(('bias', None)),
    memory=nothing,
    server=nothing,
  )
  gradients = random_rows(1, W)
  zeros = jax.tree.map(np.zeros_like, same_start())
  params, _ = train(tx, WORKERS, zeros, gradients)
  np.testing.assert_allclose(params['bias'], -gradients['bias'][0])
  np.testing.assert_allclose(
    params['kernel'][3], -gradients['kernel'][0].mean(0), atol=1e-6
  )
  narrow = jax.tree.map(lambda x: jnp.asarray(x, jnp.bfloat16), zeros)
  state = jax.eval_shape(WORKERS.spmd(tx.init), narrow)
  _, new_state = jax.eval_shape(WORKERS.spmd(tx.update), narrow, state, narrow)
  assert new_state == state  # as a scan needs it


def test_a_leaf_must_be_sent_both_ways():
  tx = sharded(
    optax.sgd(1.0),
    identity,
    memory=nothing,
    server=nothing,
    server_compressor=compressors.by_leaf(('bias', None)),
  )
  with pytest.raises(ValueError, match="leaf 'bias' must have a compressor"):
    jax.eval_shape(WORKERS.spmd(tx.init), same_start())


@pytest.mark.slow
def test_it_works_in_a_program_with_one_copy_of_the_parameters(workers):
  tx = workers.reduce(
    sharded(optax.sgd(0.5), identity, memory=nothing, server=nothing)
  )
  x = jnp.zeros(3)

  def loss(x, batch):
    return 0.5 * jnp.mean(jnp.sum((x[None] - batch) ** 2, axis=-1))

  batch = jnp.tile(jnp.arange(16.0)[:, None], (1, 3))
  _, gradients = workers.value_and_grad(loss)(x, batch)
  updates, _ = jax.jit(tx.update)(gradients, tx.init(x), x)
  np.testing.assert_allclose(updates, np.full(3, 3.75), rtol=1e-6)


def test_a_checkpoint_continues_the_run(tmp_path):
  tx = sharded(
    optax.adam(0.1), compressors.top_k(0.3), memory=residual, server=residual
  )
  params, state = train(tx, WORKERS, same_start(), random_rows(2, W))
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    checkpoints.save(2, (params, state))
    like = jax.eval_shape(lambda: (params, state))
    restored = checkpoints.restore(like)
  step = WORKERS.spmd(tx.update)
  gradient = random_rows(W, seed=2)
  jax.tree.map(
    np.testing.assert_array_equal,
    step(gradient, restored[1], restored[0])[0],
    step(gradient, state, params)[0],
  )


@pytest.mark.slow
@pytest.mark.parametrize(
  'method',
  [
    sharded(optax.adam(0.1), identity, memory=nothing, server=nothing),
    algorithms.distributed_muon(0.1, axis_name=AXIS),
  ],
  ids=['adam', 'muon'],
)
def test_another_number_of_workers_continues_with_the_same_numbers(
  method, tmp_path
):
  """None of four, three and eight workers divides all leaves."""
  shapes = {'layers': (5, 3, 2), 'bias': (7,)}
  gradients = random_rows(6, shapes=shapes)

  def on(count):
    workers = runtime.emulate(count)
    params = workers.replicate(random_rows(shapes=shapes, seed=1))
    return workers, (params, workers.init(method, params))

  def train(workers, rows, steps):
    update = workers.spmd(method.update)
    for t in steps:
      gradient = workers.replicate(jax.tree.map(lambda g, t=t: g[t], gradients))
      updates, state = update(gradient, rows[1], rows[0])
      rows = optax.apply_updates(rows[0], updates), state
    return rows

  expected, _ = train(*on(1), range(6))
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    for step, count in [(0, 4), (2, 3), (4, 8)]:
      workers, rows = on(count)
      if step > 0:
        rows = checkpoints.restore(rows, resize=True)
      rows = train(workers, rows, range(step, step + 2))
      checkpoints.save(step + 2, rows)
  for name, x in rows[0].items():
    np.testing.assert_allclose(x[0], expected[name][0], atol=1e-5)


@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    (
      {'memory': memories.reference()},
      r'memory must be memories.none\(\) or memories.residual\(\), got ref',
    ),
    ({'server': memories.reference()}, 'server must be memories.none'),
    ({'server': None}, 'server_compressor must be given if server is None'),
    ({'whole_axes': -1}, 'whole_axes must be an integer >= 0, got -1'),
    (
      {'server_compressor': compressors.qsgd(1)},
      'compressor must be contractive',
    ),
  ],
  ids=str,
)
def test_refused_arguments(arguments, message):
  given = {'memory': nothing, 'server': residual} | arguments
  with pytest.raises(ValueError, match=f'sharded: {message}'):
    sharded(optax.sgd(0.1), identity, **given)
