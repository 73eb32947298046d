"""Laws of the six calls at the top of the package, with their defaults."""

import contextlib
import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import collectives, ledger, planning, runtime, transforms
from jax_dsgd._internal import leaves, membership

AXIS = 'workers'
METHODS = {
  name: functools.partial(getattr(dsgd, name), axis_name=AXIS)
  for name in dsgd.__all__
  if callable(getattr(dsgd, name))
  and name not in ('audit', 'diagnostics', 'verify')
}
SHARED_MODEL = [
  'compression',
  'error_feedback',
  'sign_momentum',
  'quantized_all_reduce',
]
every_method = pytest.mark.parametrize('name', METHODS)
NON_IID = {
  name: functools.partial(method, non_iid=True)
  for name, method in METHODS.items()
  if name not in ('sign_momentum', 'quantized_all_reduce')
}


def rows_of(tree, count):
  return jax.tree.map(lambda x: jnp.stack([x] * count), tree)


def trainer(tx, gradient, workers):
  """Returns `(rows, start, stop) -> rows`, for `gradient(params, worker, step)`."""
  tx = optax.with_extra_args_support(tx)

  @workers.spmd
  def step(params, state, step):
    gradients = gradient(params, jax.lax.axis_index(AXIS), step)
    updates, state = tx.update(gradients, state, params)
    return optax.apply_updates(params, updates), state

  # Hundreds of steps repay the optimization that other tests go without.
  @jax.jit(compiler_options={'xla_backend_optimization_level': 1})
  def train(rows, start, stop):
    def body(i, rows):
      return step(*rows, jnp.full(workers.count, i))

    return jax.lax.fori_loop(start, stop, body, rows)

  return train


def trained(tx, gradient, params, count, steps):
  rows = rows_of((params, tx.init(params)), count)
  return trainer(tx, gradient, runtime.emulate(count))(rows, 0, steps)


# Unoptimized programs would spend most of a test on drawing normal numbers.
_NOISE = np.random.default_rng(0).normal(size=2**15).astype(np.float32)
_NOISE = np.tile(_NOISE - _NOISE.mean(), 2)


