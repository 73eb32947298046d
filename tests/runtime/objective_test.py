"""A wrapped step has the unwrapped gradient or is refused, for random compositions of layers."""

import contextlib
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


def in_slices(count, weight=lambda i: 1.0, function=jnp.sin):
  """Returns a layer that adds up `count(size)` slices of the batch in a loop."""

  def layer(x, p, b):
    size = len(x) // count(len(x))

    def add(i, total):
      part = jax.lax.dynamic_slice_in_dim(x, i * size, size)
      return total + weight(i) * function(part @ p['inner']).sum(0) / len(x)

    return x + jax.lax.fori_loop(0, count(len(x)), add, jnp.zeros(D))

  return layer


def in_chunks(shape, decay=None):
  def layer(x, p, b):
    @jax.checkpoint
    def add(total, chunk):
      total = total * decay if decay else total
      return total + jnp.sin(chunk @ p['inner']).sum(), None

    return x + jax.lax.scan(add, 0.0, x.reshape(*shape, D))[0] / len(x)

  return layer


def shrunk(axis):
  """Returns a layer whose loop ends with each example, or with the last one."""

  def steps(x):
    def step(carry):
      return carry[0] + 1, carry[1] / 2

    return jax.lax.while_loop(lambda x: (x[1] > 0.3).any(), step, (1, x))[0]

  count = steps if axis is None else jax.vmap(steps)
  return lambda x, p, b: x / count(fixed(x))[..., None]


def by_indices(x, p, b):
  rows, columns = jnp.indices(x.shape)
  return x[rows, (columns + b['group'][:, None]) % D]


def paired_halves(x, p, b):
  half = len(x) // 2
  return jnp.tile(jnp.tanh(x[:half] - x[half:]), (2, 1))


def by_columns(x, p, b):
  def add(i, total):
    return total + jnp.sin(jax.lax.dynamic_slice_in_dim(x, 2 * i, 2, 1)) * i

  return jnp.tile(jax.lax.fori_loop(0, 3, add, 0 * x[:, :2]), 3)


def nested_chunks(x, p, b):
  def of_part(x):
    chunks = x.reshape(3, -1)
    return jax.lax.scan(lambda y, x: (y + jnp.sin(x).sum(), None), 0.0, chunks)[
      0
    ]

  return x + jax.lax.map(of_part, by_part(x)).sum() / len(x)


def after_the_first(x, p, b):
  """As a program does that takes the shapes of its sums from the first micro-batch."""
  size = len(x) // 2

  def add(i, total):
    return total + jnp.sin(
      jax.lax.dynamic_slice_in_dim(x, i * size, size)
    ).mean(0)

  return x + jax.lax.fori_loop(1, 2, add, jnp.sin(x[:size]).mean(0))


def numpy_ramp(x, p, b):
  weights = np.linspace(0, 1, x.size, dtype='f').reshape(x.shape)
  return jax.checkpoint(lambda x: x * weights)(x)


def by_part(x):
  return x.reshape(2, -1, D)


