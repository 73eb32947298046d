"""Under the six methods, clipping follows the mean gradient, whatever its kind and its place."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import actors, runtime, transforms
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd._internal.optimizers.introspection import TracedOptimizer
from jax_dsgd.actors._shared import jobs
from tests.laws.methods_test import AXIS, METHODS, rows_of, trained
from tests.laws.programs import on_mesh
from tests.laws.shared_statistics_test import FIVE, dense, noise, traced

CLIP = optax.clip_by_global_norm(1.0)
ADAM = optax.adam(0.1)
SIGNS = METHODS['error_feedback']
PARAMS = {'bias': jnp.ones(4), 'kernel': jnp.ones((4, 4))}
# Gradients for [steps, workers], with norms far above the threshold
BATCHES = np.float32(np.random.default_rng(0).normal(1, 3, (4, 4, 4, 4)))


def gradient_of(batch):
  return {'bias': batch[0], 'kernel': batch}


def wrapped_run(tx, workers=None):
  """Returns the mean model after a few steps of a program with one copy of the parameters."""
  workers = workers or runtime.emulate(4)
  tx = workers.wrap_optimizer(tx)

  @jax.jit
  @workers.wrap_step
  def step(params, state, batch):
    def loss(x):
      products = jax.vmap(lambda y: optax.tree.vdot(x, gradient_of(y)))(batch)
      return products.mean()

    updates, state = tx.update(jax.grad(loss)(params), state, params)
    return optax.apply_updates(params, updates), state

  params, state = PARAMS, tx.init(PARAMS)
  for batch in BATCHES:
    params, state = jax.block_until_ready(step(params, state, batch))
  return tx.mean_model(params, state)


def own_run(tx):
  """Returns the models after the same steps in the user's own `vmap`."""

  def gradient(_, worker, step):
    return gradient_of(jnp.asarray(BATCHES)[step, worker])

  return trained(tx, gradient, PARAMS, 4, len(BATCHES))[0]


def program(tx, grads=PARAMS):
  def update(grads, params):
    return tx.update(grads, tx.init(params), params)

  return str(jax.make_jaxpr(update, axis_env=[(AXIS, 4)])(grads, PARAMS))


def assert_equal(found, right):
  chex.assert_trees_all_close(found, right, atol=1e-5)


@pytest.mark.sampled
@pytest.mark.parametrize('name', METHODS)
def test_clipping_before_a_method_equals_clipping_inside(name):
  before = optax.chain(CLIP, METHODS[name](ADAM))
  inside = METHODS[name](optax.chain(CLIP, ADAM))
  assert_equal(wrapped_run(before), wrapped_run(inside))
  chex.assert_trees_all_equal_structs(
    fronts.clipping_inside(before).init(PARAMS), before.init(PARAMS)
  )


@pytest.mark.slow
@pytest.mark.parametrize('name', ['error_feedback', 'quantized_all_reduce'])
def test_a_chain_moves_its_clipping_on_shards_too(name):
  def method(optimizer):
    return getattr(dsgd, name)(optimizer, axis_name='data')

  workers = on_mesh(4, model=2)
  before = wrapped_run(optax.chain(CLIP, method(ADAM)), workers)
  assert_equal(before, wrapped_run(method(optax.chain(CLIP, ADAM)), workers))


def of_job(tx):
  job = actors.Job(
    method=tx,
    params=PARAMS,
    loss=jnp.vdot,
    read=lambda *_: (),
    workers=4,
    batch_size=1,
  )
  return jobs.method_of(job, 4)


def guarded(tx):
  return transforms.skip_nonfinite(tx, axis_name=AXIS)


# From a front and a method to a transform that sees both
PLACES = {
  'transform_gradients': transforms.transform_gradients,
  'skip_nonfinite': lambda *x: guarded(optax.chain(*x)),
  'accumulate': lambda *x: transforms.accumulate(optax.chain(*x), 2),
  'job': lambda *x: of_job(optax.chain(*x)),
  'twice': lambda x, tx: of_job(optax.chain(x, guarded(optax.chain(x, tx)))),
}