def noisy(params, worker, step):
  """The gradient of |x - 1|^2 / 2 with noise of size 1."""
  key = jax.random.fold_in(jax.random.key(worker), step)
  start = jax.random.randint(key, (), 0, _NOISE.size // 2)

  def gradient(x):
    noise = jax.lax.dynamic_slice_in_dim(jnp.asarray(_NOISE), start, x.size)
    return x - 1 + noise.reshape(x.shape).astype(x.dtype)

  return jax.tree.map(gradient, params)


def dense(optimizer):
  return optax.chain(transforms.mean_over(AXIS), optimizer)


PARAMS = {'kernel': jnp.zeros((64, 64)), 'bias': jnp.zeros(7)}


def test_there_are_six():
  assert len(METHODS) == 6


@every_method
@pytest.mark.sampled
@pytest.mark.parametrize('optimizer', [optax.adamw, optax.contrib.muon])
def test_one_worker_is_plain_optax(name, optimizer):
  method = (NON_IID if optimizer is not optax.adamw else {}).get(
    name, METHODS[name]
  )
  optimizer = optimizer(0.1, weight_decay=0.1)
  params, state = trained(method(optimizer), noisy, PARAMS, 1, 20)
  expected, _ = trained(optimizer, noisy, PARAMS, 1, 20)
  for key in PARAMS:
    np.testing.assert_allclose(params[key], expected[key], atol=1e-5)
  assert not ledger.bytes_sent(state).any()


# An embedding table: all workers train every fourth row, row 4 k + 1 is trained by the
# workers TRAINERS[k], and the rows 4 k + 2 by nobody.
TRAINERS = [(0,), (1,), (4,), (0, 2, 4), (1, 2, 3)]
UNUSED = slice(2, None, 4)
RATE, STEPS = 0.002, 400
EMBEDDINGS = {
  'table': jnp.ones((64, 64)),
  'undecayed': jnp.ones((64, 64)),
  'frozen': jnp.ones(9),
}
SCHEDULE = optax.linear_schedule(RATE, RATE / 2, STEPS)


def adamw(learning_rate):
  train = optax.adamw(
    learning_rate,
    weight_decay=0.5,
    mask=lambda tree: {key: key == 'table' for key in tree},
  )
  return optax.partition(
    {'train': train, 'freeze': optax.set_to_zero()},
    {'table': 'train', 'undecayed': 'train', 'frozen': 'freeze'},
  )


def sparse_gradient(params, worker, step):
  uses = np.zeros((8, 64, 1), np.float32)
  for k, workers in enumerate(TRAINERS):
    uses[list(workers), 4 * k + 1] = 1
  is_shared = np.arange(64)[:, None] % 4 == 0
  noise = noisy(params, worker, step)
  own = -jnp.asarray(uses)[worker]
  return {
    key: jnp.where(is_shared, x, own) if x.ndim == 2 else x
    for key, x in noise.items()
  }


def vote_of_parts(server):
  vote = dsgd.transforms.vote_majority(axis_name=AXIS, server=server)
  return lambda _: optax.chain(
    dsgd.transforms.decay_after(adamw(1.0), vote, axis_name=AXIS),
    optax.scale_by_learning_rate(SCHEDULE, flip_sign=False),
  )


WITH_VOTES = {
  **METHODS,
  'majority_vote': vote_of_parts(None),
  'majority_vote_with_server': vote_of_parts(dsgd.memories.none()),
}
# Votes cancel in pairs of workers, so an odd number is another case.
CASES = [(name, count) for count in (8, 5) for name in WITH_VOTES]


@functools.cache
def embeddings(name, count):
  tx = {**WITH_VOTES, 'dense': dense}[name](adamw(SCHEDULE))
  params, _ = trained(tx, sparse_gradient, EMBEDDINGS, count, STEPS)
  return jax.tree.map(np.asarray, params)


@pytest.mark.slow
@pytest.mark.parametrize(('name', 'count'), CASES)
@pytest.mark.sampled
def test_an_entry_without_a_gradient_changes_as_under_the_dense_optimizer(
  name, count
):
  params, expected = embeddings(name, count), embeddings('dense', 8)
  assert expected['table'][0, UNUSED].max() < 0.75
  # One bit has no zero, so such an entry stays within a step or a round, with its gain.
  tolerance = 1.5 * RATE * (8 if name == 'local_steps' else 1)
  for key in ('table', 'undecayed'):
    np.testing.assert_allclose(
      params[key][:, UNUSED].mean(0), expected[key][0, UNUSED], atol=tolerance
    )
  np.testing.assert_array_equal(params['frozen'], 1.0)
  if name not in ('gossip', 'local_steps'):
    assert not np.ptp(params['table'], axis=0).any()


@pytest.mark.parametrize(('name', 'count'), CASES)
@pytest.mark.sampled
def test_an_entry_that_few_workers_train_moves(name, count):
  """At least half as far as the plain mean of the workers' own steps would."""
  moved = embeddings(name, count)['undecayed'].mean((0, 2)) - 1
  whole = 0.75 * RATE * STEPS
  # Such a row has no noise, but takes the gain of 2.4 that the other rows need.
  for k, workers in enumerate(TRAINERS):
    assert 0.5 * whole * len(workers) / count < moved[4 * k + 1] < 2.2 * whole


@pytest.mark.slow
@pytest.mark.parametrize('name', ['compression', 'error_feedback'])
def test_only_the_gain_moves_a_row_further_than_dense_training(name):
  tx = METHODS[name](adamw(SCHEDULE), gain=1)
  params, _ = trained(tx, sparse_gradient, EMBEDDINGS, 8, STEPS)
  assert params['undecayed'][0, 1::4].max() - 1 < 0.75 * RATE * STEPS


@pytest.mark.slow
def test_signum_moves_an_entry_that_one_worker_trains():
  tx = dsgd.algorithms.signum(RATE, axis_name=AXIS)
  params, _ = trained(tx, sparse_gradient, EMBEDDINGS, 8, STEPS)
  moved = np.asarray(params['table'][0]) - 1
  assert moved[1 : 4 * len(TRAINERS) : 4].min() > 0.3 * RATE * STEPS
  assert np.abs(moved[UNUSED]).max() <= 1.01 * RATE


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'count'), list(zip(METHODS, (4, 8, 4, 4, 8, 32), strict=True))
)
def test_a_small_leaf_converges_beside_a_mostly_unused_table(name, count):
  """Both travel in one vector, where the table's few rows dominate the scale of a chunk."""

  def gradient(params, worker, step):
    grads = noisy(params, worker, step)
    return grads | {'table': grads['table'].at[4:].set(0)}

  params = {'bias': jnp.zeros(16), 'table': jnp.zeros((256, 8))}
  params, _ = trained(METHODS[name](DECAYING), gradient, params, count, 1000)
  assert np.mean((params['bias'] - 1) ** 2) < 0.05


