"""Laws that every transform obeys, over the examples of `transform_examples`."""

from __future__ import annotations

import functools
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec

from jax_dsgd import (
  compressors,
  learned,
  ledger,
  memories,
  runtime,
  topologies,
  transforms,
)
from tests.laws import transform_parts as parts
from tests.laws.transform_examples import TRANSFORMS, WITH_COMPRESSOR
from tests.laws.transform_parts import AXIS

W = 8
STEPS = 5

EXAMPLES = {
  f'{name}-{i}': (row, example)
  for name, row in TRANSFORMS.items()
  for i, example in enumerate(row.examples)
}
COMMUNICATING = {
  id_: case for id_, case in EXAMPLES.items() if case[0].communicates
}
every_transform = pytest.mark.parametrize(
  ('row', 'make'), EXAMPLES.values(), ids=EXAMPLES
)
every_communicating = pytest.mark.parametrize(
  ('row', 'make'), COMMUNICATING.values(), ids=COMMUNICATING
)


def random_tree(*lead, seed=0, dtype=np.float32):
  """A tree of two leaves with the given leading axes."""
  rng = np.random.default_rng(seed)
  return {
    'w': rng.normal(size=(*lead, 3, 5)).astype(dtype),
    'b': rng.normal(size=lead).astype(dtype),
  }


def to_numpy(tree):
  """The leaves as NumPy arrays, keys as their words."""

  def convert(x):
    is_key = jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
    return np.asarray(jax.random.key_data(x) if is_key else x)

  return [convert(x) for x in jax.tree.leaves(tree)]


def assert_close(actual, expected, rtol=1e-5, atol=1e-6):
  assert jax.tree.structure(actual) == jax.tree.structure(expected)
  for x, y in zip(to_numpy(actual), to_numpy(expected), strict=True):
    np.testing.assert_allclose(x, y, rtol=rtol, atol=atol)


def first_update(tx, updates, params, count, **extra):
  """The updates and state after one step of emulated workers."""

  def step(updates, params):
    return tx.update(updates, tx.init(params), params, **extra)

  return jax.jit(runtime.emulate(count).spmd(step))(updates, params)


def shapes_after(tx, count, updates, params, state=None):
  """Shapes of the initial state, and of the updates and the state after one step."""
  spmd = runtime.emulate(count).spmd
  state = jax.eval_shape(spmd(tx.init), params) if state is None else state
  return state, jax.eval_shape(spmd(tx.update), updates, state, params)


def test_every_transform_has_examples(require_examples):
  public = types.SimpleNamespace(**{**vars(learned), **vars(transforms)})
  require_examples(public, optax.GradientTransformation, TRANSFORMS)


@pytest.mark.sampled
@pytest.mark.parametrize('name', TRANSFORMS)
def test_one_worker_is_plain_optax(name, run):
  row = TRANSFORMS[name]
  tx = row.examples[0](1) if row.alone is None else row.alone
  gradients = random_tree(STEPS, 1)
  params = random_tree(1, seed=1)
  new_params, _, updates = run(tx, runtime.emulate(1), params, gradients)
  expected_params, _, expected = run(
    row.one_worker, runtime.emulate(1), params, gradients
  )
  assert_close((new_params, updates), (expected_params, expected))


@functools.cache
def emulated(make):
  """The last params and state, and all updates, of a loop of emulated workers."""
  tx = make(W)
  gradients = random_tree(STEPS, W)
  params = random_tree(W, seed=1)
  workers = runtime.emulate(W)
  state = jax.jit(workers.spmd(tx.init))(params)
  update = jax.jit(workers.spmd(tx.update))
  history = []
  for t in range(STEPS):
    updates, new_state = update(
      jax.tree.map(lambda g, t=t: g[t], gradients), state, params
    )
    assert shapes_and_dtypes(new_state) == shapes_and_dtypes(state)
    state = new_state
    params = jax.tree.map(np.add, params, updates)
    history.append(updates)
  return params, state, jax.tree.map(lambda *x: np.stack(x), *history)


@pytest.mark.sampled
@every_transform
def test_a_scan_on_a_mesh_is_a_loop_of_emulated_workers(row, make, eight, run):
  on_mesh = run(make(W), eight, random_tree(W, seed=1), random_tree(STEPS, W))
  assert_close(on_mesh, emulated(make))


def shapes_and_dtypes(tree):
  return jax.tree.map(lambda x: (x.shape, x.dtype), tree)


@pytest.mark.sampled
@pytest.mark.pairs
@every_transform
def test_a_state_made_inside_shard_map_fits_a_scan(row, make, eight):
  """With check_vma=True too: `init` returns values of the same types as `update`."""
  tx = make(W)

  def worker(params, gradients):
    def step(state, gradient):
      updates, state = tx.update(gradient, state, params)
      return state, updates

    return jax.lax.scan(step, tx.init(params), gradients)

  jax.eval_shape(eight.spmd(worker), random_tree(W), random_tree(W, 3))


