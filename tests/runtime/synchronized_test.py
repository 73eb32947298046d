"""A wrapped step may sum over the workers' axis, as synchronized batch normalization does."""

import functools

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import jax_dsgd as dsgd
from jax_dsgd import runtime, transforms
from tests.runtime.wrapped_step_test import AXIS, EMULATED, W, on_mesh

slow = pytest.mark.slow
SGD = optax.sgd(1.0)
FEATURES = 6
_RNG = np.random.default_rng(0)
KERNEL = np.float32(_RNG.normal(size=(FEATURES, FEATURES)))
# Each worker's examples have another mean.
BATCH = np.float32(
  _RNG.normal(size=(16, FEATURES)) + np.arange(16)[:, None] / 8
)


def error(y, x):
  return jnp.mean((jnp.tanh(y) - x) ** 2)


def of_linen(axis, masked=False, **options):
  """Returns parameters, running statistics, and the loss with the new statistics."""
  norm = linen.BatchNorm(False, momentum=0.5, axis_name=axis, **options)
  stats = norm.init(jax.random.key(0), BATCH)
  params = KERNEL, stats.pop('params')

  def loss(params, stats, x):
    mask = x[:, :1] > 0.5 if masked else None
    variables = stats | {'params': params[1]}
    y, stats = norm.apply(
      variables, x @ params[0], mask=mask, mutable='batch_stats'
    )
    return error(y, x), stats

  return params, stats, loss


def of_nnx(axis):
  norm = nnx.BatchNorm(FEATURES, momentum=0.5, axis_name=axis, rngs=nnx.Rngs(0))
  graph, params, stats = nnx.split(norm, nnx.Param, ...)

  def loss(params, stats, x):
    norm = nnx.merge(graph, params[1], stats, copy=True)
    return error(norm(x @ params[0]), x), nnx.state(norm, nnx.BatchStat)

  return (KERNEL, params), stats, loss


def of_equinox(axis, mode='batch'):
  names = ('batch', *jax.tree.leaves(axis))
  norm, stats = eqx.nn.make_with_state(eqx.nn.BatchNorm)(
    FEATURES, names, momentum=0.5, mode=mode
  )
  params, static = eqx.partition(norm, eqx.is_inexact_array)

  def loss(params, stats, x):
    norm = eqx.combine(params[1], static)
    norm = jax.vmap(norm, (0, None), (0, None), axis_name='batch')
    y, stats = eqx.filter_jit(norm)(x @ params[0], stats)
    return error(y, x), stats

  return (KERNEL, params), stats, loss


def by_hand(axis, around=lambda f: f):
  """Divides a sum by a count, in each of three layers."""

  def total(x):
    return jax.lax.psum(x, axis) if axis else x

  def loss(kernel, stats, x):
    def layer(y, _):
      y = jnp.tanh(y @ kernel)
      mean = total(y.sum(0, keepdims=True)) / total(len(y))
      return y - mean, mean

    y, means = jax.lax.scan(around(layer), x, length=3)
    return error(y, x), (means, total((y > 0).sum()))

  return KERNEL, (), loss


MODELS = {
  'linen': of_linen,
  'two_passes': functools.partial(of_linen, use_fast_variance=False),
  'masked': functools.partial(of_linen, masked=True),
  'nnx': of_nnx,
  'equinox': of_equinox,
  'equinox_ema': functools.partial(of_equinox, mode='ema'),
  'by_hand': by_hand,
  'checkpointed': functools.partial(by_hand, around=jax.checkpoint),
}


def step_of(tx, loss, change=lambda grads: grads):
  def step(params, state, stats, batch):
    results, grads = jax.value_and_grad(loss, has_aux=True)(
      params, stats, batch
    )
    updates, state = tx.update(change(grads), state, params)
    return optax.apply_updates(params, updates), state, results

  return step


def program(model, workers=EMULATED, method=None, **options):
  """Returns a wrapped step, by default a dense one, and its arguments before the batch."""
  params, stats, loss = model(workers.axis_name)
  dense = optax.chain(transforms.mean_over(workers.axis_name), SGD)
  tx = workers.wrap_optimizer(method or dense)
  step = jax.jit(workers.wrap_step(step_of(tx, loss, **options)))
  return step, (params, tx.init(params), stats)


def assert_unchanged(model, workers=EMULATED, batch=BATCH):
  """The referee is the model without an axis, on the global batch. A warning is an error."""
  params, stats, loss = model(None)
  expected = jax.jit(step_of(SGD, loss))(params, SGD.init(params), stats, batch)
  step, args = program(model, workers)
  actual = step(*args, batch)
  pairs = (jax.tree.leaves(x[::2]) for x in (actual, expected))
  for x, y in zip(*pairs, strict=True):
    np.testing.assert_allclose(x, y, 1e-4, 1e-5, strict=True)
  assert not dsgd.verify(step, *args, batch).differences


