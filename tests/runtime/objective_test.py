"""A wrapped step has the unwrapped gradient or is refused, for random compositions of layers."""

import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import transforms
from tests.runtime.wrapped_step_test import AXIS, EMULATED, W, on_mesh

fixed = jax.lax.stop_gradient
D = 6
_RNG = np.random.default_rng(0)
PARAMS = {
  'first': np.float32(_RNG.normal(size=(D, D)) / 2),
  'inner': np.float32(_RNG.normal(size=(D, D)) / 2),
  'heat': np.float32(0.7),
}


def batch_of(size):
  """The examples of each worker have another mean and scale."""
  rng, ramp = np.random.default_rng(size), np.linspace(0.5, 2, size)[:, None]
  return {
    'x': np.float32(rng.normal(size=(size, D)) * ramp + ramp),
    'y': np.float32(rng.normal(size=(size, D))),
    'group': np.int32(rng.permutation(size) % 3),
    'mask': np.float32(np.arange(size) % 5 < 3)[:, None],
  }


def places(x):
  return jnp.arange(len(x))


def in_backward(function):
  """Returns the identity, whose backward pass applies a function."""
  identity = jax.custom_vjp(lambda x: x)
  identity.defvjp(lambda x: (x, None), lambda _, g: (function(g),))
  return identity


def standardize(x):
  return (x - x.mean(0)) / jnp.sqrt(x.var(0) + 0.1)


def in_layers(x, p, b):
  def layer(x, _):
    return standardize(jnp.sin(x @ p['inner'])), None

  return jax.lax.scan(jax.checkpoint(layer), x, length=2)[0]


def masked_norm(x, p, b):
  mean = x.mean(0, where=b['mask'] > 0)
  return (x - mean) / jnp.sqrt(x.var(0, where=b['mask'] > 0) + 0.1)


def balanced(x, p, b):
  gates = jax.nn.softmax(x)
  load = jnp.bincount(gates.argmax(1), length=D) / len(x)
  return x + jnp.sum(load * gates.mean(0))


def two_views(x, p, b):
  first, second = jnp.split(
    jnp.tanh(jnp.concatenate([x, b['y']]) @ p['inner']), 2
  )
  return first * second


def micro_batches(x, p, b):
  parts = x.reshape(2, -1, D)
  return jax.lax.map(lambda x: jnp.sin(x @ p['inner']), parts).reshape(x.shape)


def carried(x, p, b):
  parts = x.reshape(2, -1, D)
  found = jax.lax.scan(
    lambda h, x: (jnp.tanh(h + x),) * 2, 0 * parts.sum(0), parts
  )
  return found[1].reshape(x.shape)


def neighbors(x, p, b):
  window = jax.lax.reduce_window(x, 0.0, jax.lax.add, (3, 1), (1, 1), 'SAME')
  return window / 3


def shifted_views(x, p, b):
  start = len(x) // 2
  return jnp.concatenate([x, b['y']])[start : start + len(x)]


