"""The methods that compress updates share their second moments, and clip by the mean's norm."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd._internal.optimizers.introspection import TracedOptimizer
from tests.laws.methods_test import (
  AXIS,
  METHODS,
  NON_IID,
  rows_of,
  trained,
  trainer,
)
from tests.laws.programs import on_mesh

FIVE = [x for x in METHODS if x != 'quantized_all_reduce']
CLIP = optax.clip_by_global_norm(1.0)
W, WORDS, STEPS = 8, 96, 400
RATE = optax.linear_schedule(0.05, 0.0, STEPS)


def dense(optimizer):
  return optax.chain(dsgd.transforms.mean_over(AXIS), optimizer)


def traced(optimizer):
  x = {'bias': jnp.ones(130), 'kernel': jnp.ones((128, 130))}
  state = optimizer.init(x)
  return TracedOptimizer(optimizer, x, state, x, {}), state


def by_leaf(kernel, bias):
  return optax.partition({0: kernel, 1: bias}, {'kernel': 0, 'bias': 1})


@pytest.mark.parametrize(
  ('optimizer', 'fields'),
  [
    (optax.adamw(0.1), 'nu nu'),
    (optax.lamb(0.1), 'nu nu'),
    (optax.adamax(0.1), 'nu nu'),
    (optax.amsgrad(0.1), 'nu nu nu_max nu_max'),
    (optax.rmsprop(0.1, centered=True), 'nu nu'),
    (optax.adagrad(0.1), 'sum_of_squares sum_of_squares'),
    (optax.adafactor(0.1), 'v_row v_col v'),
    (optax.contrib.muon(0.1), 'nu'),
    (optax.MultiSteps(optax.adam(0.1), 2), 'nu nu'),
    (optax.apply_if_finite(optax.chain(CLIP, optax.adam(0.1)), 3), 'nu nu'),
    (by_leaf(optax.sgd(0.1), optax.adam(0.1)), 'nu'),
    (optax.chain(optax.adam(0.1), optax.set_to_zero()), ''),
    (optax.lion(0.1), ''),
    (optax.sgd(0.1, 0.9), ''),
  ],
)
def test_the_second_moments_are_found(optimizer, fields):
  found, state = traced(optimizer)
  paths = [path for path, _ in jax.tree.leaves_with_path(state)]
  names = [paths[x.index][-2].name for x in found.second_moments()]
  assert names == fields.split()


@pytest.mark.parametrize(
  ('optimizer', 'clips'),
  [
    (optax.chain(CLIP, optax.sgd(0.1)), True),
    (optax.apply_if_finite(optax.chain(CLIP, optax.adam(0.1)), 3), True),
    (optax.MultiSteps(optax.chain(CLIP, optax.adam(0.1)), 2), True),
    (by_leaf(optax.chain(CLIP, optax.sgd(0.1)), optax.lars(0.1)), True),
    # These norms are not the gradient's, or have no threshold.
    (optax.chain(optax.adam(0.1), CLIP), False),
    (optax.chain(optax.trace(0.9), CLIP), False),
    (optax.lars(0.1), False),
    (optax.fromage(0.1), False),
    (optax.novograd(0.1), False),
    (optax.normalize_by_update_norm(), False),
  ],
)
def test_only_a_clipping_of_the_gradient_takes_the_shared_norm(
  optimizer, clips
):
  assert traced(optimizer)[0].clips() == clips


def rare_mass(tx, shape, axis):
  """Fits the logits of words with Zipfian frequencies, from two examples per worker and step."""
  shares = np.arange(1.0, WORDS + 1) ** -1.5
  shares /= shares.sum()
  words = np.random.default_rng(0).choice(WORDS, (STEPS, W, 2), p=shares)

  def logits(x):
    return 3 * jnp.moveaxis(x, axis, 0).reshape(WORDS, -1).mean(1)

  def gradient(x, worker, step):
    met = jnp.asarray(words)[step, worker]
    return jax.grad(lambda x: -jax.nn.log_softmax(logits(x))[met].mean())(x)

  x, _ = trained(tx, gradient, jnp.zeros(shape), W, STEPS)
  return float(jax.nn.softmax(logits(x.mean(0)))[WORDS // 4 :].sum())


def assert_learns_rare_words(name, optimizer, shape=(8, WORDS), axis=1):
  right = rare_mass(dense(optimizer), shape, axis)
  assert 0.7 < rare_mass(METHODS[name](optimizer), shape, axis) / right < 1.4


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
@pytest.mark.parametrize(
  ('shape', 'axis'),
  [
    ((WORDS, 8), 0),
    ((WORDS,), 0),
    ((3, 8, WORDS), 2),
    ((8, WORDS, 2), 1),
    ((WORDS, 2, 8), 0),
    ((8, WORDS, 1), 1),
  ],
  ids=str,
)
def test_a_rare_word_may_lie_along_any_axis(name, shape, axis):
  assert_learns_rare_words(name, optax.adam(RATE, b2=0.99), shape, axis)


OPTIMIZERS = {
  'adamax': optax.adamax(RATE),
  'amsgrad': optax.amsgrad(RATE),
  'adabelief': optax.adabelief(RATE),
  'rmsprop': optax.rmsprop(RATE, 0.99),
  'centered': optax.rmsprop(RATE, 0.99, centered=True),
  'adagrad': optax.adagrad(0.3, initial_accumulator_value=0.0),
  'adafactor': optax.adafactor(
    RATE, 8, multiply_by_parameter_scale=False, clipping_threshold=None
  ),
}


@pytest.mark.slow
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
@pytest.mark.parametrize('optimizer', OPTIMIZERS)
def test_rare_words_are_learned_around_every_second_moment(name, optimizer):
  assert_learns_rare_words(name, OPTIMIZERS[optimizer])


def noise(x, worker, step):
  key = jax.random.fold_in(jax.random.key(worker), step)
  return jax.random.normal(key, x.shape)


@pytest.mark.slow
def test_a_centered_moment_stays_above_the_square_of_its_center():
  def gradient(x, worker, step):
    return jnp.full_like(x, worker == step % 32)

  tx = METHODS['error_feedback'](optax.rmsprop(0.1, centered=True))
  assert np.isfinite(trained(tx, gradient, jnp.zeros((4, 4)), 32, 9)[0]).all()


@pytest.mark.sampled
@pytest.mark.parametrize('name', FIVE)
def test_a_masked_entry_gets_no_step_from_the_moments_of_its_row(name):
  mask = np.float32(np.arange(64).reshape(8, 8) % 3 > 0)
  masked = optax.stateless(lambda grads, _: mask * grads)
  options = {'compressor': dsgd.compressors.identity()}
  if name == 'sign_momentum':
    options = {}
  tx = METHODS[name](optax.chain(masked, optax.adam(0.1)), **options)
  x, _ = trained(tx, noise, jnp.zeros((8, 8)), 4, 24)
  assert ((x[0] != 0) == mask).all()


ROW, COLUMN = np.indices((64, 16))
BLOCKS = {
  'rows': ROW % 2 == 1,
  'columns': COLUMN >= 8,
  'corner': (ROW % 2 == 1) & (COLUMN >= 8),
  'scattered': (ROW + COLUMN) % 3 == 0,
}


def step_lengths(name, gradient, cases, steps):
  """Yields how far each entry moves in the second half, for `gradient(case, x, worker, step)`."""
  optimizer = optax.adam(0.01, eps=1e-15)
  options = {'compressor': dsgd.compressors.identity()}
  tx = (
    dense(optimizer) if name == 'dense' else METHODS[name](optimizer, **options)
  )
  start = jnp.zeros(ROW.shape)

  # All cases share one program, since the step says which one it belongs to.
  def of_case(x, worker, step):
    return gradient(jnp.asarray(cases)[step // steps], x, worker, step % steps)

  train = trainer(tx, of_case, dsgd.runtime.emulate(W))
  rows = rows_of((start, tx.init(start)), W)
  for first in range(0, steps * len(cases), steps):
    middle = train(rows, first, first + steps // 2)
    end = train(middle, first + steps // 2, first + steps)
    yield np.asarray(middle[0] - end[0]).mean(0)


@pytest.mark.sampled
@pytest.mark.parametrize('name', NON_IID)
@pytest.mark.parametrize('kind', ['table', 'head', 'dense'])
def test_a_block_with_small_gradients_moves_as_far_as_without_them(name, kind):
  def gradient(scales, x, worker, step):
    key = jax.random.fold_in(jax.random.key(worker), step)
    is_met = jax.random.uniform(key, (len(x), 1)) < 1 / 128
    # A softmax gives the words that it has not met a small gradient too.
    size = jnp.where(is_met, 1, {'table': 0, 'head': 0.01, 'dense': 1}[kind])
    return scales * size * (0.5 + noise(x, worker, step))

  cases = [np.where(x, 0.001, 1) for x in (ROW < 0, *BLOCKS.values())]
  even, *others = step_lengths(name, gradient, np.float32(cases), 192)
  found = {
    key: moved[block].mean() / even[block].mean()
    for (key, block), moved in zip(BLOCKS.items(), others, strict=True)
  }
  assert all(0.75 < x < 1.33 for x in found.values()), found


@pytest.mark.sampled
@pytest.mark.parametrize('name', NON_IID)
def test_an_outlier_slows_only_the_rows_or_columns_that_it_touches(name):
  # The rows and the columns of each outlier, and the entries that must keep their pace
  outliers = [
    (ROW == 5, COLUMN == 3, (ROW != 5) & (COLUMN != 3)),
    (ROW == 5, COLUMN >= 0, ROW != 5),
    (ROW >= 0, COLUMN == 3, COLUMN != 3),
    (ROW % 2 == 1, COLUMN < 2, COLUMN >= 2),
    (ROW % 2 == 1, COLUMN >= 0, ROW % 2 == 0),
  ]
  # In these two steps, the margins of different axes are the next to be shared.
  cases = [
    (size * (rows & columns), np.full(ROW.shape, time))
    for rows, columns, _ in outliers
    for size, time in ((1e3, 16), (1e6, 16), (1e6, 17))
  ]

  def gradient(case, x, worker, step):
    outlier, time = case
    is_struck = (worker == 3) & (step == time)
    return 0.2 + noise(x, worker, step) + is_struck * outlier

  cases = np.float32([0 * np.float32(cases[0]), *cases])
  clean, *others = step_lengths(name, gradient, cases, 256)
  spared = [x for *_, x in outliers for _ in range(3)]
  found = [
    moved[x].mean() / clean[x].mean()
    for x, moved in zip(spared, others, strict=True)
  ]
  assert all(0.7 < x < 1.4 for x in found), np.round(found, 2)


@pytest.mark.slow
def test_a_joiner_and_its_peers_keep_their_step_length():
  """Its moments restart with their count, so its bias correction differs from theirs."""
  tx = METHODS['local_steps'](optax.adam(0.01))
  train = trainer(tx, noise, dsgd.runtime.emulate(4))
  x = jnp.zeros((16, 16))
  x, state = train(rows_of((x, tx.init(x)), 4), 0, 400)
  inner = jax.tree.map(lambda x: x.at[0].set(0), state.inner)
  _, state = train((x, state._replace(inner=inner)), 400, 432)
  adam = state.inner[0][0]
  squares = adam.nu.mean((1, 2)) / (1 - 0.999**adam.count)
  np.testing.assert_allclose(squares, 1, rtol=0.15)


def sgd_moves(tx, gradient, steps):
  return trained(tx, gradient, jnp.zeros((32, 32)), W, steps)[0].mean(0)


def exact(name, optimizer):
  return METHODS[name](optimizer, compressor=dsgd.compressors.identity())


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', ['error_feedback', 'compression', 'gossip', 'local_steps']
)
@pytest.mark.parametrize('signal', [0.3, 3.0])
def test_sgd_is_clipped_as_in_dense_training(name, signal):
  """With each worker's own norm, the weak signal gets 0.45 of the dense step."""
  optimizer = optax.chain(CLIP, optax.sgd(0.1))

  def gradient(x, worker, step):
    return signal + noise(x, worker, step)

  right, found = (
    sgd_moves(x, gradient, 256).mean()
    for x in (dense(optimizer), exact(name, optimizer))
  )
  assert found / right == pytest.approx(1, abs=0.2)


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_a_spike_is_clipped_and_the_next_steps_are_not(name):
  tx = exact(name, optax.apply_if_finite(optax.chain(CLIP, optax.sgd(1.0)), 3))

  def moved(spike):
    def gradient(x, worker, step):
      return jnp.full_like(
        x, jnp.where((worker == 3) & (step == 15), spike, 0.005)
      )

    return -32 * sgd_moves(tx, gradient, 96).mean()

  # The spike moves dense training by 1, and an ordinary step by 0.16.
  assert 0.2 < moved(1e6) - moved(0.005) < 1.2
  assert -0.2 < moved(np.inf) - moved(0.005) < 0