def test_the_vote_stops_soon_after_an_entrys_last_gradient():
  """Adam's step there decays for hundreds of steps, and keeps its sign."""

  def gradient(params, worker, step):
    once = jnp.where(step == 0, -1.0, 0.0)
    return noisy(params, worker, step).at[32:].set(once)

  tx = METHODS['sign_momentum'](optax.adam(RATE))
  params, _ = trained(tx, gradient, jnp.zeros(64), 4, STEPS)
  assert 0 < params[0, 32:].min() and params[0, 32:].max() < 30 * RATE


COUPLED = {
  'l2_momentum': optax.chain(
    optax.add_decayed_weights(0.1), optax.sgd(0.1, momentum=0.9)
  ),
}
ACCEPTED = {
  'l2': optax.chain(optax.add_decayed_weights(0.1), optax.adam(0.1)),
  'lamb': optax.lamb(0.1, weight_decay=0.1),
  'l1': optax.chain(
    optax.adam(0.1),
    optax.stateless(lambda u, x: u - 0.01 * jnp.sign(x)),
  ),
  'adamw': optax.adamw(0.1),
  'lion': optax.lion(0.1),
  'clipped': optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.1)),
  'injected': optax.inject_hyperparams(optax.adamw)(0.1),
  'accumulated': optax.MultiSteps(optax.adamw(0.1), 2),
  'muon': optax.contrib.muon(0.1, weight_decay=0.1),
  'none': optax.sgd(0.1, momentum=0.9),
}


def trace_step(tx, params, count):
  params = jax.eval_shape(lambda: rows_of(params, count))
  state = jax.eval_shape(jax.vmap(tx.init), params)
  update = jax.vmap(tx.update, axis_name=AXIS)
  return state, jax.eval_shape(update, params, state, params)


@pytest.mark.sampled
@pytest.mark.parametrize('optimizer', COUPLED | ACCEPTED)
def test_the_vote_refuses_decay_that_it_cannot_separate(optimizer):
  tx = METHODS['sign_momentum']((COUPLED | ACCEPTED)[optimizer])
  raises = pytest.raises(ValueError, match='cannot be separated')
  with raises if optimizer in COUPLED else contextlib.nullcontext():
    trace_step(tx, jnp.ones((4, 4)), 2)


@pytest.mark.parametrize('name', ['compression', 'error_feedback', 'gossip'])
@pytest.mark.parametrize(
  ('optimizer', 'noise', 'gain'),
  [('sgd', 10, 1), ('adam', 0, 1), ('adam', 40, 2.83)],
)
@pytest.mark.sampled
def test_only_normalized_steps_that_disagree_get_a_gain(
  name, optimizer, noise, gain
):
  def gradient(params, worker, step):
    return noise * noisy(jnp.ones_like(params), worker, step) - 1

  optimizer = getattr(optax, optimizer)(0.001)
  plain = optax.chain(optimizer, transforms.mean_over(AXIS))
  moved, expected = (
    trained(tx, gradient, jnp.zeros(512), 8, 1000)[0].mean()
    for tx in (METHODS[name](optimizer), plain)
  )
  assert moved / expected == pytest.approx(gain, rel=0.15)


DECAYING = optax.adamw(optax.linear_schedule(0.02, 0.0, 1000))


@functools.cache
def run_of(name):
  """The rows at the start and inside a round, the rows at the end, and the trainer."""
  tx = METHODS[name](DECAYING)
  train = trainer(tx, noisy, runtime.emulate(4))
  start = rows_of((PARAMS, tx.init(PARAMS)), 4)
  middle = train(start, 0, 21)
  return start, middle, train(middle, 21, 1000), train


def error_of(rows):
  return float(jnp.mean((rows[0]['kernel'] - 1) ** 2))


@pytest.mark.sampled
@every_method
@pytest.mark.flax
def test_a_resume_through_flax_serialization_is_exact(name):
  from flax import serialization

  start, middle, end, train = run_of(name)
  assert error_of(end) < 0.05
  restored = serialization.from_bytes(start, serialization.to_bytes(middle))
  assert all(type(x) is np.ndarray for x in jax.tree.leaves(restored))
  jax.tree.map(np.testing.assert_array_equal, train(restored, 21, 1000), end)


@pytest.mark.slow
@pytest.mark.sampled
@every_method
@pytest.mark.parametrize('row', [0, 2])
def test_a_resume_from_one_row_repairs_itself(name, row):
  _, middle, end, train = run_of(name)
  copies = rows_of(jax.tree.map(lambda x: x[row], middle), 4)
  assert error_of(train(copies, 21, 1000)) < 1.2 * error_of(end)


