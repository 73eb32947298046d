"""Sharding does not matter: under `per_shard` only the exchange sees shards."""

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
  topologies,
  transforms,
)
from tests.laws import realistic
from tests.laws.algorithms_test import AXIS, ROWS

W = 2
MESH = runtime.make_mesh(workers=W, model=2)
SLICES = runtime.on_mesh(MESH, AXIS)


def some_leaves(tree):
  """One leaf of each kind, since compilation takes time per leaf."""
  layers = {name: tree['layers'][name] for name in ('scale', 'query')}
  return {
    'embedding': tree['embedding'],
    'bias': tree['bias'],
    'layers': layers,
  }


PARAMS = some_leaves(realistic.init(zero_head=False))
SPECS = runtime.fsdp_specs(PARAMS, MESH, 'model') | {'bias': jax.P()}
CLIP = optax.clip_by_global_norm(0.1)
SGD = optax.sgd(0.1)
# A norm over all leaves that changes nothing
NO_CLIP = optax.clip_by_global_norm(1e9)


def train(tx, workers=SLICES, **options):
  """How four steps move the model, and the last state."""
  specs = None if workers.mesh is None else SPECS
  tx = optax.with_extra_args_support(
    workers.per_shard(tx, specs, **options) if specs else tx
  )

  def run(start, state, first):
    def gradient(params):
      return jax.tree.map(lambda g, x, y: g + (x - y) / 8, first, params, start)

    def step(carry, _):
      params, state = carry
      gradients, grad_fn = transforms.gradients_of(gradient, params)
      updates, state = tx.update(gradients, state, params, grad_fn=grad_fn)
      return (optax.apply_updates(params, updates), state), None

    (params, state), _ = jax.lax.scan(step, (start, state), length=4)
    return optax.tree.sub(params, start), state

  params = workers.replicate(PARAMS, specs)
  return workers.spmd(run)(
    params,
    workers.init(tx, params),
    workers.place(some_leaves(realistic.gradients(W)), specs),
  )


def assert_close(result, expected):
  """Compares the shard of every device, and so all copies of a replicated leaf."""
  for x, y in zip(
    *map(jax.tree.leaves, (result, jax.device_get(expected))), strict=True
  ):
    for shard in x.addressable_shards:
      np.testing.assert_allclose(
        shard.data, y[shard.index], atol=2e-3 * np.abs(y).max() + 1e-6
      )


def diloco(*inner, **arguments):
  return algorithms.diloco(optax.chain(*inner), 2, axis_name=AXIS, **arguments)


def of_row(name, **arguments):
  return ROWS[name].make(0.1, axis_name=AXIS, **arguments)


def on_each_leaf(function):
  return optax.stateless_with_tree_map(lambda u, _: function(u))