@pytest.mark.sampled
@pytest.mark.parametrize('name', FIVE)
@pytest.mark.parametrize('shape', [(64, 64), (1024, 2048)], ids=str)
def test_the_statistics_ride_on_the_messages_and_are_counted(
  name, shape, monkeypatch
):
  def sent():
    workers = on_mesh(4)
    optimizer = optax.chain(CLIP, optax.adam(0.1))
    tx = getattr(dsgd, name)(optimizer, axis_name='data')
    x = workers.replicate(jnp.ones(shape))
    arguments = x, workers.init(tx, x), x
    step = jax.jit(workers.spmd(tx.update))
    compiled = step.lower(*arguments).compile()
    state = arguments[1]
    for _ in range(8 if name == 'local_steps' else 1):
      state = jax.block_until_ready(compiled(x, state, x)[1])
    found = dsgd.ledger.collectives(compiled.as_text())
    on_link = sum(dsgd.planning.link_bytes(x.kind, x.nbytes, 4) for x in found)
    assert dsgd.ledger.bytes_on_link(state).max() == pytest.approx(on_link)
    return sorted(x.kind for x in found), on_link

  kinds, nbytes = sent()
  monkeypatch.setattr(TracedOptimizer, 'second_moments', lambda _: [])
  monkeypatch.setattr(TracedOptimizer, 'clips', lambda _: False)
  kinds_without, fewer = sent()
  assert kinds == kinds_without
  assert fewer < nbytes < (1.1 if shape[0] > 64 else 1.8) * fewer