@pytest.mark.sampled
@pytest.mark.parametrize('place', PLACES)
def test_whatever_gets_the_chain_moves_its_front(place):
  front = optax.chain(
    optax.zero_nans(), optax.scale_by_schedule(lambda t: 1 / (t + 1)), CLIP
  )
  method = METHODS['quantized_all_reduce']
  whole = optax.chain(*[front] * (1 + (place == 'twice')), ADAM)
  right = PLACES[place](optax.identity(), method(whole, bits=32))
  assert_equal(
    own_run(PLACES[place](front, method(ADAM, bits=32))), own_run(right)
  )


MEAN_NORM = transforms.clip_by_mean_norm(1.0, axis_name=AXIS)
NOISE = optax.add_noise(0.1, 0.0, key=0)
RIGHT_CHAINS = {
  'catalog': optax.chain(CLIP, dense(ADAM)),
  'mean_norm': optax.chain(MEAN_NORM, SIGNS(ADAM)),
  'privacy': optax.chain(CLIP, NOISE, SIGNS(ADAM)),
  'zero_nans': optax.chain(optax.zero_nans(), SIGNS(ADAM)),
  'apply_if_finite': optax.apply_if_finite(SIGNS(ADAM), 3),
  'loss_scale': optax.chain(optax.scale(2**-10), SIGNS(ADAM)),
  'after': optax.chain(SIGNS(ADAM), CLIP),
  'rounds': transforms.local_steps(
    optax.chain(CLIP, optax.sgd(0.1)), SIGNS(optax.sgd(1.0)), 2
  ),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', RIGHT_CHAINS)
def test_other_chains_keep_their_programs(name):
  tx = RIGHT_CHAINS[name]
  assert program(fronts.clipping_inside(tx)) == program(tx)


@pytest.mark.parametrize('name', ['error_feedback', 'quantized_all_reduce'])
def test_a_warning_points_past_the_wrappers(name):
  tx = guarded(optax.chain(CLIP, METHODS[name](optax.MultiSteps(ADAM, 2))))
  with pytest.warns(UserWarning, match='accumulate') as found:
    program(tx)
  assert {x.filename for x in found} == {__file__}


def test_dp_sgd_clips_each_example_by_its_own_norm():
  optimizer = optax.contrib.differentially_private_aggregate(1.0, 1.0, key=0)
  grads = rows_of(PARAMS, 3)
  found = TracedOptimizer(optimizer, grads, optimizer.init(PARAMS), PARAMS, {})
  assert not found.clips()


def by_group(tx):
  labels = {'bias': 0, 'kernel': 1}
  return optax.partition({0: dense(ADAM), 1: tx}, labels)


OBSTACLES = {
  'groups': by_group,
  'accumulate': lambda tx: transforms.accumulate(tx, 2),
  'momentum': lambda tx: optax.chain(optax.ema(0.5), tx),
  'jit': lambda tx: optax.GradientTransformation(tx.init, jax.jit(tx.update)),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', OBSTACLES)
def test_a_clipping_that_cannot_move_is_refused_with_a_remedy(name):
  rest = OBSTACLES[name](METHODS['quantized_all_reduce'](ADAM, bits=32))
  with pytest.raises(ValueError, match='clip_by_mean_norm in its place'):
    runtime.emulate(4).wrap_optimizer(optax.chain(CLIP, rest)).init(PARAMS)
  right = optax.chain(dense(CLIP), OBSTACLES[name](ADAM))
  found = wrapped_run(optax.chain(MEAN_NORM, rest))
  chex.assert_trees_all_close(found, wrapped_run(right), atol=0.03)


def test_workers_refuse_a_chain_that_they_cannot_change():
  workers = runtime.emulate(4)
  rows = workers.replicate(PARAMS)
  with pytest.raises(ValueError, match='transform_gradients'):
    workers.init(optax.chain(CLIP, SIGNS(ADAM)), rows)
  remedy = transforms.transform_gradients(CLIP, SIGNS(ADAM))
  chex.assert_trees_all_equal_structs(
    jax.eval_shape(lambda x: workers.init(remedy, x), rows),
    optax.chain(CLIP, SIGNS(ADAM)).init(PARAMS),
  )


def by_entry(function):
  return optax.stateless_with_tree_map(lambda g, _: function(g))


def by_squared_norm(g):
  return g * jax.lax.rsqrt(jnp.maximum(jnp.sum(g**2), 1))


def as_in_keras(g):
  square = jnp.sum(g**2)
  root = jnp.sqrt(jnp.where(square > 0, square, 1))
  return g / jnp.maximum(jnp.where(square > 0, root, square), 1)


KINDS = {
  'value': optax.clip(0.3),
  'adaptive': optax.adaptive_grad_clip(1e-4, eps=1e4),
  'largest_entry': by_entry(lambda g: g * jnp.minimum(1, 0.5 / abs(g).max())),
  'mean_magnitude': by_entry(lambda g: g / jnp.maximum(1, 9 * abs(g).mean())),
  'squared_norm': by_entry(by_squared_norm),
  'guarded_root': by_entry(as_in_keras),
  'clamp': by_entry(lambda g: jax.lax.clamp(-0.3, g, 0.3)),
  'magnitude': by_entry(lambda g: jnp.sign(g) * jnp.minimum(abs(g), 0.3)),
  'factor_by_entry': by_entry(lambda g: g / jnp.maximum(abs(g) / 0.3, 1)),
  # The two calls of `jnp.clip` share their program.
  'value_twice': optax.chain(optax.clip(0.3), optax.ema(0.5), optax.clip(9.0)),
}


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'kind'),
  [('error_feedback', x) for x in KINDS]
  + [
    (name, kind)
    for name in METHODS
    for kind in ('value', 'adaptive', 'largest_entry')
    if name != 'error_feedback'
  ],
)
def test_every_kind_of_clipping_shortens_steps_as_in_dense_training(name, kind):
  """With each worker's own gradient, the steps are about half as long or shorter."""
  sgd = optax.sgd(0.01, momentum=0.5)
  optimizer = optax.chain(KINDS[kind], sgd)

  def moved(tx):
    def gradient(x, worker, step):
      return 0.1 + noise(x, worker, step)

    return trained(tx, gradient, jnp.zeros((32, 32)), 8, 256)[0].mean()

  ratio = moved(METHODS[name](optimizer)) / moved(dense(optimizer))
  if (
    name == 'sign_momentum'
  ):  # A vote shortens these steps without clipping too.
    ratio /= moved(METHODS[name](sgd)) / moved(dense(sgd))
  assert ratio == pytest.approx(1, abs=0.2)


@pytest.mark.slow
def test_a_bound_that_no_worker_reaches_changes_nothing():
  bounded = optax.chain(optax.clip(float(abs(BATCHES).max())), ADAM)
  assert_equal(own_run(SIGNS(bounded)), own_run(SIGNS(ADAM)))


@pytest.mark.parametrize(
  'optimizer',
  [
    optax.adamax(0.1),
    optax.adafactor(0.1),
    optax.contrib.adopt(0.1),
    optax.chain(ADAM, optax.clip(0.1)),
    by_entry(jax.nn.relu),
    by_entry(jnp.nan_to_num),
    by_entry(lambda g: g / abs(g).max()),
  ],
)
def test_other_bounds_are_no_clipping_of_the_gradient(optimizer):
  assert not traced(optimizer)[0].clips()


@pytest.mark.sampled
@pytest.mark.parametrize('name', FIVE)
def test_entries_that_a_where_replaces_are_refused(name):
  clip = by_entry(lambda g: jnp.where(abs(g) > 0.3, 0.3 * jnp.sign(g), g))
  with pytest.raises(ValueError, match='use optax.clip'):
    program(METHODS[name](optax.chain(clip, ADAM)))