@pytest.mark.slow
@pytest.mark.sampled
@every_method
def test_sites_go_on_without_a_lost_worker(name):
  """What restarts comes from `init`, at each survivor's own parameters."""
  _, middle, end, _ = run_of(name)
  tx = METHODS[name](DECAYING)
  params, state = jax.tree.map(lambda x: x[1:], middle)
  anew = membership.restarted(jax.tree.map(lambda x: x[0], state), joins=False)
  state = jax.tree.map_with_path(
    lambda path, x, fresh: fresh if leaves.path_text(path) in anew else x,
    state,
    jax.vmap(tx.init)(params),
  )
  rows = trainer(tx, noisy, runtime.emulate(3))((params, state), 21, 1000)
  assert error_of(rows) < 2 * error_of(end)
  assert np.ptp(rows[0]['kernel'], axis=0).max() < 1e-3


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', ['compression', 'error_feedback', 'quantized_all_reduce']
)
def test_a_copied_residual_restarts_and_a_resized_one_stays(name):
  _, middle, _, train = run_of(name)

  def next_params(rows, keeps):
    def scale(path, x):
      is_residual = 'residual' in jax.tree_util.keystr(path)
      return (
        x * np.reshape(keeps, (4, *[1] * (x.ndim - 1))) if is_residual else x
      )

    return train(jax.tree.map_with_path(scale, rows), 21, 22)[0]['kernel']

  copies = rows_of(jax.tree.map(lambda x: x[0], middle), 4)
  resized = membership.new_rows(middle, np.ones(4, bool), 4)
  every, first = np.float32([1, 1, 1, 1]), np.float32([1, 0, 0, 0])
  assert (next_params(copies, every) == next_params(copies, first)).all()
  assert (next_params(resized, every) != next_params(resized, first)).any()


@pytest.mark.slow
@every_method
@pytest.mark.sampled
@pytest.mark.flax
def test_a_train_state_on_a_mesh_gives_the_emulated_numbers(name):
  from flax.training import train_state

  """Its step passes nothing but gradients."""
  state = train_state.TrainState.create(
    apply_fn=None, params=PARAMS, tx=METHODS[name](DECAYING)
  )

  def step(state):
    worker = jax.lax.axis_index(AXIS)
    return state.apply_gradients(grads=noisy(state.params, worker, state.step))

  on_devices = jax.pmap(step, axis_name=AXIS, devices=jax.devices()[:4])
  # Adam's first steps are all equally large, and rounding would choose the top k.
  _, middle, _, train = run_of(name)
  state = state.replace(
    step=jnp.full(4, 21), params=middle[0], opt_state=middle[1]
  )
  for _ in range(9):
    state = jax.block_until_ready(on_devices(state))
  expected = train(middle, 21, 30)[0]['kernel']
  # Rounding may flip the sign of a few entries.
  assert np.mean(np.abs(state.params['kernel'] - expected) > 1e-4) < 0.01


def link_bytes(tx, params, count):
  """Returns the link bytes of all collectives in a step, from its lowered program."""
  mesh = jax.sharding.AbstractMesh((count,), (AXIS,))

  def step(params, state):
    params, state = jax.lax.pcast((params, state), AXIS, to='varying')
    results = tx.update(params, state, params)
    return jax.tree.map(lambda x: x[None], results)

  mapped = jax.shard_map(
    step, mesh=mesh, in_specs=jax.P(), out_specs=jax.P(AXIS)
  )
  state = jax.eval_shape(tx.init, params)
  lowered = (
    jax.jit(mapped).trace(params, state).lower(lowering_platforms=('cpu',))
  )
  return sum(
    planning.link_bytes(x.kind, x.nbytes, count)
    for x in ledger.collectives(lowered.as_text('hlo'))
  )


# 100,000 parameters in 24 leaves: chunks per leaf would have a few bits each.
SMALL_MODEL = [
  jax.ShapeDtypeStruct(shape, jnp.float32)
  for shape in [(64, 256), (64,), (64,), (256,)] * 6
]


@pytest.mark.parametrize(
  ('name', 'fewer'),
  [
    ('compression', 24),
    ('error_feedback', 24),
    ('sign_momentum', 17),
    ('gossip', 13),
    ('quantized_all_reduce', 7),
    ('local_steps', 19),  # in the step that ends a round
  ],
)
@pytest.mark.parametrize('count', [512, 48])
@pytest.mark.sampled
def test_link_bytes_do_not_grow_with_the_workers(name, fewer, count):
  nbytes = link_bytes(METHODS[name](optax.adam(0.1)), SMALL_MODEL, count)
  all_reduce = link_bytes(transforms.mean_over(AXIS), SMALL_MODEL, count)
  assert fewer < all_reduce / nbytes < 32