WEIGHTS = np.float32([0.2, 1.7])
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
  'numpy_label': lambda x, p, b: x * x[np.arange(len(x)), b['group']][:, None],
  'numpy_flat': lambda x, p, b: x * x.ravel()[np.arange(len(x)) * D + b['group']][:, None],
  'label_first': lambda x, p, b: x * x.T[b['group'], places(x)][:, None],
  'by_indices': by_indices,
  'along_axis': lambda x, p, b: x * jnp.take_along_axis(x, b['group'][:, None], 1),
  'numpy_tile': lambda x, p, b: x * np.tile(np.linspace(1, 2, D, dtype='f'), (len(x), 1)),
  'class_counts': lambda x, p, b: x / jnp.bincount(b['group'], length=3)[b['group']][:, None],
  'one_head': lambda x, p, b: (x[:, None] * p['inner'][:1, None] / jnp.ones((1, 1, 1))).sum(1),
  'pooled': lambda x, p, b: x * jax.nn.sigmoid(x.mean(1, keepdims=True) + p['inner'][:1, :1]),
  'loop_per_example': shrunk(0),
  'loop_until_all_end': shrunk(None),
  'single_slices': in_slices(lambda n: n),
  'by_columns': by_columns,
  'single_chunks': in_chunks((-1, 1)),
  'two_views': two_views,
  'tiled': lambda x, p, b: (jnp.tile(x, (2, 1)) * jnp.concatenate([x, b['y']]))[len(x) :],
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
# These are exact too, and need two examples per worker.
ADDED = {
  'adjacent_pairs': lambda x, p, b: jax.nn.softmax(x.reshape(-1, 2, D), 1).reshape(x.shape),
  'strided_pairs': lambda x, p, b: jnp.repeat(x[::2] * x[1::2], 2, 0),
  'micro_batches': micro_batches,
  'mean_of_two_views': lambda x, p, b: x * jnp.concatenate([x, b['y']]).mean(),
  'in_halves': lambda x, p, b: jax.nn.softmax(by_part(x) @ p['inner']).reshape(x.shape),
  'two_slices': in_slices(lambda n: 2),
  'nested_chunks': nested_chunks,
  'two_chunks': in_chunks((2, -1)),
  'sum_of_halves': lambda x, p, b: x + by_part(x).mean(1).mean(0),
}  # fmt: skip
# These are exact if each worker gets its share of both halves of the batch.
DEALT = {
  'paired_halves': paired_halves,
  'halves_as_pairs': lambda x, p, b: jax.nn.softmax(by_part(x), 0).reshape(x.shape),
  'halves_summed': lambda x, p, b: jnp.cumsum(by_part(x), 0).reshape(x.shape),
  'halves_weighted': lambda x, p, b: (by_part(x) * WEIGHTS[:, None, None]).reshape(x.shape),
  'halves_by_matrix': lambda x, p, b: jnp.tensordot(jnp.tri(2), by_part(x), 1).reshape(x.shape),
  'halves_normalized': lambda x, p, b: jax.lax.map(standardize, by_part(x)).reshape(x.shape),
  'mean_of_first_half': lambda x, p, b: x + by_part(x).mean(1)[0],
  'weighted_means': lambda x, p, b: x + WEIGHTS @ by_part(x).mean(1),
  'factor_by_half': lambda x, p, b: x * jnp.vstack([jnp.full((len(x) // 2, 1), y) for y in (1, 3)]),
  'repeated_factors': lambda x, p, b: x * jnp.repeat(WEIGHTS, len(x) // 2)[:, None],
  'padded_mask': lambda x, p, b: x * jnp.pad(jnp.ones(len(x) // 2), (0, len(x) // 2))[:, None],
  'largest_of_each': lambda x, p, b: x * fixed(by_part(x).max(1).sum(0)),
  'after_the_first': after_the_first,
  'shifted_views': shifted_views,
  'weighted_slices': in_slices(lambda n: 2, lambda i: 1 + 3 * i),
  'decayed_chunks': in_chunks((2, -1), 0.3),
  'carried': carried,
}  # fmt: skip
MIXING = {
  'halves_moved': lambda x, p, b: by_part(x).swapaxes(0, 1).reshape(x.shape),
  'by_mean_matrix': lambda x, p, b: jnp.full((len(x),) * 2, 1 / len(x)) @ x,
  'by_numpy_matrix': lambda x, p, b: x + np.ones((len(x),) * 2, 'f') @ x / len(x),
  'by_triangle': lambda x, p, b: np.tri(len(x), dtype='f') @ x / 4,
  'position_as_column': lambda x, p, b: x * jnp.tile(x, 3)[places(x), places(x)][:, None],
  'label_as_row': lambda x, p, b: x * jnp.tile(x, 3)[b['group'], places(x)][:, None],
  'numpy_reversed': lambda x, p, b: x[np.arange(len(x))[::-1]],
  'middle': lambda x, p, b: x + jax.lax.dynamic_slice_in_dim(x, 2, len(x) // 2).mean(0),
  'numpy_ramp': numpy_ramp,
  'weighted_examples': in_slices(lambda n: n, lambda i: 1 + i),
  'decayed_examples': in_chunks((-1, 1), 0.3),
  'scrambled': lambda x, p, b: x.reshape(D, -1).T,
  'unscrambled': lambda x, p, b: x.T.reshape(x.shape),
  'convolution': lambda x, p, b: x * jnp.convolve(x.mean(1), jnp.ones(3), 'same')[:, None],
  'neighbors': neighbors,
  'fft': lambda x, p, b: jnp.fft.fft(x, axis=0).real / 3,
  'qr': lambda x, p, b: x * jnp.linalg.qr(x[:, :2])[0].sum(1, keepdims=True),
  'sorted': lambda x, p, b: jnp.sort(x, 0),
  'running': lambda x, p, b: jax.lax.cummax(fixed(x), 0) * x,
  'scanned': lambda x, p, b: jax.lax.associative_scan(jnp.add, x) / 4,
  'rolled': lambda x, p, b: x + jnp.roll(x, 1, 0),
  'reversed': lambda x, p, b: x[len(x) - 1 - places(x)],
  'next': lambda x, p, b: x[jnp.minimum(places(x) + 1, len(x) - 1)],
  'next_by_start': lambda x, p, b: x[1 + 1 * places(x)],
  'first_half': lambda x, p, b: x[places(x) // 2],
  'first_half_twice': lambda x, p, b: jnp.repeat(x[jnp.arange(len(x) // 2)], 2, 0),
  'tile_and_repeat': lambda x, p, b: (jnp.tile(x, (2, 1)) * jnp.repeat(x, 2, 0))[: len(x)],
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
RIGHT = EXACT | ADDED | DEALT
LAYERS = RIGHT | MIXING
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
  'linear': lambda x, p, b: (x * b['y']).mean(),
  'worst': lambda x, p, b: x.mean(1).max(),
}  # fmt: skip
CALLS = {'plain': lambda f: f, 'jit': jax.jit, 'checkpoint': jax.checkpoint}


def loss_of(total, call, *layers):
  def loss(params, batch):
    x = batch['x'] @ params['first']
    for name in layers:
      x = LAYERS[name](x, params, batch)
    if total != 'linear':
      x = (jnp.arcsinh(x) - batch['y']) ** 2
    return TOTALS[total](x, params, batch)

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
  """Yields a total, a call, three layers, the size of the batch, and whether there is a result.

  In every other case a layer may mix, and every third has one example per worker.
  """
  rng = np.random.default_rng(seed)
  for i in range(count):
    size = 16 if i % 3 else W
    right = EXACT | ADDED if size > W else EXACT
    middle = right if size == W else MIXING if i % 2 else DEALT | right
    pools = TOTALS, CALLS, right, middle, right
    yield *(str(rng.choice([*x])) for x in pools), size, bool(rng.integers(2))


def assert_exact_in_silence(loss, size=16):
  """The step returns only its state, whose momentum is the mean gradient."""
  mean = optax.chain(transforms.mean_over(AXIS), optax.trace(0.0))
  tx = EMULATED.wrap_optimizer(mean)

  def step(params, state, batch):
    return tx.update(jax.grad(loss)(params, batch), state, params)[1]

  state = EMULATED.wrap_step(step)(PARAMS, tx.init(PARAMS), batch_of(size))
  grads = dsgd.runtime.average(state.method[1].trace)
  error = distance(grads, jax.jit(jax.grad(loss))(PARAMS, batch_of(size)))
  assert error < 2e-4, error


@pytest.fixture(autouse=True)
def _with_rank_promotion():
  with jax.numpy_rank_promotion('allow'):
    yield


@pytest.mark.parametrize(
  'case',
  [
    pytest.param(
      x, marks=[pytest.mark.slow] * (i >= 8), id='-'.join(map(str, x))
    )
    for i, x in enumerate(compositions(0, 120))
  ],
)
def test_a_composition_is_exact_or_refused(case):
  *parts, size, has_result = case
  check = assert_exact if has_result else assert_exact_in_silence
  try:
    check(loss_of(*parts), size=size)
  except ValueError as error:
    assert str(error).startswith('wrap_step would change')
    assert MIXING.keys() & case


@pytest.mark.parametrize('name', RIGHT)
def test_an_exact_layer_is_accepted(name):
  step, args = program(loss_of('sum_and_mean', 'checkpoint', name))
  step.trace(*args)


@pytest.mark.sampled
@pytest.mark.parametrize('name', RIGHT)
def test_an_exact_layer_has_its_gradient(name):
  size = W if name in EXACT else 16
  assert_exact_in_silence(loss_of('linear', 'plain', name), size)


@pytest.mark.parametrize('name', MIXING)
def test_a_mixing_layer_is_refused_with_its_line(name):
  text = r'^wrap_step would change the gradient: .*objective_test\.py:\d+'
  with pytest.raises(ValueError, match=text):
    assert_exact_in_silence(loss_of('linear', 'plain', name))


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


def sorted_experts(
  params, batch, scope=contextlib.nullcontext, last=lambda *x: x[0]
):
  """Two layers, whose loads are those that also size the groups."""
  x, balance = batch['x'], 0
  for kernel in params['first'], params['inner']:
    gates = jax.nn.softmax((x @ kernel)[:, :2])
    chosen = jax.nn.one_hot(gates.argmax(1), 2)
    kernels, sizes = jnp.stack([kernel, kernel.T]), chosen.sum(0)
    with scope():
      order = jnp.argsort(gates.argmax(1))
      y = jnp.einsum(
        'ti,tio->to', x[order], kernels[jnp.int32(places(x) >= sizes[0])]
      )
      x = jnp.tanh(y[jnp.argsort(order)])
    balance += jnp.sum(sizes / len(x) * gates.mean(0))
  return jnp.sum((last(x, params, batch) - batch['y']) ** 2) / 64 + balance


def test_sorted_experts_are_exact_once_the_user_vouches():
  step, args = program(sorted_experts)
  with pytest.raises(ValueError, match='vouched'):
    step.trace(*args)
  assert_exact(sorted_experts, exact=False)


@pytest.mark.sampled
@pytest.mark.parametrize('call', CALLS)
@pytest.mark.parametrize('last', ['class_counts', 'batch_norm', 'largest'])
def test_beside_vouched_code_counts_and_statistics_stay_global(last, call):
  loss = functools.partial(
    sorted_experts, scope=dsgd.runtime.vouched, last=LAYERS[last]
  )
  assert_exact(CALLS[call](loss))


@pytest.mark.parametrize(
  'last', ['rolled', 'by_position', 'in_own_branch', 'clipped_weights']
)
def test_beside_vouched_code_all_else_is_checked(last):
  loss = functools.partial(
    sorted_experts, scope=dsgd.runtime.vouched, last=LAYERS[last]
  )

  def first(params, batch):
    x = LAYERS[last](batch['x'] @ params['first'], params, batch)
    return sorted_experts(params, batch | {'x': x}, dsgd.runtime.vouched)

  for step, args in map(program, (loss, first)):
    with pytest.raises(ValueError, match='would change the gradient'):
      step.trace(*args)


def test_vouching_covers_the_positions_that_leave_a_scan():
  def layer(x, _):
    weights, chosen = jax.lax.top_k(x, 2)
    return x * jnp.zeros_like(x).at[places(x)[:, None], chosen].set(
      weights
    ), None

  @dsgd.runtime.vouched()
  def loss(params, batch):
    return jnp.sin(
      jax.lax.scan(layer, batch['x'] @ params['first'] / 3, length=2)[0]
    ).mean()

  assert_exact(loss)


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


@pytest.mark.slow
def test_local_steps_that_accumulate_log_the_global_loss():
  method = dsgd.local_steps(optax.sgd(1e-7), axis_name=AXIS, period=3)
  tx = EMULATED.wrap_optimizer(transforms.accumulate(method, 2))
  loss = loss_of('mean', 'plain', 'dense')
  step, (params, state, batch) = program(loss, tx=tx, local_statistics=True)
  for _ in range(6):
    (value, _), _, state = step(params, state, batch)
    assert float(value) == pytest.approx(float(loss(params, batch)), 1e-5)


NORMS = {
  'optax': optax.tree.norm,
  'by_hand': lambda g: sum(jnp.vdot(x, x) for x in jax.tree.leaves(g)) ** 0.5,
  'root_mean_square': lambda g: jnp.sqrt(sum(jnp.sum(x**2) for x in jax.tree.leaves(g)) / 73),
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


@pytest.mark.parametrize('exact', [True, False])
def test_sam_is_refused(exact):
  loss = loss_of('mean', 'plain', 'dense')

  def sam(grads, params, batch):
    moved = optax.tree.add_scale(params, 0.5, grads)
    return jax.value_and_grad(loss)(moved, batch)

  step, args = program(loss, on_mesh(), sam, exact=exact)
  with pytest.raises(ValueError, match='needs the mean gradient.*SAM'):
    step.trace(*args)


@pytest.mark.sampled
@pytest.mark.parametrize('total', ['mean', 'sum'])
@pytest.mark.parametrize(
  'clean', [jnp.nan_to_num, lambda x: jnp.where(jnp.isfinite(x), x, 0)]
)
def test_replacing_what_is_not_finite_keeps_a_finite_gradient(clean, total):
  loss = loss_of(total, 'plain', 'dense')
  assert_exact(loss, change=lambda g, *x: (loss(*x), jax.tree.map(clean, g)))


def test_leaves_with_unequal_weights_are_no_norm():
  def scale(grads, *_):
    size = jnp.sqrt(sum(jnp.mean(x**2) for x in jax.tree.leaves(grads)))
    return size, optax.tree.scale(1 / size, grads)

  step, args = program(loss_of('mean', 'plain', 'dense'), change=scale)
  with pytest.raises(ValueError, match='needs the mean gradient'):
    step.trace(*args)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', ['two_slices', 'two_chunks', 'in_halves', 'paired_halves']
)
def test_examples_travel_only_if_the_parts_of_the_batch_are_treated_differently(
  name,
):
  workers = on_mesh()
  step, (*args, batch) = program(loss_of('mean', 'checkpoint', name), workers)
  batch = jax.device_put(batch, jax.NamedSharding(workers.mesh, jax.P(AXIS)))
  text = step.lower(*args, batch).compile().as_text()
  moves = any(
    x in text for x in ('all-to-all', 'collective-permute', 'all-gather')
  )
  assert moves == (name in DEALT)
  assert not dsgd.verify(step, *args, batch).differences


def test_a_number_per_pair_follows_its_pair():
  tx = dense(EMULATED)

  def loss(params, batch):
    chosen, rejected = jnp.split((batch[0] @ params['first']).sum(1), 2)
    margins = chosen - rejected - batch[1]
    return -jax.nn.log_sigmoid(margins).mean(), margins

  @EMULATED.wrap_step
  def step(state, batch):
    grads, margins = jax.grad(loss, has_aux=True)(PARAMS, batch)
    return tx.update(grads, state, PARAMS), margins

  batch = batch_of(2 * W)['x'], np.arange(W, dtype='f')
  (grads, _), margins = step(tx.init(PARAMS), batch)
  assert (
    distance((grads, margins), jax.grad(loss, has_aux=True)(PARAMS, batch))
    < 1e-5
  )


def ragged_experts(x):
  chosen = x[:, :2].argmax(1)
  order, kernels = (
    jnp.argsort(chosen),
    jnp.stack([PARAMS['inner'], PARAMS['first']]),
  )
  y = jax.lax.ragged_dot(x[order], kernels, jnp.bincount(chosen, length=2))
  return y[jnp.argsort(order)]


PER_DEVICE = {
  'mixup': lambda x: x + jnp.roll(x, 1, 0),
  'statistics': standardize,
  'one_result': lambda x: x.mean(0, keepdims=True),
  'experts': ragged_experts,
  'in_vmap': jax.vmap(lambda x: x * jnp.arange(D)),
}


@pytest.mark.sampled
@pytest.mark.parametrize('inside', [1, 2])
@pytest.mark.parametrize('name', PER_DEVICE)
def test_a_shard_map_over_the_workers_keeps_its_meaning(name, inside):
  workers = on_mesh(model=inside)
  spec = jax.P(workers.mesh.axis_names)
  mapped = jax.shard_map(
    PER_DEVICE[name],
    mesh=workers.mesh,
    in_specs=spec,
    out_specs=spec,
    check_vma=name != 'experts',
  )

  def loss(params, batch):
    return jnp.sin(1 + mapped(batch['x'] @ params['first'])).mean()

  assert_exact(loss, workers=workers)
  step, args = program(loss, workers, exact=False)
  assert not dsgd.verify(step, *args).differences


DIAGONALS = {
  'labels': lambda x: optax.softmax_cross_entropy_with_integer_labels(
    x, places(x)
  ),
  'indexed': lambda x: -jax.nn.log_softmax(x)[places(x), places(x)],
  'diagonal': lambda x: -jnp.diagonal(jax.nn.log_softmax(x)),
  'identity': lambda x: optax.softmax_cross_entropy(x, jnp.eye(*x.shape)),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', DIAGONALS)
def test_a_contrastive_loss_is_told_to_gather_both_towers(name):
  def loss(left, right, params, batch):
    queries, keys = batch['x'] @ params['first'], batch['y'] @ params['inner']
    return DIAGONALS[name](left(queries) @ right(keys).T).mean()

  for right in jnp.asarray, gathered:
    step, args = program(functools.partial(loss, jnp.asarray, right))
    with pytest.raises(
      ValueError, match=r'objective_test.py:\d+.*both (towers|sides)'
    ):
      step.trace(*args)
  assert_exact(
    *(functools.partial(loss, x, x) for x in (gathered, jnp.asarray))
  )


# By the words of a remedy, a layer that is refused, and the same after that remedy
REMEDIES = {
  'pass such values in the batch': (
    lambda x, b: x * places(x)[:, None],
    lambda x, b: x * b['place'][:, None],
  ),
  'mix or shuffle examples before': (
    lambda x, b: x + jnp.roll(b['y'], 1, 0),
    lambda x, b: x + b['rolled'],
  ),
  "take it from the batch's shape": (
    lambda x, b: jnp.concatenate([3 * x[:8], x[8:]]),
    lambda x, b: jnp.concatenate([3 * x[: len(x) // 2], x[len(x) // 2 :]]),
  ),
  'compute it outside': (
    lambda x, b: jax.lax.cond(x.max() < 99, lambda: x - x.mean(), lambda: x),
    lambda x, b: (lambda y: jax.lax.cond(x.max() < 99, lambda: x - y, lambda: x))(x.mean()),
  ),
}  # fmt: skip


@pytest.mark.sampled
@pytest.mark.parametrize('words', REMEDIES)
def test_a_remedy_gives_the_gradient_of_the_refused_step(words):
  def loss(layer, params, batch):
    return jnp.sin(layer(batch['x'] @ params['first'], batch)).mean()

  refused, remedied = (functools.partial(loss, x) for x in REMEDIES[words])
  size = 48 if 'shape' in words else 16
  step, args = program(refused, size=size)
  with pytest.raises(ValueError, match=rf'objective_test.py:\d+.*{words}'):
    step.trace(*args)
  step, (*args, batch) = program(remedied)
  batch |= {'place': np.arange(16), 'rolled': np.roll(batch['y'], 1, 0)}
  grads = step(*args, batch)[0][1]
  assert distance(grads, jax.grad(refused)(PARAMS, batch)) < 2e-4


def test_the_first_line_that_depends_on_positions_is_named():
  def loss(params, batch):
    return jax.jit(later)(params, batch, stratified(batch['x'])).mean()

  def later(params, batch, times):
    return jax.vmap(lambda x, t: jnp.sin(t * x @ params['first']))(
      batch['x'], times
    )

  def stratified(x):
    times = jax.random.uniform(jax.random.key(0), (len(x),), maxval=1 / len(x))
    return times + (1 / len(x)) * jnp.arange(len(x))

  step, args = program(loss)
  line = stratified.__code__.co_firstlineno + 2
  with pytest.raises(
    ValueError, match=f'objective_test.py:{line} depends on the positions'
  ):
    step.trace(*args)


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