# From activations [examples, D], the parameters and the batch to such activations
EXACT = {
  'own_places_from_zero': lambda x, p, b: x[0 + 1 * places(x)],
  'dense': lambda x, p, b: jnp.tanh(x @ p['inner']),
  'entrywise': lambda x, p, b: jnp.log2(2 + jnp.sinc(x)) + jnp.polyval(p['inner'][0], jnp.sin(x)),
  'features': lambda x, p, b: jnp.cumsum(jnp.sort(x, 1), 1) / 3,
  'spectrum': lambda x, p, b: jnp.fft.fft(x, axis=1).real / 3,
  'solved': lambda x, p, b: jnp.linalg.solve(p['inner'] + 3 * jnp.eye(D), x.T).T,
  'filtered': lambda x, p, b: jax.vmap(lambda x: jnp.convolve(x, p['inner'][0, :3], 'same'))(x),
  'own_filter': lambda x, p, b: jax.vmap(functools.partial(jnp.convolve, mode='same'))(x, b['y']),
  'own_label': lambda x, p, b: x * x[places(x), b['group']][:, None],
  'flat_label': lambda x, p, b: x * x.ravel()[places(x) * D + b['group']][:, None],
  'adjacent_pairs': lambda x, p, b: jax.nn.softmax(x.reshape(-1, 2, D), 1).reshape(x.shape),
  'strided_pairs': lambda x, p, b: jnp.repeat(x[::2] * x[1::2], 2, 0),
  'two_views': two_views,
  'tiled': lambda x, p, b: (jnp.tile(x, (2, 1)) * jnp.concatenate([x, b['y']]))[len(x) :],
  'micro_batches': micro_batches,
  'in_halves': lambda x, p, b: jax.nn.softmax(x.reshape(2, -1, D) @ p['inner']).reshape(x.shape),
  'batch_norm': lambda x, p, b: standardize(x) * p['heat'],
  'in_layers': in_layers,
  'masked_norm': masked_norm,
  'unbiased': lambda x, p, b: x / x.std(0, ddof=1),
  'softmax_over_batch': lambda x, p, b: len(x) * jax.nn.softmax(x, 0),
  'log_sum': lambda x, p, b: x - jax.nn.logsumexp(x, 0),
  'largest': lambda x, p, b: x / jnp.abs(x).max(),
  'whitened': lambda x, p, b: x @ jnp.linalg.inv(x.T @ x / len(x) + jnp.eye(D)),
  'by_group': lambda x, p, b: jax.ops.segment_sum(x, b['group'], 3)[b['group']] / 4 + x,
  'plain_sum': lambda x, p, b: x + 0.1 * x.sum(0),
  'balanced': balanced,
  'clipped_cotangents': lambda x, p, b: in_backward(lambda g: jnp.clip(g, -0.01, 0.01))(x),
  'squashed_cotangents': lambda x, p, b: in_backward(lambda g: jnp.tanh(9 * g) / 9)(x),
  'centered_cotangents': lambda x, p, b: in_backward(lambda g: g - g.mean(0) / 2)(x),
}  # fmt: skip
MIXING = {
  'halves_as_pairs': lambda x, p, b: jax.nn.softmax(x.reshape(2, -1, D), 0).reshape(x.shape),
  'halves_moved': lambda x, p, b: x.reshape(2, -1, D).swapaxes(0, 1).reshape(x.shape),
  'halves_summed': lambda x, p, b: jnp.cumsum(x.reshape(2, -1, D), 0).reshape(x.shape),
  'scrambled': lambda x, p, b: x.reshape(D, -1).T,
  'unscrambled': lambda x, p, b: x.T.reshape(x.shape),
  'carried': carried,
  'convolution': lambda x, p, b: x * jnp.convolve(x.mean(1), jnp.ones(3), 'same')[:, None],
  'neighbors': neighbors,
  'fft': lambda x, p, b: jnp.fft.fft(x, axis=0).real / 3,
  'qr': lambda x, p, b: x * jnp.linalg.qr(x[:, :2])[0].sum(1, keepdims=True),
  'sorted': lambda x, p, b: jnp.sort(x, 0),
  'running': lambda x, p, b: jax.lax.cummax(fixed(x), 0) + x,
  'scanned': lambda x, p, b: jax.lax.associative_scan(jnp.add, x) / 4,
  'rolled': lambda x, p, b: x + jnp.roll(x, 1, 0),
  'reversed': lambda x, p, b: x[len(x) - 1 - places(x)],
  'next': lambda x, p, b: x[jnp.minimum(places(x) + 1, len(x) - 1)],
  'next_by_start': lambda x, p, b: x[1 + 1 * places(x)],
  'first_half': lambda x, p, b: x[places(x) // 2],
  'first_half_twice': lambda x, p, b: jnp.repeat(x[jnp.arange(len(x) // 2)], 2, 0),
  'tile_and_repeat': lambda x, p, b: (jnp.tile(x, (2, 1)) * jnp.repeat(x, 2, 0))[: len(x)],
  'shifted_views': shifted_views,
  'shifted_by_padding': lambda x, p, b: jax.lax.pad(x, 0.0, [(1, -1, 0), (0, 0, 0)]),
  'first_set': lambda x, p, b: jax.lax.dynamic_update_slice(x, jnp.ones((1, D)), (0, 0)),
  'first_example': lambda x, p, b: x - x[0],
  'median': lambda x, p, b: x - jnp.median(x, 0),
  'product': lambda x, p, b: x * jnp.prod(1 + jnp.tanh(fixed(x)) / 9, 0),
  'attention': lambda x, p, b: jax.nn.softmax(x @ x.T / 9) @ x,
  'by_position': lambda x, p, b: x * jnp.cos(places(x))[:, None],
  'clipped_weights': lambda x, p, b: x @ in_backward(lambda g: g.clip(-0.02, 0.02))(p['inner']),
  'summed_cotangents': lambda x, p, b: in_backward(functools.partial(jnp.cumsum, axis=0))(x),
  'in_own_branch': lambda x, p, b: jax.lax.cond(x.max() < 99, standardize, jnp.sin, x),
}  # fmt: skip
LAYERS = EXACT | MIXING
# From the loss of each entry, the parameters and the batch to one number
TOTALS = {
  'mean': lambda x, p, b: x.mean(),
  'sum': lambda x, p, b: x.sum() / 64,
  'sum_and_penalty': lambda x, p, b: x.sum() / 64 + jnp.sum(p['inner'] ** 2) / 9,
  'sum_and_mean': lambda x, p, b: x.sum() / 64 + jnp.sin(x).mean(),
  'masked': lambda x, p, b: (x * b['mask']).sum() / jnp.maximum(b['mask'].sum(), 1),
  'root': lambda x, p, b: jnp.sqrt(x.mean()),
  'logarithm': lambda x, p, b: jnp.log(x.sum() + 1),
  'dice': lambda x, p, b: ((x * b['y']).sum() + 1) / (x.sum() + 9),
  'weighted': lambda x, p, b: x.mean() / p['heat'] + jnp.log(p['heat']),
  'by_variance': lambda x, p, b: x.mean() + p['heat'] ** 2 * b['x'].var(),
  'balance': lambda x, p, b: jax.nn.one_hot(x.argmax(1), D).mean(0) @ x.mean(0),
  'product_of_sums': lambda x, p, b: jnp.sum(jnp.sin(x).sum(0) * x.mean(0) * p['inner'][0]),
  'worst': lambda x, p, b: x.mean(1).max(),
}  # fmt: skip
CALLS = {'plain': lambda f: f, 'jit': jax.jit, 'checkpoint': jax.checkpoint}


def loss_of(total, call, *layers):
  def loss(params, batch):
    x = batch['x'] @ params['first']
    for name in layers:
      x = LAYERS[name](x, params, batch)
    return TOTALS[total]((jnp.arcsinh(x) - batch['y']) ** 2, params, batch)

  return CALLS[call](loss)


def dense(workers):
  return workers.wrap_optimizer(
    optax.chain(transforms.mean_over(AXIS), optax.sgd(-1.0))
  )


def program(loss, workers=EMULATED, change=None, tx=None, size=16, **options):
  """Returns a step whose first result is the loss and the mean gradient, and its arguments."""
  tx = tx or dense(workers)

  def step(params, state, batch):
    value, grads = jax.value_and_grad(loss)(params, batch)
    if change:
      value, grads = change(grads, params, batch)
    updates, state = tx.update(grads, state, params)
    return (value, updates), optax.apply_updates(params, updates), state

  step = jax.jit(workers.wrap_step(step, **options))
  return step, (PARAMS, tx.init(PARAMS), batch_of(size))


def distance(actual, expected):
  actual, expected = jax.device_get((actual, expected))
  error = optax.tree.norm(optax.tree.sub(actual, expected))
  return float(error / optax.tree.norm(expected))


def assert_exact(loss, unwrapped=None, **options):
  step, args = program(loss, **options)
  value, grads = step(*args)[0]
  expected = jax.jit(jax.value_and_grad(unwrapped or loss))(*args[::2])
  error = distance(grads, expected[1])
  assert error < 2e-4, error
  assert float(value) == pytest.approx(float(expected[0]), 2e-4)


def compositions(seed, count):
  """Each case has a total, a call and three layers. In every other case, a layer may mix."""
  rng = np.random.default_rng(seed)
  for i in range(count):
    pools = TOTALS, CALLS, EXACT, LAYERS if i % 2 else EXACT, EXACT
    yield tuple(str(rng.choice([*x])) for x in pools)


@pytest.fixture(autouse=True)
def _with_rank_promotion():
  with jax.numpy_rank_promotion('allow'):
    yield


@pytest.mark.parametrize(
  'case',
  [
    pytest.param(x, marks=[pytest.mark.slow] * (i >= 8), id='-'.join(x))
    for i, x in enumerate(compositions(0, 120))
  ],
)
def test_a_composition_is_exact_or_refused(case):
  try:
    assert_exact(loss_of(*case))
  except ValueError as error:
    assert str(error).startswith('wrap_step would change')
    assert MIXING.keys() & case


@pytest.mark.parametrize('name', EXACT)
def test_an_exact_layer_is_accepted(name):
  step, args = program(loss_of('sum_and_mean', 'checkpoint', name))
  step.trace(*args)


@pytest.mark.parametrize('name', MIXING)
def test_a_mixing_layer_is_refused_with_its_line(name):
  step, args = program(loss_of('mean', 'plain', name))
  text = r'^wrap_step would change the gradient: .*objective_test\.py:\d+.*verify.*exact=False'
  with pytest.raises(ValueError, match=text):
    step.trace(*args)


@pytest.mark.sampled
@pytest.mark.parametrize('name', MIXING)
def test_a_refused_layer_does_change_the_gradient(name):
  step, args = program(loss_of('mean', 'plain', name))
  assert dsgd.verify(step, *args).differences


def gathered(x):
  return jax.lax.all_gather(x, AXIS, tiled=True)


def clip_loss(gather, params, batch):
  images, texts = batch['x'] @ params['first'], batch['y'] @ params['inner']
  logits = gather(images) @ gather(texts).T * params['heat']
  return optax.softmax_cross_entropy_with_integer_labels(
    logits, places(logits)
  ).mean()


def two_towers(gather, params, batch):
  users, items = batch['x'] @ params['first'], batch['y'] @ params['inner']
  scores = jax.nn.logsumexp(users @ gather(items).T * params['heat'], 1)
  return (scores - (users * items).sum(1)).mean()


def hardest(gather, params, batch):
  losses = gather(((batch['x'] @ params['first'] - batch['y']) ** 2).mean(1))
  return jnp.sort(losses)[-4:].mean() + loss_of('sum', 'jit', 'batch_norm')(
    params, batch
  )


@pytest.mark.sampled
@pytest.mark.parametrize('inside', [0, 1, 2])
@pytest.mark.parametrize('loss', [two_towers, clip_loss, hardest])
def test_gathered_examples_are_those_of_the_global_batch(loss, inside):
  workers = on_mesh(model=inside) if inside else EMULATED
  unwrapped = functools.partial(loss, lambda x: x)
  assert_exact(functools.partial(loss, gathered), unwrapped, workers=workers)
  step, args = program(functools.partial(loss, gathered), workers)
  assert not dsgd.verify(step, *args).differences


@pytest.mark.slow
def test_under_local_steps_each_worker_embeds_its_examples_with_its_own_model():
  method = dsgd.algorithms.local_sgd(0.1, 4, axis_name=AXIS)
  workers, loss = on_mesh(), functools.partial(two_towers, gathered)
  step, (params, state, batch) = program(
    loss, workers, tx=workers.wrap_optimizer(method)
  )

  @jax.jit
  @functools.partial(jax.vmap, axis_name=AXIS)
  def by_hand(params, batch):
    return optax.tree.add_scale(params, -0.1, jax.grad(loss)(params, batch))

  models = EMULATED.replicate(params)
  for _ in range(4):
    _, params, state = jax.block_until_ready(step(params, state, batch))
    models = by_hand(models, EMULATED.split(batch))
  assert distance(params, dsgd.runtime.average(models)) < 1e-5


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('loss', 'entries', 'trips'),
  [
    (functools.partial(two_towers, gathered), 16 * D, 2),
    (loss_of('mean', 'plain', 'dense', 'largest'), 3, 3),
    (loss_of('sum_and_penalty', 'plain', 'dense'), 0, 0),
    (loss_of('weighted', 'checkpoint', 'micro_batches'), 0, 0),
  ],
)
def test_audit_names_what_the_loss_sends(loss, entries, trips):
  step, args = program(loss, on_mesh())
  report = dsgd.audit(step, *args)
  nbytes = round(entries * 4 * 2 * (W - 1) / W)
  assert (f'{nbytes} bytes in {trips} round trips' in str(report)) == bool(
    trips
  )
  # Only the loss is sent besides.
  assert abs(report.between.step - report.ledger.step - nbytes) <= 6


def sorted_experts(params, batch):
  """Two layers, whose loads are those that also size the groups."""
  x, balance = batch['x'], 0
  for kernel in params['first'], params['inner']:
    gates = jax.nn.softmax((x @ kernel)[:, :2])
    chosen = jax.nn.one_hot(gates.argmax(1), 2)
    order, sizes = jnp.argsort(gates.argmax(1)), chosen.sum(0)
    kernels = jnp.stack([kernel, kernel.T])
    y = jnp.einsum(
      'ti,tio->to', x[order], kernels[jnp.int32(places(x) >= sizes[0])]
    )
    x = jnp.tanh(y[jnp.argsort(order)])
    balance += jnp.sum(sizes / len(x) * gates.mean(0))
  return jnp.sum((x - batch['y']) ** 2) / 64 + balance


def test_sorted_experts_are_exact_once_the_user_vouches():
  step, args = program(sorted_experts)
  with pytest.raises(ValueError, match='exact=False'):
    step.trace(*args)
  assert_exact(sorted_experts, exact=False)


def test_local_statistics_are_those_of_each_worker_and_accept_nothing_else():
  loss = loss_of('mean', 'plain', 'batch_norm')

  def by_worker(params, batch):
    return jax.vmap(loss, (None, 0))(params, EMULATED.split(batch)).mean()

  assert_exact(loss, by_worker, local_statistics=True)
  loss = loss_of('sum', 'plain', 'batch_norm')
  assert_exact(loss, lambda *x: W * by_worker(*x), local_statistics=True)
  step, args = program(loss, on_mesh(), local_statistics=True)
  assert dsgd.audit(step, *args).chain[0] == 1
  for name in 'by_position', 'clipped_weights':
    loss = loss_of('mean', 'plain', 'batch_norm', name)
    step, args = program(loss, local_statistics=True)
    with pytest.raises(ValueError, match='would change the gradient'):
      step.trace(*args)


NORMS = {
  'optax': optax.tree.norm,
  'by_hand': lambda g: sum(jnp.vdot(x, x) for x in jax.tree.leaves(g)) ** 0.5,
  'of_norms': lambda g: jnp.linalg.norm(jnp.array([*map(jnp.linalg.norm, jax.tree.leaves(g))])),
}  # fmt: skip


@pytest.mark.sampled
@pytest.mark.parametrize('total', ['mean', 'sum'])
@pytest.mark.parametrize('norm', NORMS)
def test_a_step_clips_by_the_norm_of_the_mean_gradient(norm, total):
  def clip(grads, *_):
    found = NORMS[norm](grads)
    return found, optax.tree.scale(jnp.minimum(0.01 / found, 1), grads)

  loss = loss_of(total, 'plain', 'dense')
  step, (params, state, batch) = program(loss, change=clip)
  exact, expected = clip(jax.grad(loss)(params, batch))
  ratios = []
  for _ in range(20):
    (found, grads), _, state = step(params, state, batch)
    ratios.append(found / exact)
    assert distance(optax.tree.scale(ratios[-1], grads), expected) < 1e-4
  # The workers' own norms are 1.4 times as large.
  assert abs(np.mean(ratios) - 1) < 0.05 and np.std(ratios) < 0.15
  assert not dsgd.verify(step, params, state, batch).differences


def test_sam_is_refused_and_never_sends_its_gradient():
  loss = loss_of('mean', 'plain', 'dense')

  def sam(grads, params, batch):
    moved = optax.tree.add_scale(params, 0.5, grads)
    return jax.value_and_grad(loss)(moved, batch)

  step, args = program(loss, on_mesh(), sam)
  with pytest.raises(ValueError, match='needs the mean gradient.*SAM'):
    step.trace(*args)
  step, args = program(loss, on_mesh(), sam, exact=False)
  report = dsgd.audit(step, *args)
  assert report.between.step - report.ledger.step <= 6  # the loss


def test_a_callback_on_examples_only_warns():
  def loss(params, batch):
    x = jax.pure_callback(
      np.sin, batch['x'], batch['x'], vmap_method='expand_dims'
    )
    return jnp.mean((x @ params['first']) ** 2)

  with pytest.warns(
    UserWarning, match='may change the gradient.*objective_test'
  ):
    assert_exact(loss)
  with warnings.catch_warnings(action='error'):
    assert_exact(loss, exact=False)