# Methods that combine the entries of a leaf, and send without loss or on whole leaves
WHOLE = {
  **{
    name: functools.partial(of_row, name)
    for name in (
      'muloco',
      'dion',
      'dion2',
      'large_batch_sgd',
      'decoupled_diloco',
      'lopt_a',
      'sparse_2d',
    )
  },
  'adafactor': lambda: diloco(optax.adafactor(0.1, min_dim_size_to_factor=16)),
  'gossip': lambda: optax.chain(
    CLIP, of_row('dsgd', topology=topologies.ring(W))
  ),
  'sharded': lambda: transforms.sharded(
    optax.adam(0.1),
    compressors.identity(),
    memory=memories.none(),
    server=memories.none(),
    axis_name=AXIS,
  ),
  'sasg': lambda: of_row('sasg'),
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', WHOLE)
def test_shards_take_the_steps_of_a_whole_model(name):
  tx = WHOLE[name]()
  assert_close(train(tx)[0], train(tx, runtime.emulate(W))[0])


NOT_ENTRYWISE = {
  'block rms': optax.clip_by_block_rms(1e-3),
  'centralize': optax.centralize(),
  'cumsum': on_each_leaf(lambda u: jnp.cumsum(u, 0)),
  'fan-in': on_each_leaf(lambda u: u / u.shape[0]),
  'integer fan-in': on_each_leaf(lambda u: u / jnp.maximum(1, u.shape[0])),
  'first row': on_each_leaf(lambda u: u - u[:1]),
  'frozen row': on_each_leaf(lambda u: u.at[0].set(0)),
  'noise': optax.add_noise(0.1, 0.5, key=0),
  'rate by row': on_each_leaf(lambda u: u * np.arange(8.0)[: len(u), None]),
}


@pytest.mark.parametrize('name', NOT_ENTRYWISE)
def test_any_transform_sees_whole_leaves(name):
  def step(tx, x):
    return tx.update(x, tx.init(x), x)[0]

  tx = NOT_ENTRYWISE[name]
  x = realistic.gradients(W)['head'][:, :8]
  specs = jax.P(None, 'model') if name == 'centralize' else jax.P('model')
  per_shard = SLICES.per_shard(tx, specs, whole_leaves=True)
  assert_close(
    SLICES.spmd(functools.partial(step, per_shard))(x),
    runtime.emulate(W).spmd(functools.partial(step, tx))(x),
  )


def test_a_transform_that_was_written_for_shards_runs_on_them():
  def own_top_1(u):
    with jax.named_scope('exchange'):
      return jnp.where(u == u.max(), u, 0)

  def step(function, x):
    tx = SLICES.per_shard(on_each_leaf(function), jax.P('model'))
    return tx.update(x, tx.init(x))[0]

  for function, expected in (
    (own_top_1, [0, 1, 0, 4]),
    (lambda u: u * jax.lax.psum(u.sum(), 'model'), [0, 8, 24, 32]),
  ):
    x = np.array([[0.0, 1, 3, 4]] * W)
    assert (
      SLICES.spmd(functools.partial(step, function))(x)[0].tolist() == expected
    )


def compressed(compressor, **arguments):
  return transforms.compressed_mean(
    compressor, axis_name=AXIS, memory=memories.residual(), **arguments
  )


EXCHANGES = {
  'dense': lambda: diloco(SGD),
  'two phases': lambda: diloco(
    SGD, mean=compressed(compressors.scaled_sign(), server=memories.residual())
  ),
  'power_sgd': lambda: of_row('power_sgd'),
  'sparse_loco': lambda: of_row('sparse_loco'),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', EXCHANGES)
def test_beside_a_norm_the_exchange_and_the_state_are_still_those_of_shards(
  name,
):
  result, (_, state) = train(optax.chain(NO_CLIP, EXCHANGES[name]()))
  expected, expected_state = train(EXCHANGES[name]())
  assert_close(result, expected)
  assert jax.tree.map(jnp.shape, state) == jax.tree.map(
    jnp.shape, expected_state
  )
  np.testing.assert_array_equal(
    ledger.bytes_sent(state), ledger.bytes_sent(expected_state)
  )


@pytest.mark.sampled
@pytest.mark.parametrize('explicit', [False, True])
def test_clipping_costs_one_scalar_and_keeps_the_copies_of_a_bias_equal(
  explicit,
):
  mesh = runtime.make_mesh(workers=2, model=4)
  workers = runtime.on_mesh(
    jax.make_mesh((2, 4), mesh.axis_names) if explicit else mesh, AXIS
  )
  specs = {'bias': jax.P(), 'kernel': jax.P('model')}
  inner = optax.chain(optax.clip_by_global_norm(1), optax.sgd(1.0))
  mean = compressed(compressors.top_k(k=1))
  tx = algorithms.diloco(
    inner, 1, axis_name=AXIS, outer_rate=1.0, outer_momentum=0.0, mean=mean
  )
  tx = workers.per_shard(tx, specs)
  kernel = jnp.zeros((4, 64)).at[:, 0].set(jnp.array([0.0, 1, 3, 10]))
  x = workers.replicate({'bias': jnp.ones(1), 'kernel': kernel}, specs)
  state = workers.init(tx, x)
  program = workers.spmd(tx.update).lower(x, state, x).compile()
  assert_close(program(x, state, x)[0], optax.tree.scale(-(111**-0.5), x))
  sent = sum(c.nbytes for c in ledger.collectives(program.as_text()))
  # On Explicit axes, `spmd` itself gathers the model.
  assert (
    explicit or sent == 4 + ledger.bytes_sent(program(x, state, x)[1])[0, 0]
  )


TWO_LEAVES = {
  name: np.float32([[[0], [1], [3], [4]]] * W) for name in ('first', 'second')
}


def first_step(tx, extra=None, **options):
  """The function from gradients in two shards to the first updates."""
  tx = SLICES.per_shard(tx, jax.P('model'), **options)
  return SLICES.spmd(lambda x: tx.update(x, tx.init(x), x, **(extra or {}))[0])


def top_1(u):
  return jnp.where(u == u.max(), u, 0)


NEEDS_VALUE = optax.GradientTransformationExtraArgs(
  optax.init_empty_state,
  lambda u, state, params, *, value: (optax.tree.scale(value, u), state),
)
VALUE = {'value': 1.0}
BLOCK_RMS = optax.clip_by_block_rms(1.0)


def test_own_compression_sees_whole_leaves_unless_told():
  def updates(**options):
    step = first_step(on_each_leaf(top_1), **options)
    return step(TWO_LEAVES)['first'][0, :, 0].tolist()

  assert updates() == [0, 0, 0, 4]
  assert updates(whole_leaves=True) == [0, 0, 0, 4]
  assert updates(whole_leaves=False) == [0, 1, 0, 4]
  with pytest.raises(ValueError, match='whole_leaves must be True, False or'):
    updates(whole_leaves='no')


def in_basis():
  """A mean that cuts leaves up, and loses nothing."""
  return transforms.in_basis(compressed(compressors.identity()), 2)


@pytest.mark.parametrize(
  'links',
  [
    (BLOCK_RMS, in_basis()),
    (in_basis(), BLOCK_RMS),
    (BLOCK_RMS, in_basis(), NEEDS_VALUE),
  ],
  ids=['before', 'after', 'with an argument'],
)
def test_what_works_leaf_by_leaf_runs_on_shards_only_on_request(links):
  with pytest.raises(ValueError, match='would be those of a shard'):
    first_step(optax.chain(*links), VALUE)(TWO_LEAVES)
  updates = first_step(optax.chain(*links), VALUE, whole_leaves=False)(
    TWO_LEAVES
  )
  expected = [0, 1, *np.array([3, 4]) / np.sqrt(12.5)]
  np.testing.assert_allclose(updates['first'][0, :, 0], expected, atol=1e-6)


@pytest.mark.parametrize(
  'tx',
  [
    optax.chain(in_basis(), NEEDS_VALUE),
    optax.chain(on_each_leaf(lambda u: u * np.ones((2, 1))), in_basis()),
    optax.chain(on_each_leaf(lambda u: jax.lax.psum(u, 'model')), NEEDS_VALUE),
    # Its branches differ in what varies over the workers.
    optax.contrib.reduce_on_plateau(),
  ],
  ids=['entrywise', 'shape of a shard', 'sum over shards', 'types'],
)
def test_what_runs_only_on_shards_and_is_right_there_does_not_warn(tx):
  jax.eval_shape(first_step(tx, VALUE), TWO_LEAVES)


@pytest.mark.parametrize(
  ('tx', 'options'),
  [
    (algorithms.distributed_muon(0.1, axis_name=AXIS, hidden='*'), {}),
    (optax.chain(CLIP, of_row('demo')), {}),
    (optax.chain(of_row('demo'), CLIP), {}),
    (optax.chain(BLOCK_RMS, of_row('demo')), {'whole_leaves': True}),
  ],
  ids=['cut matrices', 'global norm before', 'global norm after', 'told'],
)
def test_what_cannot_be_right_raises(tx, options):
  with pytest.raises(ValueError, match='per_shard: this transform needs whole'):
    train(tx, **options)


def test_a_lazy_mean_has_the_same_state_from_both_inits():
  tx = SLICES.per_shard(of_row('sasg'), jax.P('model'))
  inits = SLICES.spmd(tx.init), functools.partial(SLICES.init, tx)
  first, second = (
    jax.tree.map(jnp.shape, jax.eval_shape(init, TWO_LEAVES)) for init in inits
  )
  assert first == second


def test_statistics_that_an_earlier_release_kept_per_shard_are_joined(
  tmp_path, monkeypatch
):
  meter = np.zeros((1, 2, 4), np.uint32)
  like = {'bytes_sent': meter, 'moment': np.zeros((1, 2, 4), np.float32)}
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    checkpoints.save(1, like | {'moment': np.float32([[[1, 2], [3, 4]]])})
    with pytest.raises(ValueError, match="leaf 'moment' must be"):
      checkpoints.restore(like)
    # Earlier releases did not mark their format.
    monkeypatch.setattr(checkpoints, '_readable', lambda step: (1, {}))
    assert checkpoints.restore(like)['moment'].tolist() == [[[1, 2, 3, 4]] * 2]


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', ['allreduce_sgd', 'diloco', 'power_sgd', 'signum']
)
def test_a_single_worker_may_shard_its_model(name):
  def step(workers, specs):
    tx = of_row(name)
    params = workers.replicate(PARAMS, specs)
    gradients = workers.place(some_leaves(realistic.gradients(1)), specs)
    return workers.spmd(tx.update)(gradients, workers.init(tx, params), params)[
      0
    ]

  sharded = runtime.on_mesh(runtime.make_mesh(workers=1, model=2), AXIS)
  assert_close(step(sharded, SPECS), step(runtime.emulate(1), None))
