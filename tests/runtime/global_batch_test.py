"""A program with one copy of the parameters and a batch that is sharded over a mesh."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding, PartitionSpec

import jax_dsgd as dsgd
from jax_dsgd import (
  compressors,
  ledger,
  memories,
  runtime,
  topologies,
  transforms,
)

AXIS = 'data'
MEANS = {
  'mean': lambda: transforms.mean_over(AXIS),
  'top_k': lambda: transforms.compressed_mean(
    compressors.top_k(0.25), axis_name=AXIS, memory=memories.residual()
  ),
  'reference': lambda: transforms.compressed_mean(
    compressors.qsgd(7, block=8), axis_name=AXIS, memory=memories.reference()
  ),
  'low_rank': lambda: transforms.low_rank_mean(
    1, axis_name=AXIS, memory=memories.residual()
  ),
  'vote': lambda: transforms.vote_majority(axis_name=AXIS),
}


def explicit():
  return runtime.on_mesh(jax.make_mesh((4,), (AXIS,)), AXIS)


def auto():
  mesh = jax.make_mesh((4,), (AXIS,), axis_types=(AxisType.Auto,))
  return runtime.on_mesh(mesh, AXIS)


def emulated_on_devices():
  mesh = jax.make_mesh((2,), ('devices',))
  return runtime.emulate(4, mesh=mesh, axis_name=AXIS)


RUNTIMES = {
  'emulated': functools.partial(runtime.emulate, 4, axis_name=AXIS),
  'auto': auto,
  'explicit': explicit,
  'emulated on devices': emulated_on_devices,
}


def loss(params, batch):
  prediction = jnp.tanh(batch['x'] @ params['kernel']) + params['bias'][None]
  return jnp.mean((prediction - batch['y']) ** 2)


def data():
  generator = np.random.default_rng(0)
  params = {
    'kernel': jnp.asarray(generator.normal(size=(8, 3)), jnp.float32),
    'bias': jnp.zeros(3),
  }
  batch = {
    'x': jnp.asarray(generator.normal(size=(16, 8)), jnp.float32),
    'y': jnp.asarray(generator.normal(size=(16, 3)), jnp.float32),
  }
  return params, batch


def make_step(workers, tx):
  @jax.jit
  def step(params, state, batch):
    value, gradients = workers.value_and_grad(loss)(params, batch)
    updates, state = tx.update(gradients, state, params)
    return optax.apply_updates(params, updates), state, value

  return step


def start(workers, tx):
  """One copy of the parameters, and a batch that is sharded over the mesh."""
  params, batch = data()
  if workers.mesh is not None:
    rows = NamedSharding(workers.mesh, PartitionSpec(AXIS))
    batch = jax.device_put(batch, rows)
    params = jax.device_put(
      params, NamedSharding(workers.mesh, PartitionSpec())
    )
  return params, tx.init(params), batch


@pytest.mark.sampled
@pytest.mark.parametrize('runtime_name', RUNTIMES)
def test_a_mean_equals_the_gradient_of_the_global_batch(runtime_name):
  workers = RUNTIMES[runtime_name]()
  tx = optax.chain(workers.reduce(transforms.mean_over(AXIS)), optax.adam(0.01))
  params, state, batch = start(workers, tx)
  step = make_step(workers, tx)
  plain = optax.adam(0.01)
  expected = data()[0]
  plain_state = plain.init(expected)
  for _ in range(3):
    value, gradients = jax.value_and_grad(loss)(expected, data()[1])
    updates, plain_state = plain.update(gradients, plain_state)
    expected = optax.apply_updates(expected, updates)
    params, state, mean = step(params, state, batch)
    np.testing.assert_allclose(mean, value, rtol=1e-5)
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-4), params, expected
  )


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('mean', MEANS)
def test_all_runtimes_give_the_same_numbers_and_one_model(mean):
  results = []
  for make in RUNTIMES.values():
    workers = make()
    tx = optax.chain(workers.reduce(MEANS[mean]()), optax.sgd(0.1))
    params, state, batch = start(workers, tx)
    step = make_step(workers, tx)
    for _ in range(3):
      params, state, _ = step(params, state, batch)
    copies = {x.data.tobytes() for x in params['kernel'].addressable_shards}
    assert len(copies) == 1
    results.append((params, ledger.bytes_sent(state).tolist()))
  for params, sent in results[1:]:
    assert sent == results[0][1] and sent[0] > 0
    jax.tree.map(
      lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-4, atol=1e-6),
      params,
      results[0][0],
    )


@pytest.mark.sampled
@pytest.mark.parametrize('make', [auto, explicit])
def test_only_payloads_are_sent(make):
  workers = make()
  tx = optax.chain(workers.reduce(MEANS['top_k']()), optax.adamw(0.01))
  params, state, batch = start(workers, tx)
  program = make_step(workers, tx).lower(params, state, batch).compile()
  sent = ledger.collectives(program.as_text())
  _, state, _ = program(params, state, batch)
  # All but the mean of the loss, one float.
  assert sum(x.nbytes for x in sent) - 4 == ledger.bytes_sent(state)[0]
  # Memories stay with their workers, moments have one copy.
  memory = optax.tree.get(state, 'memory')
  assert {
    shard.data.shape
    for leaf in jax.tree.leaves(memory)
    if leaf.shape == (4, 8, 3)
    for shard in leaf.addressable_shards
  } == {(1, 8, 3)}
  assert optax.tree.get(state, 'mu')['kernel'].shape == (8, 3)


@pytest.mark.slow
def test_aux_has_one_row_per_worker():
  def loss_and_aux(x, batch, scale):
    return scale * jnp.mean(x * batch), {'seen': batch.sum()}

  for make in RUNTIMES.values():
    gradient = make().value_and_grad(loss_and_aux, has_aux=True)
    (value, aux), gradients = gradient(2.0, jnp.arange(8.0), 3.0)
    assert float(value) == 21.0
    assert aux['seen'].tolist() == [1.0, 5.0, 9.0, 13.0]
    assert gradients.tolist() == [1.5, 7.5, 13.5, 19.5]


@pytest.mark.slow
def test_a_loss_gets_its_other_arguments_as_they_are():
  def loss(x, batch, transform, *, train):
    return jnp.mean(transform(x * batch)) if train else x

  for make in RUNTIMES.values():
    gradient = make().value_and_grad(loss)
    value, _ = gradient(2.0, jnp.arange(8.0), jnp.square, train=True)
    assert float(value) == 70.0


# What is refused


@pytest.mark.parametrize('runtime_name', ['emulated', 'auto'])
def test_reduce_refuses_what_leaves_workers_with_different_updates(
  runtime_name,
):
  workers = RUNTIMES[runtime_name]()
  gossip = transforms.mix_neighbors(topologies.ring(4), axis_name=AXIS)
  for tx in (gossip, optax.sgd(0.1)):
    with pytest.raises(ValueError, match='must leave all workers with equal'):
      workers.reduce(tx).init(data()[0])


def test_reduce_refuses_gradients_of_the_global_batch():
  workers = RUNTIMES['emulated']()
  tx = workers.reduce(transforms.mean_over(AXIS))
  params, _ = data()
  with pytest.raises(ValueError, match="leaf 'bias' .* one row for each of 4"):
    tx.update(params, tx.init(params), params)


def test_a_batch_that_workers_cannot_share_evenly_is_refused():
  workers = RUNTIMES['emulated']()
  with pytest.raises(ValueError, match="leaf 'x' of the batch .* 4 workers"):
    workers.split({'x': np.zeros((6, 2))})


@pytest.mark.sampled
@pytest.mark.parametrize('make', RUNTIMES.values(), ids=RUNTIMES)
@pytest.mark.parametrize('dtype', [None, 'bfloat16'])
def test_a_mean_inside_the_backward_pass_equals_the_mean_after_it(make, dtype):
  workers = make()
  generator = np.random.default_rng(0)
  layers = jnp.asarray(generator.normal(size=(3, 8, 8)), jnp.float32)
  batch = jnp.asarray(generator.normal(size=(16, 8)), jnp.float32)

  def loss(layers, batch, *, early):
    def layer(x, kernel):
      if early:
        kernel = workers.mean_gradient(kernel, dtype=dtype)
      return jnp.tanh(x @ kernel), None

    return jnp.mean(jax.lax.scan(layer, batch, layers)[0] ** 2)

  early = functools.partial(loss, early=True)
  late = functools.partial(loss, early=False)
  step = jax.jit(workers.value_and_grad(early, averaged=True))
  value, gradient = step(layers, batch)
  expected_value, expected = jax.value_and_grad(late)(layers, batch)
  np.testing.assert_allclose(value, expected_value, rtol=1e-5)
  tolerance = 1e-6 if dtype is None else 1e-2 * np.abs(expected).max()
  np.testing.assert_allclose(gradient, expected, atol=tolerance)

  # On a mesh one layer at a time is sent, in the loop over layers.
  if workers.mesh is not None:
    text = step.lower(layers, batch).compile().as_text()
    sent = [x for x in ledger.collectives(text) if x.nbytes > 4]
    assert [x.kind for x in sent] == ['all-reduce']
    assert sent[0].nbytes == 4 * 8 * 8


def test_a_parameter_without_a_mean_gradient_is_named():
  workers = runtime.emulate(4, axis_name=AXIS)
  params, batch = data()

  def forgetful(params, batch):
    kernel = workers.mean_gradient(params['kernel'])
    return loss({**params, 'kernel': kernel}, batch)

  with pytest.raises(ValueError, match="averaged=True .* leaf 'bias'"):
    workers.value_and_grad(forgetful, averaged=True)(params, batch)


def sharded_workers():
  return runtime.on_mesh(runtime.make_mesh(data=2, model=2), 'data')


SIGNS_OF_ADAM = dsgd.error_feedback(optax.adam(0.1), axis_name='data')


@pytest.mark.slow
@pytest.mark.parametrize('side', ['in_shardings', 'out_shardings'])
def test_reduce_warns_if_its_rows_are_pinned_as_replicated(side):
  workers = sharded_workers()
  tx = workers.reduce(SIGNS_OF_ADAM)
  params = jnp.ones((8, 8))
  args = (jnp.ones((2, 8, 8)), tx.init(params), params)
  jax.jit(tx.update).lower(*args)
  update = jax.jit(tx.update, **{side: workers.replicated})
  with pytest.warns(
    UserWarning, match="not sharded over the workers' axis 'data'"
  ):
    update.lower(*jax.device_get(args))


@pytest.mark.slow
@pytest.mark.flax
def test_reduce_puts_the_workers_axis_into_the_annotations_of_linen():
  from flax import linen

  tx = sharded_workers().reduce(SIGNS_OF_ADAM)
  params = {'kernel': linen.Partitioned(jnp.ones((33, 8)), (None, 'model'))}
  state = tx.init(params)
  specs = optax.tree.get(linen.get_partition_spec(state), 'mu')
  assert specs == {'kernel': jax.P('data', None, 'model')}
  gradients = jax.tree.map(lambda x: jnp.stack([x, x]), params)
  updates, new_state = jax.jit(tx.update)(gradients, state, params)
  assert jax.tree.structure((updates, new_state)) == jax.tree.structure(
    (params, state)
  )


@pytest.mark.slow
@pytest.mark.flax
def test_reduce_puts_the_workers_axis_into_the_annotations_of_nnx():
  from flax import nnx

  workers = sharded_workers()
  with jax.set_mesh(workers.mesh):
    annotation = {'out_sharding': (None, 'model')}
    layer = nnx.Linear(33, 8, rngs=nnx.Rngs(0), kernel_metadata=annotation)
    optimizer = nnx.Optimizer(
      layer, workers.reduce(SIGNS_OF_ADAM), wrt=nnx.Param
    )
    specs = {
      x.sharding.spec
      for x in jax.tree.leaves(optimizer)
      if x.shape == (2, 33, 8)
    }
    assert specs == {jax.P('data', None, 'model')}
    assert layer.kernel.out_sharding == (None, 'model')
    gradients = jax.tree.map(
      lambda x: jnp.ones((2, *x.shape)), nnx.state(layer)
    )
    nnx.jit(nnx.Optimizer.update)(optimizer, layer, gradients)
    assert (layer.bias[...] < 0).all()


def test_a_named_sharding_in_the_loss_is_explained():
  workers = sharded_workers()
  columns = jax.NamedSharding(workers.mesh, jax.P(None, 'model'))
  gradient = workers.value_and_grad(
    lambda w, x: jax.lax.with_sharding_constraint(x @ w, columns).mean()
  )
  with pytest.raises(ValueError, match='pass its PartitionSpec alone'):
    jax.eval_shape(gradient, jnp.ones((8, 8)), jnp.ones((4, 8)))