@pytest.mark.sampled
@pytest.mark.parametrize('where', ['emulated', 'mesh'])
@pytest.mark.parametrize('name', MODELS)
def test_synchronized_statistics_are_those_of_the_global_batch(name, where):
  assert_unchanged(MODELS[name], on_mesh() if where == 'mesh' else EMULATED)


@slow
@pytest.mark.parametrize('name', ['linen', 'equinox'])
def test_one_example_per_worker_suffices(name):
  assert_unchanged(MODELS[name], batch=BATCH[::4])


@slow
@pytest.mark.parametrize('kind', ['Auto', 'Explicit'])
@pytest.mark.parametrize('axes', [AXIS, (AXIS, 'other')])
def test_it_works_on_a_mesh_with_two_axes(kind, axes):
  types = (getattr(jax.sharding.AxisType, kind),) * 2
  mesh = jax.make_mesh((W, 2), (AXIS, 'other'), types)
  with jax.set_mesh(mesh):
    assert_unchanged(of_linen, runtime.on_mesh(mesh, axes))


@slow
def test_it_works_with_high_level_primitives():
  if 'jax_remat3' not in jax.config.values:
    pytest.skip('This JAX has no such flag.')
  jax.config.update('jax_remat3', True)
  try:
    assert_unchanged(MODELS['checkpointed'])
  finally:
    jax.config.update('jax_remat3', False)


@slow
@pytest.mark.parametrize('method', [dsgd.gossip, dsgd.local_steps])
def test_workers_with_their_own_models_get_no_warning(method):
  step, args = program(of_linen, method=method(optax.adam(0.1), axis_name=AXIS))
  assert not dsgd.verify(step, *args, BATCH).differences
  step.trace(*args, BATCH)


@pytest.mark.sampled
@pytest.mark.parametrize('name', MODELS)
def test_a_layer_needs_no_axis(name):
  assert_unchanged(lambda _: MODELS[name](None))


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'trips', 'entries'),
  [
    ('linen', 2, 24),
    ('two_passes', 4, 24),
    ('equinox', 4, 24),
    ('by_hand', 6, 37),
  ],
)
@pytest.mark.parametrize('axis', [AXIS, None])
def test_audit_counts_the_statistics_apart(
  name, trips, entries, axis, monkeypatch
):
  monkeypatch.setattr(runtime._audit.report, '_METRICS', 16)
  step, args = program(lambda _: MODELS[name](axis), on_mesh())
  report = dsgd.audit(step, *args, BATCH)
  assert report.chain[0] == trips + 1
  assert f'bytes in {trips} round trips' in str(report)
  if axis:  # Without it, running means join the last all-reduce.
    nbytes = round(entries * 4 * 2 * (W - 1) / W)
    assert f'sends up to {nbytes} bytes' in str(report)
    # Only the loss and a count are sent besides.
    assert 0 < report.between.step - report.ledger.step - nbytes <= 12
    assert not report.findings


@slow
def test_audit_still_finds_a_pmean_of_the_gradients(monkeypatch):
  monkeypatch.setattr(runtime._audit.report, '_METRICS', 16)
  step, args = program(
    of_linen, on_mesh(), change=lambda x: jax.lax.pmean(x, AXIS)
  )
  (finding,) = dsgd.audit(step, *args, BATCH).findings
  assert 'remove that pmean' in finding


def with_layer(layer):
  def loss(kernel, stats, x):
    return error(layer(x @ kernel), x), stats

  return program(lambda _: (KERNEL, (), loss))


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('layer', 'cause'),
  [
    (lambda y: y / jax.lax.pmean(y.std(0), AXIS)[None], 'a statistic'),
    (lambda y: y - jax.lax.pmean(y, AXIS), 'each example alone'),
  ],
)
def test_a_sum_that_is_not_that_of_the_global_batch_is_refused(layer, cause):
  step, args = with_layer(layer)
  with pytest.raises(ValueError, match=f'would change the gradient.*{cause}'):
    step.trace(*args, BATCH)
  assert dsgd.verify(step, *args, BATCH).differences


def in_own_branch(y):
  return jax.lax.cond(
    y[:, 0].sum() > 0, lambda: y - jax.lax.pmean(y.mean(), AXIS), lambda: y
  )


@pytest.mark.parametrize(
  ('layer', 'text'),
  [
    (
      lambda y: jax.lax.pmean(y, 'batch'),
      "workers' 'workers' or .* got 'batch'",
    ),
    (
      lambda y: y * jax.lax.axis_index(AXIS),
      'got the axis_index at .*synchronized_test',
    ),
    (lambda y: jax.lax.all_gather(y, AXIS)[0], 'got the all_gather at'),
    (in_own_branch, 'branches and loops that depend on the batch'),
  ],
)
def test_other_uses_of_an_axis_get_one_line(layer, text):
  step, args = with_layer(layer)
  with pytest.raises(ValueError, match=text):
    step.trace(*args, BATCH)


def test_a_step_that_only_tests_for_the_axis_finds_it_unbound():
  def layer(y):
    with pytest.raises(NameError):
      jax.lax.axis_size(AXIS)
    return y

  step, args = with_layer(layer)
  step.trace(*args, BATCH)