@pytest.mark.parametrize('name', SHARED_MODEL)
@pytest.mark.sampled
def test_a_method_fits_a_program_with_one_copy_of_the_parameters(name):
  workers = runtime.emulate(4)
  tx = workers.reduce(METHODS[name](DECAYING))
  jax.eval_shape(tx.update, rows_of(PARAMS, 4), tx.init(PARAMS), PARAMS)


@pytest.mark.sampled
@pytest.mark.parametrize('name', SHARED_MODEL)
def test_an_inactive_worker_keeps_the_shared_model(name):
  """Its schedule of weight decay must not fall behind."""
  tx = METHODS[name](
    optax.adamw(optax.linear_schedule(0.1, 0.0, 10), weight_decay=1.0)
  )

  def update(updates, state, params):
    control = transforms.Control(active=jax.lax.axis_index(AXIS) > 0)
    return tx.update(updates, state, params, control=control)

  controlled = optax.GradientTransformation(tx.init, update)
  params, _ = trained(controlled, noisy, jnp.zeros(64), 3, 8)
  assert params.any() and not np.ptp(params, axis=0).any()


@every_method
def test_a_method_names_a_wrong_optimizer(name):
  with pytest.raises(ValueError, match=f'{name}: optimizer must be'):
    METHODS[name](optax.adam)


AWKWARD = {
  'half': jnp.ones((64, 128), jnp.bfloat16),
  'single': jnp.ones((3, 700)),
  'scalar': jnp.ones(()),
  'empty': jnp.ones((0, 2)),
  'count': jnp.array(3),
}


def are_floats(tree):
  return jax.tree.map(lambda x: jnp.issubdtype(x.dtype, jnp.floating), tree)


@pytest.mark.sampled
@every_method
@pytest.mark.parametrize('platform', ['cuda', 'tpu'])
def test_awkward_leaves_keep_their_types_in_a_scan_on_a_mesh(name, platform):
  """With an injected learning rate, and a state that is made inside the program."""

  def make(learning_rate):
    method = (METHODS | NON_IID if platform == 'cuda' else METHODS)[name]
    return method(optax.masked(optax.adamw(learning_rate), are_floats))

  tx = optax.inject_hyperparams(make, hyperparam_dtype=jnp.float32)(0.1)

  def train(params):
    def step(carry, _):
      params, state = carry
      updates, state = tx.update(params, state, params)
      return (optax.apply_updates(params, updates), state), None

    state = collectives.vary(tx.init(params), AXIS)
    return jax.lax.scan(step, (params, state), length=2)[0][0]

  workers = runtime.on_mesh(runtime.make_mesh(workers=4), AXIS)
  params = {k: x for k, x in AWKWARD.items() if (k, name) != ('half', 'gossip')}
  rows = rows_of(params, 4)
  traced = jax.jit(workers.spmd(train)).trace(rows)
  traced.lower(lowering_platforms=(platform,))
  assert {k: x.dtype for k, x in traced.out_info.items()} == {
    k: x.dtype for k, x in params.items()
  }


@pytest.mark.sampled
@every_method
def test_optax_finds_all_like_the_parameters_but_copies_of_the_model(name):
  tx = METHODS[name](optax.adam(0.1))
  state = optax.tree.map_params(tx, lambda x: None, tx.init(PARAMS))
  for path, x in jax.tree.leaves_with_path(state):
    is_copy = re.search('anchor|reference|received', jax.tree_util.keystr(path))
    assert is_copy or x.shape not in {(64, 64), (7,)}


@pytest.mark.slow
def test_gossip_works_on_a_graph_whose_permutations_leave_workers_out():
  def error(topology):
    tx = METHODS['gossip'](DECAYING, topology=topology)
    return error_of(trained(tx, noisy, PARAMS, 4, 1000))

  assert error(dsgd.topologies.star(4)) < 2 * error(None) < 0.1


@pytest.mark.slow
@pytest.mark.parametrize('count', [3, 4])
def test_sign_momentum_is_the_same_with_sizes_in_the_votes_or_apart(
  count, monkeypatch
):
  def run():
    tx = METHODS['sign_momentum'](optax.sgd(0.1, momentum=0.9))
    params, state = trained(
      tx, noisy, {'kernel': jnp.zeros((256, 128))}, count, 3
    )
    return params['kernel'], ledger.bytes_on_link(state).max()

  params, sent = run()
  monkeypatch.setattr('jax_dsgd.transforms._methods.vote._BLOCK', 1 << 30)
  expected, apart = run()
  np.testing.assert_allclose(params, expected, rtol=1e-5)
  assert sent == pytest.approx(apart, rel=0.01)
