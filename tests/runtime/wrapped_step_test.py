"""`Workers.wrap_optimizer`, `wrap_step` and `shard_rows`."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import ledger, runtime, transforms
from jax_dsgd._internal import checks
from tests.laws import algorithms_test as laws
from tests.laws import runtimes_test
from tests.laws.methods_test import METHODS

W = 4
AXIS = 'workers'
EMULATED = runtime.emulate(W)
SGD = optax.sgd(0.1, momentum=0.9)
MEAN = optax.chain(transforms.mean_over(AXIS), SGD)
PARAMS = {'kernel': np.float32(np.random.default_rng(0).normal(0, 0.1, (8, 8)))}
BATCH = np.float32(np.random.default_rng(1).normal(size=(16, 8)))
slow = pytest.mark.slow


def on_mesh(**inside):
  return runtime.on_mesh(runtime.make_mesh(workers=W, **inside), AXIS)


def errors(params, batch):
  return jnp.sum((jnp.tanh(batch @ params['kernel']) - batch) ** 2, axis=1)


def mean_error(params, batch):
  return errors(params, batch).mean()


def step_of(tx, loss=mean_error, more=lambda params, batch: ()):
  def step(params, state, batch):
    updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
    return optax.apply_updates(params, updates), state, more(params, batch)

  return step


def wrapped(workers=EMULATED, method=MEAN, metrics=None, **options):
  """Returns the jitted step, and its first two arguments."""
  tx = workers.wrap_optimizer(method)
  step = workers.wrap_step(step_of(tx, **options), metrics=metrics)
  return jax.jit(step), PARAMS, tx.init(PARAMS)


def dense(**options):
  return jax.jit(step_of(SGD, **options)), PARAMS, SGD.init(PARAMS)


def first_step(program, batch=BATCH):
  step, params, state = program
  params, _, results = step(params, state, batch)
  return params, results


def assert_close(actual, expected):
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, 1e-5, 1e-6, strict=True),
    *jax.device_get((actual, expected)),
  )


def test_wrap_step_without_a_step_is_a_decorator():
  tx = EMULATED.wrap_optimizer(MEAN)

  @jax.jit
  @EMULATED.wrap_step(batch='examples', metrics='mean')
  def step(params, state, examples):
    return step_of(tx, more=mean_error)(params, state, examples)

  *_, loss = step(PARAMS, tx.init(PARAMS), BATCH)
  np.testing.assert_allclose(loss, mean_error(PARAMS, BATCH), rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
  'make', [lambda: EMULATED, on_mesh], ids=['emulated', 'mesh']
)
@pytest.mark.parametrize('name', METHODS)
def test_a_method_computes_what_it_does_with_a_model_per_worker(name, make):
  method = METHODS[name](SGD)
  workers = make()
  tx = workers.wrap_optimizer(method, refresh=5)
  step = jax.jit(workers.wrap_step(step_of(tx)))
  params, state = PARAMS, tx.init(PARAMS)
  reference = EMULATED.spmd(step_of(method))
  models = EMULATED.replicate(PARAMS)
  rows = EMULATED.init(method, models)
  is_current = {'gossip': (1, 2, 4, 5, 10), 'local_steps': (8,)}

  for count in range(1, 11):
    before = params
    params, state, _ = jax.block_until_ready(step(params, state, BATCH))
    models, rows, _ = reference(models, rows, EMULATED.split(BATCH))
    if count in is_current.get(name, [count]):
      mean = runtime.average(models)
      # A refresh rounds twice, to a seventh of the largest offset.
      offsets = optax.tree.sub(models, EMULATED.replicate(before))
      error = optax.tree.norm(offsets, 'inf') / 7 * (name == 'gossip')
      chex.assert_trees_all_close(params, mean, atol=error + 1e-5)
    else:
      assert_close(params, before)
    if name in is_current:
      assert_close(
        params['kernel'][None] + state.offsets['kernel'], models['kernel']
      )
  refreshes = ledger.bytes_on_link(state) - ledger.bytes_on_link(rows)
  channel = dsgd.exchange.two_phase_blocks_channel(
    dsgd.exchange.level_code(4, 64), axis_name=EMULATED.axis_name
  )
  send = EMULATED.spmd(lambda x: channel.send(x, (), None, None).on_link)
  assert (refreshes == 5 * send(models) * (name == 'gossip')).all()


@pytest.mark.slow
@pytest.mark.parametrize('name', dsgd.algorithms.__all__)
def test_every_algorithm_fits_or_points_to_spmd(name):
  method, workers = runtimes_test.example(name), laws.WORKERS
  params = jnp.ones(laws.D)
  batch = np.float32(np.random.default_rng(0).normal(size=(laws.W, laws.D)))
  options = {'loss': lambda x, batch: jnp.mean((x[None] - batch) ** 2)}
  tx = workers.wrap_optimizer(method)
  models = workers.replicate(params)
  rows = workers.init(method, models)
  reference = workers.spmd(step_of(method, **options))
  try:
    jax.eval_shape(reference, models, rows, workers.split(batch))
  except (checks.NoGradFnError, checks.NoControlError):
    with pytest.raises(ValueError, match=r'run it with Workers\.spmd'):
      tx.init(params)
    return

  step, state = (
    jax.jit(workers.wrap_step(step_of(tx, **options))),
    tx.init(params),
  )
  for _ in range(7):
    params, state, _ = step(params, state, batch)
    models, rows, _ = reference(models, rows, workers.split(batch))
  offsets = jnp.zeros_like(models) if state.offsets is None else state.offsets
  assert_close(params[None] + offsets, models)


@pytest.mark.slow
@pytest.mark.parametrize('name', METHODS)
def test_one_worker_is_plain_optax(name):
  program = wrapped(runtime.emulate(1), METHODS[name](SGD))
  assert_close(first_step(program), first_step(dense()))


def test_results_keep_their_meaning():
  def more(params, batch):
    each = errors(params, batch)
    return {
      'mean': each.mean(),
      'sums': {'float': each.sum(), 'count': (each > 5).sum()},
      'largest': each.max(),
      'each': jnp.stack([each, each]),
      'examples': jnp.asarray(len(batch)),
      'shared': params['kernel'].sum(),
      'static': None,
    }

  metrics = {'sums/*': 'sum', 'largest': 'max', '*': 'mean'}
  actual = first_step(wrapped(more=more, metrics=metrics))
  assert_close(actual, first_step(dense(more=more)))


@slow
def test_a_running_total_counts_its_start_once():
  tx = EMULATED.wrap_optimizer(MEAN)

  def totals(total, batch):
    return {
      'plain': total + batch.sum(),
      'chained': batch.sum() + total + (batch > 0).sum() + len(batch),
      'decayed': 0.9 * total + 0.1 * batch.sum(0),
    }

  def step(params, state, batch, total):
    return step_of(tx)(params, state, batch)[:2], totals(total, batch)

  step = jax.jit(EMULATED.wrap_step(step, metrics='sum'))
  _, actual = step(PARAMS, tx.init(PARAMS), BATCH, 100.0)
  assert_close(actual, jax.jit(totals)(100.0, BATCH))


@slow
def test_a_metric_after_the_update_sees_the_model_of_its_worker():
  method = dsgd.local_steps(SGD, axis_name=AXIS)
  tx = EMULATED.wrap_optimizer(method)

  def step(params, state, batch, tx=tx):
    params, state, _ = step_of(tx)(params, state, batch)
    return params, state, mean_error(params, batch)

  actual = jax.jit(EMULATED.wrap_step(step, metrics='mean'))(
    PARAMS, tx.init(PARAMS), BATCH
  )
  models = EMULATED.replicate(PARAMS)
  expected = EMULATED.spmd(lambda *row: step(*row, method))(
    models, EMULATED.init(method, models), EMULATED.split(BATCH)
  )
  assert_close(actual[2], expected[2].mean())


@slow
@pytest.mark.parametrize('scale', [1, 1 / len(BATCH)])
def test_a_loss_that_is_a_sum_is_exact_also_beside_a_metric_that_is_a_mean(
  scale,
):
  step, *args = wrapped(
    loss=lambda p, x: scale * errors(p, x).sum(),
    more=mean_error,
    metrics='mean',
  )
  assert not dsgd.verify(step, *args, BATCH).differences


def in_micro_batches(params, batch):
  def part(batch):
    return errors(params, batch).mean(where=batch[:, 0] != 0)

  return jax.lax.map(part, batch.reshape(-1, 2, 8).swapaxes(0, 1)).mean()


@slow
@pytest.mark.parametrize(
  'loss',
  [
    lambda p, x: errors(p, x).sum() / (x[:, 0] != 0).sum(),
    lambda p, x: errors(p, x).mean(where=x[:, 0] != 0),
    lambda p, x: (
      errors(p, x) @ (x[:, 0] != 0) * (1 / (1e-9 + (x[:, 0] != 0).sum()))
    ),
    in_micro_batches,
  ],
  ids=['division', 'where', 'reciprocal', 'micro-batches'],
)
def test_padded_batches_are_weighted_also_if_a_worker_has_only_padding(loss):
  padded = BATCH * (np.arange(16) < 9)[:, None]
  program = wrapped(on_mesh(), loss=loss, more=loss, metrics='mean')
  expected = first_step(dense(loss=loss, more=loss), padded)
  assert_close(first_step(program, padded), expected)


@slow
def test_workers_draw_their_own_numbers_from_a_key_that_stays_shared():
  workers = on_mesh()
  tx = workers.wrap_optimizer(MEAN)

  def step(params, state, batch, key):
    key, own = jax.random.split(key)
    noise = batch[:, 0] * 0 + jax.random.normal(own, batch.shape[:1])
    return step_of(tx)(params, state, batch)[:2], noise, key

  step = jax.jit(workers.wrap_step(step))
  _, noise, key = step(PARAMS, tx.init(PARAMS), BATCH, jax.random.key(0))
  assert len(set(noise.tolist())) == len(BATCH)
  assert key == jax.random.split(jax.random.key(0))[0]


@slow
def test_constraints_and_a_shard_map_in_the_loss_send_nothing_between_workers():
  workers = on_mesh(model=2)

  def loss(params, batch):
    by_both = jax.NamedSharding(workers.mesh, jax.P(AXIS, 'model'))
    hidden = jax.lax.with_sharding_constraint(batch @ params['kernel'], by_both)
    columns = jax.P(None, 'model')
    hidden = jax.shard_map(
      jnp.tanh, mesh=workers.mesh, in_specs=columns, out_specs=columns
    )(hidden)
    return jnp.sum((hidden - batch) ** 2, axis=1).mean()

  step, *args = program = wrapped(workers, loss=loss)
  batch = jax.device_put(BATCH, workers.sharding)
  assert_close(first_step(program, batch), first_step(dense()))
  audit = dsgd.audit(step, *args, batch, axis_name=AXIS)
  assert audit.between == audit.ledger


@pytest.mark.slow
@pytest.mark.parametrize(
  ('name', 'options'),
  [
    ('error_feedback', {'delay': 1}),
    ('gossip', {'non_iid': True}),
    ('local_steps', {'period': 2}),
    ('sign_momentum', {}),
  ],
)
def test_muon_on_shards_equals_per_shard_with_a_model_per_worker(name, options):
  workers = on_mesh(model=2)
  muon = transforms.muon_adamw(0.02)
  method, specs = METHODS[name](muon, **options), {'kernel': jax.P('model')}
  tx = workers.wrap_optimizer(method, specs=specs, refresh=1)
  step, args = (
    jax.jit(workers.wrap_step(step_of(tx))),
    (PARAMS, tx.init(PARAMS)),
  )
  sharded = workers.per_shard(method, specs)
  reference, models = (
    workers.spmd(step_of(sharded)),
    workers.replicate(PARAMS, specs),
  )
  rows = models, workers.init(sharded, models)
  for _ in range(4):
    *args, _ = jax.block_until_ready(step(*args, BATCH))
    *rows, _ = jax.block_until_ready(reference(*rows, workers.split(BATCH)))
  params, state = jax.device_get(args)
  if state.offsets is None:
    own = np.stack([params['kernel']] * W)
  else:
    own = params['kernel'] + state.offsets['kernel'].reshape(W, 8, 8)
  assert_close(own, rows[0]['kernel'])


@slow
def test_remat_still_recomputes():
  step, *args = wrapped(loss=jax.checkpoint(mean_error))
  assert 'optimization_barrier' in step.lower(*args, BATCH).as_text()


@slow
@pytest.mark.flax
def test_nnx_after_split_with_batch_statistics_and_a_learning_rate_in_the_state():
  from flax import nnx

  method = optax.inject_hyperparams(
    lambda rate: dsgd.local_steps(optax.sgd(rate), axis_name=AXIS, period=2)
  )(0.1)
  model = nnx.Sequential(
    nnx.Linear(8, 8, rngs=nnx.Rngs(0)),
    nnx.BatchNorm(8, momentum=0, rngs=nnx.Rngs(0)),
  )
  optimizer = nnx.Optimizer(
    model, EMULATED.wrap_optimizer(method), wrt=nnx.Param
  )
  graph, state = nnx.split((model, optimizer))

  def step(state, batch):
    model, optimizer = nnx.merge(graph, state)
    optimizer.update(model, nnx.grad(lambda m: jnp.mean(m(batch) ** 3))(model))
    return nnx.state((model, optimizer))

  step = jax.jit(EMULATED.wrap_step(step))
  expected_mean = model.layers[0](BATCH).mean(0)
  nnx.update((model, optimizer), step(state, BATCH))
  assert_close(model.layers[1].mean[...], expected_mean)
  assert optimizer.opt_state.steps[...].tolist() == [1] * W
  assert_close(
    optimizer.opt_state.hyperparams['rate'][...], np.full(W, 0.1, 'f')
  )


@slow
def test_local_steps_start_from_weights_that_are_loaded_after_init():
  method = dsgd.local_steps(SGD, axis_name=AXIS, period=1)
  step, params, state = wrapped(method=method)
  other = EMULATED.wrap_optimizer(method).init(optax.tree.zeros_like(params))
  assert_close(step(params, other, BATCH)[0], step(params, state, BATCH)[0])


@slow
def test_bfloat16_parameters_follow_the_anchor_without_moving_the_models():
  method = dsgd.local_steps(SGD, axis_name=AXIS, period=2)
  params = optax.tree.cast(jax.device_put(PARAMS), jnp.bfloat16)
  tx = EMULATED.wrap_optimizer(method)
  step, reference = (
    jax.jit(EMULATED.wrap_step(step_of(tx))),
    EMULATED.spmd(step_of(method)),
  )
  state, models = tx.init(params), EMULATED.replicate(params)
  rows = EMULATED.init(method, models)
  for _ in range(3):
    params, state, _ = step(params, state, BATCH)
    models, rows, _ = reference(models, rows, EMULATED.split(BATCH))
  assert params['kernel'].dtype == jnp.bfloat16
  own = params['kernel'][None] + state.offsets['kernel']
  np.testing.assert_array_equal(own, np.float32(own.astype(jnp.bfloat16)))
  np.testing.assert_allclose(own, np.float32(models['kernel']), atol=2**-8)


@slow
def test_skip_nonfinite_and_accumulate_fit_inside():
  method = transforms.skip_nonfinite(
    transforms.accumulate(MEAN, 2), axis_name=AXIS
  )
  step, params, state = wrapped(on_mesh(), method)
  for batch in (BATCH, np.where(np.arange(16)[:, None], BATCH, np.nan), BATCH):
    params, state, _ = jax.block_until_ready(step(params, state, batch))
  assert_close(params, first_step(dense())[0])


def test_pinned_rows_warn_until_shard_rows_corrects_them():
  workers = on_mesh()
  tx = workers.wrap_optimizer(MEAN)
  state = jax.eval_shape(tx.init, PARAMS)
  step = workers.wrap_step(step_of(tx))
  with pytest.warns(UserWarning, match='not sharded over .*shard_rows'):
    jax.jit(step, out_shardings=workers.replicated).lower(PARAMS, state, BATCH)
  pinned = workers.shard_rows(workers.replicated, (PARAMS, state, ()))
  jax.jit(step, out_shardings=pinned).lower(PARAMS, state, BATCH)
  assert set(jax.tree.leaves(pinned[1])) == {workers.sharding}
  with pytest.raises(ValueError, match='also pass the state'):
    workers.shard_rows(workers.replicated)

  with pytest.warns(UserWarning, match='a mesh axis of their own'):
    jax.jit(step).lower(jax.device_put(PARAMS, workers.sharding), state, BATCH)


@slow
@pytest.mark.parametrize('inside', [1, 2])
@pytest.mark.flax
def test_the_variables_of_an_nnx_optimizer_carry_the_sharding_of_their_rows(
  inside,
):
  from flax import nnx

  workers = on_mesh(model=inside)
  tx = workers.wrap_optimizer(MEAN)
  model = nnx.Linear(8, 8, rngs=nnx.Rngs(0))
  state = nnx.state(nnx.Optimizer(model, tx, wrt=nnx.Param))
  expected = {x.sharding for x in jax.tree.leaves(state['opt_state'])}
  for shardings in (
    nnx.get_named_sharding(state, workers.mesh),
    workers.shard_rows(workers.replicated, state),
  ):
    assert set(jax.tree.leaves(shardings['opt_state'])) == expected
    assert set(jax.tree.leaves(shardings['step'])) == {workers.replicated}
  optimizer = nnx.Optimizer(
    model, workers.wrap_optimizer(METHODS['gossip'](SGD)), wrt=nnx.Param
  )
  params = nnx.state(model, nnx.Param)
  assert_close(optimizer.tx.mean_model(params, optimizer.opt_state), params)
  abstract = nnx.eval_shape(
    lambda: nnx.Optimizer(nnx.Linear(8, 8, rngs=nnx.Rngs(0)), tx, wrt=nnx.Param)
  )
  shardings = nnx.get_named_sharding(nnx.state(abstract), workers.mesh)
  assert set(jax.tree.leaves(shardings['opt_state'])) == expected
  # Other callers store arrays, as they did.
  assert isinstance(tx.init(nnx.state(model)).steps, jax.Array)


@slow
@pytest.mark.parametrize('name', METHODS)
def test_the_copies_of_a_leaf_stay_equal_inside_a_worker(name):
  mesh = runtime.make_mesh(workers=2, a=2, b=2)
  workers = runtime.on_mesh(mesh, AXIS)
  specs = {
    'kernel': jax.P('a', 'b'),
    'gain': jax.P('a'),
    'bias': jax.P(),
    'scale': jax.P(),
  }
  shardings = {key: jax.NamedSharding(mesh, x) for key, x in specs.items()}
  options = {'local_steps': {'period': 2}}.get(name, {})
  tx = workers.wrap_optimizer(
    METHODS[name](optax.adam(0.01), **options), specs=specs
  )

  def loss(params, batch):
    kernel = (
      params['kernel'] * params['gain'][None]
      + (params['bias'] * params['scale'])[None]
    )
    return mean_error({'kernel': kernel}, batch)

  step = jax.jit(
    workers.wrap_step(step_of(tx, loss)), out_shardings=(shardings, None, None)
  )
  params = jax.device_put(dict.fromkeys(specs, BATCH[0]) | PARAMS, shardings)
  state = tx.init(params)
  for _ in range(4):
    params, state, _ = jax.block_until_ready(step(params, state, BATCH))
  for x in params.values():
    for shard in x.addressable_shards:
      np.testing.assert_array_equal(shard.data, np.asarray(x)[shard.index])
  assert (params['bias'] != BATCH[0]).any()


def skips_alone(tx):
  def step(params, state, batch):
    new_params, state, _ = step_of(tx)(params, state, batch)
    return optax.tree.where(batch.T @ batch > 0, new_params, params), state

  return step


def logs_offsets(tx):
  def step(params, state, batch):
    params, state, _ = step_of(tx)(params, state, batch)
    return params, jax.tree.leaves(state), state.offsets

  return step


def casts_first(tx):
  def step(params, state, batch):
    return step_of(tx)(optax.tree.scale(2, params), state, batch)

  return step


def is_gradient_small(params, batch):
  return (jax.grad(mean_error)(params, batch)['kernel'] < 1).all()


def maps_over_workers(tx):
  mesh = runtime.make_mesh(workers=W)
  by_worker = {'in_specs': jax.P(AXIS), 'out_specs': jax.P(AXIS)}
  mixed = jax.shard_map(
    lambda x: x - jax.lax.pmean(x, AXIS), mesh=mesh, **by_worker
  )
  return step_of(tx, lambda p, x: mean_error(p, mixed(x)))


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('make_step', 'options', 'message'),
  [
    (lambda tx: step_of(tx, more=is_gradient_small), {}, "result '2' differs.*metrics="),
    (step_of, {'metrics': 'median'}, 'metrics must be'),
    (step_of, {'batch': 'tokens'}, "with examples, must be .*'batch'"),
    (step_of, {'batch_axis': 2}, "axis 2 of 'batch' must have examples"),
    (lambda tx: jax.jit(step_of(tx)), {}, 'outside of any jit'),
    (lambda tx: lambda params, state, batch: params, {}, 'must call the update'),
    (skips_alone, {'metrics': 'mean'}, "one worker's examples change the parameters"),
    (logs_offsets, {}, "'2/kernel' .* outside of the step"),
    (casts_first, {}, 'cast a copy'),
    (lambda tx: step_of(tx, lambda p, x: mean_error(p, x.reshape(16, 8))), {}, 'take sizes from'),
    (lambda tx: step_of(tx, more=lambda p, x: x @ x.T), {}, 'at most one axis of examples'),
    (maps_over_workers, {}, "must not use the workers' axis"),
  ],
)  # fmt: skip
def test_what_cannot_work_names_the_fix_in_one_line(
  make_step, options, message
):
  workers = on_mesh()
  tx = workers.wrap_optimizer(dsgd.algorithms.local_sgd(0.1, 2, axis_name=AXIS))
  state = jax.eval_shape(tx.init, PARAMS)
  with pytest.raises(ValueError, match=message) as error:
    jax.eval_shape(
      workers.wrap_step(make_step(tx), **options), PARAMS, state, BATCH
    )
  assert '\n' not in str(error.value)


@slow
def test_a_missing_part_is_named():
  tx = EMULATED.wrap_optimizer(MEAN)
  state = tx.init(PARAMS)
  with pytest.raises(ValueError, match='must communicate'):
    EMULATED.wrap_optimizer(SGD).init(PARAMS)
  with pytest.raises(ValueError, match='wrap_step has wrapped'):
    tx.update(PARAMS, state, PARAMS)
  with pytest.raises(ValueError, match=r'must begin with \(2,\)'):
    jax.eval_shape(
      runtime.emulate(2).wrap_step(step_of(tx)), PARAMS, state, BATCH
    )
  with pytest.raises(ValueError, match='skip_nonfinite'):
    EMULATED.wrap_optimizer(optax.apply_if_finite(MEAN, 3)).init(PARAMS)


def test_three_lines_suffice_since_the_optimizer_keeps_its_workers():
  tx = runtime.emulate(W).wrap_optimizer(MEAN)
  step = jax.jit(tx.workers.wrap_step(step_of(tx, more=mean_error)))
  actual = first_step((step, PARAMS, tx.init(PARAMS)))
  assert_close(actual, first_step(dense(more=mean_error)))


def lagged_decay():
  def update(grads, scale, params):
    updates = jax.tree.map(
      lambda g, x: -0.1 * g - 0.01 * scale * x, grads, params
    )
    return updates, 0.9 * scale + 0.1 * optax.tree.norm(grads)

  return optax.GradientTransformation(lambda _: jnp.ones(()), update)


@slow
@pytest.mark.parametrize(
  ('name', 'optimizer', 'options', 'fields'),
  [
    ('gossip', optax.set_to_zero(), {}, (True, True)),
    ('error_feedback', lagged_decay(), {}, (True, True)),
    (
      'error_feedback',
      optax.contrib.dadapt_adamw(weight_decay=0.1),
      {'delay': 1},
      (True, True),
    ),
    ('local_steps', lagged_decay(), {}, (True, False)),
    ('error_feedback', optax.lamb(0.1, weight_decay=0.1), {}, (False, False)),
  ],
)
def test_a_state_has_the_fields_that_it_had_in_0_4_0(
  name, optimizer, options, fields
):
  step, params, state = wrapped(method=METHODS[name](optimizer, **options))
  assert (state.offsets is not None, state.bytes_sent is not None) == fields
  assert jax.tree.structure(
    step.eval_shape(params, state, BATCH)[1]
  ) == jax.tree.structure(state)


@pytest.mark.sampled
@pytest.mark.parametrize('name', METHODS)
def test_the_optimizer_may_close_over_a_traced_learning_rate(name):
  def run(rate):
    method = METHODS[name](optax.sgd(rate, momentum=0.9))
    step, params, state = wrapped(method=method)
    return step(params, state, BATCH)[:2]

  traced, constant = jax.jit(run)(0.1), run(0.1)
  assert_close(*((x[0], x[1].offsets) for x in (traced, constant)))