@pytest.mark.sampled
@pytest.mark.pairs('emulated')
@pytest.mark.parametrize('name', TRANSFORMS, ids='{}-0'.format)
def test_pmap_gives_the_same_as_vmap(name):
  make = TRANSFORMS[name].examples[0]
  tx = make(W)
  gradients, expected = jax.tree.map(
    lambda x: x[0], (random_tree(STEPS, W), emulated(make)[2])
  )
  params = random_tree(W, seed=1)

  def step(updates, params):
    return tx.update(updates, tx.init(params), params)[0]

  assert_close(jax.pmap(step, axis_name=AXIS)(gradients, params), expected)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', WITH_COMPRESSOR)
def test_a_policy_equals_its_compressors_leaf_by_leaf(name, run, eight):
  make = WITH_COMPRESSOR[name]
  top_k = compressors.top_k(0.3)
  policy = compressors.by_leaf(('unsent', None), ('sparse', top_k))
  rng = np.random.default_rng(0)
  shapes = {'dense': (4,), 'sparse': (3, 5), 'unsent': (6,)}
  params = {
    leaf: rng.normal(size=(W, *s)).astype(np.float32)
    for leaf, s in shapes.items()
  }
  gradients = {
    leaf: rng.normal(size=(STEPS, W, *s)).astype(np.float32)
    for leaf, s in shapes.items()
  }

  # The same transform on each leaf alone.
  expected = {}
  nbytes = 0
  for leaf, compressor in (
    ('dense', compressors.identity()),
    ('sparse', top_k),
  ):
    _, state, expected[leaf] = run(
      make(compressor, W), runtime.emulate(W), params[leaf], gradients[leaf]
    )
    nbytes = nbytes + ledger.bytes_sent(state)

  # A leaf that is not sent: each worker goes on as if it were the only one.
  one_worker = make(compressors.identity(), 1)
  rows = [
    run(
      one_worker,
      runtime.emulate(1),
      params['unsent'][[w]],
      gradients['unsent'][:, [w]],
    )[2]
    for w in range(W)
  ]
  expected['unsent'] = np.concatenate(rows, axis=1)

  for workers in (runtime.emulate(W), eight):
    _, state, updates = run(make(policy, W), workers, params, gradients)
    assert_close(updates, expected)
    np.testing.assert_array_equal(ledger.bytes_sent(state), nbytes)


DTYPES = [
  ('bfloat16', 'bfloat16'),
  ('float32', 'bfloat16'),
  ('float32', 'float16'),
]


@pytest.mark.sampled
@pytest.mark.pairs
@every_transform
@pytest.mark.parametrize('dtypes', DTYPES, ids='-'.join)
def test_state_and_updates_keep_their_types(row, make, dtypes):
  """From shapes alone, so `init` runs on ShapeDtypeStruct; a fixed point holds for all steps."""
  tree = random_tree(W)
  params = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape, dtypes[0]), tree
  )
  updates = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape, dtypes[1]), tree
  )
  state, (new_updates, new_state) = shapes_after(make(W), W, updates, params)
  assert new_state == state
  if row.moves_params:
    wider = jnp.promote_types(*dtypes)
    assert all(leaf.dtype == wider for leaf in jax.tree.leaves(new_updates))
  elif row.communicates:  # otherwise an inner transform may choose the dtype
    assert new_updates == updates
  for path, leaf in jax.tree_util.tree_leaves_with_path(state):
    if any(
      getattr(entry, 'name', '') in ('residual', 'reference', 'received')
      for entry in path
    ):
      assert leaf.dtype == jnp.float32


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', TRANSFORMS)
def test_composes_with_optax(name):
  """Inside a chain, a partition by labels and injected hyperparameters, for three steps."""
  tx = TRANSFORMS[name].examples[0](W)
  schedule = optax.piecewise_constant_schedule(0.5, {1: 0.1})  # 0.5, then 0.05
  adam = optax.chain(optax.clip(1.0), optax.scale_by_adam())

  def compose(learning_rate):
    only_w = optax.partition(
      {'on': tx, 'off': optax.set_to_zero()}, {'w': 'on', 'b': 'off'}
    )
    return optax.chain(adam, only_w, optax.scale(learning_rate))

  composed = optax.inject_hyperparams(compose)(learning_rate=schedule)

  def worker(gradients, params):
    def step(states, gradient):
      composed_state, adam_state, tx_state = states
      updates, composed_state = composed.update(
        gradient, composed_state, params
      )

      # The same by hand, without the learning rate.
      expected, adam_state = adam.update(gradient, adam_state, params)
      expected, tx_state = tx.update(
        {'w': expected['w']}, tx_state, {'w': params['w']}
      )
      return (composed_state, adam_state, tx_state), (updates, expected)

    states = (
      composed.init(params),
      adam.init(params),
      tx.init({'w': params['w']}),
    )
    return jax.lax.scan(step, states, gradients)[1]

  gradients = jax.tree.map(lambda g: np.moveaxis(g, 0, 1), random_tree(3, W))
  updates, expected = jax.jit(runtime.emulate(W).spmd(worker))(
    gradients, random_tree(W, seed=1)
  )
  assert not np.asarray(updates['b']).any()
  rates = np.float32([0.5, 0.05, 0.05])[None, :, None, None]
  np.testing.assert_allclose(
    updates['w'], expected['w'] * rates, rtol=1e-5, atol=1e-6
  )


def mixed_tree(count):
  """Leaves that are not communicated, and a 0-d leaf that is; one row per worker."""
  rows = np.arange(count)
  return {
    'w': rows[:, None] + np.float32([1.5, -2, 3]),
    'scalar': rows + np.float32(0.5),
    'int': rows.astype(np.int32) + 3,
    'bool': rows % 2 == 0,
    'empty': np.zeros((count, 0), np.float32),
    'none': None,
  }


@pytest.mark.sampled
@pytest.mark.pairs
@every_communicating
def test_leaves_that_are_not_communicated_stay_and_cost_nothing(row, make):
  tx = row.for_integers or make(2)
  params = mixed_tree(2)
  only_floats = {'w': params['w'], 'scalar': params['scalar']}

  def steps(*trees):
    return tuple(tx.update(x, tx.init(x), x) for x in trees)

  results = jax.jit(runtime.emulate(2).spmd(steps))(params, only_floats)
  (updates, state), (expected, expected_state) = results
  for leaf in ('int', 'bool', 'empty'):
    assert updates[leaf].dtype == params[leaf].dtype
    np.testing.assert_array_equal(updates[leaf], params[leaf])
  assert updates['none'] is None
  assert updates['scalar'].shape == (2,)
  assert (ledger.bytes_sent(state) == ledger.bytes_sent(expected_state)).all()
  assert np.all(ledger.bytes_sent(state) > 0)
  # A leaf's key depends on its place among the communicated leaves, so keys are
  # the same too.
  np.testing.assert_allclose(updates['w'], expected['w'], rtol=1e-6)


@pytest.mark.sampled
@pytest.mark.pairs
@every_communicating
def test_gradients_of_integers_pass(row, make):
  """`jax.grad(allow_int=True)` gives float0 for integers, and optax makes floats of zeros."""
  tx = row.for_integers or make(2)

  def step(params):
    gradient = jax.grad(lambda p: jnp.sum(p['w'] ** 2), allow_int=True)(params)
    assert gradient['int'].dtype == jax.dtypes.float0
    for zeros in (gradient['int'], jnp.zeros(())):
      updates, _ = tx.update(gradient | {'int': zeros}, tx.init(params), params)
      assert updates['int'].dtype == zeros.dtype
    return updates['w']

  tree = mixed_tree(2)
  params = {'w': tree['w'], 'int': tree['int']}
  assert jax.eval_shape(runtime.emulate(2).spmd(step), params).shape == (2, 3)


@pytest.mark.parametrize(
  'name', ['compressed_mean', 'vote_majority', 'mix_compressed']
)
def test_complex_leaves_are_refused_by_name(name):
  params = {'layer': {'phase': np.ones((2, 3), np.complex64)}}
  with pytest.raises(ValueError, match='layer/phase.*complex64') as error:
    shapes_after(TRANSFORMS[name].examples[0](2), 2, params, params)
  assert '\n' not in str(error.value)


def test_a_mean_accepts_complex_leaves():
  rows = np.array([[3 + 4j], [1 - 2j]], np.complex64)
  updates, _ = first_update(transforms.mean_over(AXIS), rows, rows, 2)
  np.testing.assert_allclose(updates, [[2 + 1j]] * 2)


top_k = compressors.top_k(0.3)
WITH_MEMORY = {
  'residual': parts.compressed_mean(top_k, memories.residual()),
  'reference': parts.compressed_mean(top_k, memories.reference()),
  'gossip': parts.mix_compressed(
    topologies.ring(2), top_k, memories.reference()
  ),
  'anchor': parts.local_steps(optax.sgd(0.1), 2),
}


@pytest.mark.parametrize('name', WITH_MEMORY)
@pytest.mark.parametrize(
  ('change', 'leaf'),
  [
    (lambda p: p | {'more': p['a']}, 'more'),
    (lambda p: {'a': p['a']}, 'b'),
    (lambda p: p | {'b': np.zeros((2, 1), np.float32)}, 'b'),
    (lambda p: p | {'b': p['b'].astype(np.int32)}, 'b'),
  ],
  ids=['more', 'fewer', 'shape', 'kind'],
)
def test_a_tree_that_changed_is_refused_by_name(name, change, leaf):
  params = {
    'a': np.zeros((2, 3), np.float32),
    'b': np.zeros((2, 4), np.float32),
  }
  state = jax.eval_shape(
    runtime.emulate(2).spmd(WITH_MEMORY[name].init), params
  )
  changed = change(params)
  with pytest.raises(ValueError, match=rf"'{leaf}'"):
    shapes_after(WITH_MEMORY[name], 2, changed, changed, state)


@pytest.mark.parametrize('name', WITH_MEMORY)
def test_the_order_of_a_dict_does_not_matter(name):
  rng = np.random.default_rng(0)
  params = {k: rng.normal(size=(2, 4)).astype(np.float32) for k in ('a', 'b')}
  reordered = dict(reversed(params.items()))
  tx = WITH_MEMORY[name]
  state = jax.eval_shape(runtime.emulate(2).spmd(tx.init), params)
  shapes_after(tx, 2, reordered, reordered, state)
  assert_close(
    first_update(tx, params, params, 2),
    first_update(tx, reordered, reordered, 2),
  )


@pytest.mark.sampled
@every_communicating
def test_gradients_that_were_summed_already_are_refused(row, make, eight):
  """Inside shard_map the gradient of a replicated value is a sum over workers."""
  tx = make(W)

  def step(params, target):
    gradient = jax.grad(lambda p: jnp.sum((p['w'] - target[0]) ** 2))(params)
    return tx.update(gradient, tx.init(params), params)[0]

  specs = (PartitionSpec(), PartitionSpec(AXIS))
  sharded = jax.shard_map(
    step, mesh=eight.mesh, in_specs=specs, out_specs=specs[1]
  )
  with pytest.raises(ValueError, match="'w' must vary over axis 'workers'"):
    jax.eval_shape(
      sharded, {'w': np.zeros(3, np.float32)}, np.zeros((W, 3), np.float32)
    )


@pytest.mark.parametrize('name', ['mix_neighbors', 'mix_compressed'])
def test_a_topology_of_another_size_is_refused(name):
  with pytest.raises(ValueError, match='must have 3 workers, .* got 4'):
    shapes_after(
      TRANSFORMS[name].examples[0](4), 3, random_tree(3), random_tree(3)
    )


@pytest.mark.parametrize(
  'name', [name for name, row in TRANSFORMS.items() if row.communicates]
)
def test_an_axis_that_is_not_bound_is_refused(name):
  tx = TRANSFORMS[name].examples[0](2)
  with pytest.raises(
    ValueError, match="axis_name must be bound .* got 'workers'"
  ):
    jax.eval_shape(lambda x: tx.update(x, tx.init(x), x), random_tree())


@pytest.mark.sampled
@pytest.mark.pairs
@every_transform
def test_extra_arguments_are_accepted(row, make):
  tx = optax.with_extra_args_support(make(2))

  def step(updates, params):
    _, grad_fn = transforms.gradients_of(lambda _: updates, params)
    extra = {'value': 1.0, 'grad_fn': grad_fn, 'control': None}
    return tx.update(updates, tx.init(params), params, **extra)

  jax.eval_shape(
    runtime.emulate(2).spmd(step), random_tree(2), random_tree(2, seed=1)
  )


@pytest.mark.parametrize(
  'name',
  ['mix_neighbors', 'mix_compressed', 'local_steps', 'step_ahead', 'lazy_mean'],
)
def test_transforms_that_need_params_say_so(name):
  tx = TRANSFORMS[name].examples[0](2)
  with pytest.raises(ValueError, match=r'update\(\w+, state, params'):
    jax.eval_shape(
      runtime.emulate(2).spmd(lambda x: tx.update(x, tx.init(x))),
      random_tree(2),
    )


def test_wrappers_pass_extra_arguments_on():
  """`value`, `grad_fn` and params reach the inner transform: u = value grad_fn(params)."""

  def update(updates, state, params=None, *, value, grad_fn, **extra):
    return jax.tree.map(lambda g: value * g, grad_fn(params)), state

  def ten_times(params):
    return jax.tree.map(lambda x: 10 * x, params)

  needs_extra = optax.GradientTransformationExtraArgs(lambda params: (), update)
  params = {'x': jnp.array([[1.0], [2.0]])}
  for tx in (
    transforms.local_steps(needs_extra, optax.identity(), 3),
    transforms.local_steps(optax.set_to_zero(), needs_extra, 1),
    transforms.skip_nonfinite(needs_extra, axis_name=AXIS),
  ):
    updates, _ = first_update(
      tx, params, params, 2, value=2.0, grad_fn=ten_times
    )
    assert updates['x'].tolist() == [[20.0], [40.0]]
