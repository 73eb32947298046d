"""Dion's and Dion2's means: the published recurrences, what is sent, and how far workers drift."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import ledger, memories, runtime, transforms

AXIS = 'workers'
W = 4
WORKERS = runtime.emulate(W)
DECAY = 0.95


def low_rank(rank, keep=DECAY):
  return transforms.orthonormal_low_rank_mean(
    rank, axis_name=AXIS, memory=memories.residual(keep=keep)
  )


def largest_rows(fraction, keep=DECAY):
  return transforms.orthonormal_rows_mean(
    fraction, axis_name=AXIS, memory=memories.residual(keep=keep)
  )


def gradients_of(steps, *shape, count=W, seed=0):
  """Gradients [steps, count, *shape] with a common part, which differs between steps less."""
  rng = np.random.default_rng(seed)
  constant = rng.normal(size=shape)
  common = rng.normal(size=(steps, 1, *shape))
  own = rng.normal(size=(steps, count, *shape))
  return np.float32(constant + common + own)


def run(tx, gradients, workers=WORKERS):
  """The first state, and the updates [steps, W, ...] and states of all steps."""

  def worker(gradients):
    def step(state, gradient):
      updates, state = tx.update(gradient, state)
      return state, (updates, state)

    state = tx.init(gradients[0])
    return state, jax.lax.scan(step, state, gradients)[1]

  first, (updates, states) = jax.jit(workers.spmd(worker))(
    np.moveaxis(gradients, 0, 1)
  )
  return first, np.moveaxis(np.asarray(updates), 1, 0), states


def published_dion(gradients, Q):
  """Updates and all momenta of the published code, in which workers subtract the mean R."""
  M = np.zeros(gradients.shape[1:])
  for G in gradients.astype(np.float64):
    M = M + G
    P, _ = np.linalg.qr((M @ Q).mean(0))
    R = (M.mT @ P).mean(0)
    M = M - (1 - DECAY) * P @ R.T
    Q = R / np.linalg.norm(R, axis=0)
    yield P @ Q.T, M


# Dion


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('shape', 'rank'),
  [((12, 20), 3), ((20, 12), 3), ((12, 12), 6), ((12, 20), 12)],
  ids=['wide', 'tall', 'sent whole', 'full rank'],
)
def test_factors_give_the_updates_of_dense_gradients(shape, rank):
  """Also where the matrix itself is sent, because it is not larger."""
  gradients = gradients_of(30, *shape)
  first, updates, states = run(low_rank(rank), gradients)
  Q = np.asarray(first.channel[0], np.float64)
  dense = gradients.mean(1, keepdims=True)
  expected = [update for update, _ in published_dion(dense, Q)]
  np.testing.assert_allclose(updates[:, 0], expected, atol=1e-3)
  assert (updates == updates[:, :1]).all()

  n, m = shape
  nbytes = 4 * min(rank * (n + m), n * m)
  last = jax.tree.map(lambda x: x[:, -1], states)
  assert ledger.bytes_sent(last).tolist() == [30 * nbytes] * W


def test_workers_drift_apart_only_in_the_published_form():
  """With the same updates. It subtracts the mean R, and so never a difference of workers."""
  gradients = gradients_of(2000, 6, 8)
  first, updates, states = run(low_rank(2), gradients)
  published = list(
    published_dion(gradients, np.asarray(first.channel[0], np.float64))
  )
  np.testing.assert_allclose(
    updates[:50, 0], [update for update, _ in published[:50]], atol=1e-3
  )

  def apart(momenta):
    """The distance of momenta [W, ...] from their mean."""
    momenta = np.asarray(momenta)
    return np.linalg.norm(momenta - momenta.mean(0)) / W**0.5

  def at(step):
    own = apart(states.memory.residual[:, step - 1])
    return own, apart(published[step - 1][1])

  early, published_early = at(200)
  late, published_late = at(2000)
  assert late < 1.5 * early
  assert published_late > 2 * published_early
  assert published_late > 3 * late


def test_directions_without_a_gradient_do_not_move():
  """Beyond the rank of the momentum R has rounding errors only, of any direction."""
  rng = np.random.default_rng(0)
  one_rank = rng.normal(size=(12, 1)) @ rng.normal(size=(1, 20))
  gradients = np.float32(np.broadcast_to(one_rank, (20, W, 12, 20)))
  _, updates, _ = run(low_rank(4), gradients)
  for update in updates[:, 0]:
    np.testing.assert_allclose(
      update, one_rank / np.linalg.norm(one_rank), atol=1e-5
    )


def test_after_zero_gradients_it_still_trains():
  gradients = gradients_of(20, 12, 20)
  gradients[:5] = 0
  _, updates, _ = run(low_rank(4), gradients)
  assert not updates[:5].any()
  # All columns have length 1.
  np.testing.assert_allclose(np.linalg.norm(updates[-1, 0]), 2, rtol=1e-5)


def test_a_constant_momentum_becomes_orthonormal():
  """Power iterations find the largest singular vectors, of every matrix in a stack."""
  rng = np.random.default_rng(0)
  u, _, vt = np.linalg.svd(rng.normal(size=(2, 6, 9)), full_matrices=False)
  stack = (u * np.array([9.0, 6.0, 4.0, 1.0, 0.5, 0.1])) @ vt
  gradients = np.float32(np.broadcast_to(stack, (30, W, 2, 6, 9)))
  tx = transforms.orthonormal_low_rank_mean(
    lambda path, like: min(like.shape[-2:]) // 2,
    axis_name=AXIS,
    memory=memories.none(),
    matrix_axes=[('*', (1, 2))],
  )
  _, updates, _ = run(tx, gradients)
  np.testing.assert_allclose(updates[-1, 0], u[..., :3] @ vt[:, :3], atol=1e-3)


# Dion2


def polar_express(x):
  """Its five polynomials, applied to the singular values."""
  u, s, vt = np.linalg.svd(x / (1.02 * np.linalg.norm(x)), full_matrices=False)
  s = 8.1565545 * s - 22.4832929 * s**3 + 15.8787699 * s**5
  s = 4.0429299 * s - 2.8089175 * s**3 + 0.5000178 * s**5
  s = 3.8916678 * s - 2.7724842 * s**3 + 0.5060648 * s**5
  s = 3.2857537 * s - 2.3681295 * s**3 + 0.4644902 * s**5
  s = 2.3465413 * s - 1.7097828 * s**3 + 0.4232355 * s**5
  return (u * s) @ vt


def dion2(gradients, k):
  """Updates and all momenta; the workers choose rows together."""
  M = np.zeros(gradients.shape[1:])
  for G in gradients.astype(np.float64):
    M = M + G
    rows = np.argsort(-np.abs(M).sum(-1).mean(0))[:k]
    update = np.zeros(M.shape[1:])
    update[rows] = polar_express(M[:, rows].mean(0))
    M[:, rows] *= DECAY
    yield update, M.copy()


@pytest.mark.parametrize('shape', [(8, 20), (20, 8), (8, 8)], ids=str)
def test_the_largest_rows_are_sent_and_decay(shape):
  """Of a matrix with no more columns than rows, the largest columns."""
  gradients = gradients_of(40, *shape)
  _, updates, states = run(largest_rows(0.25), gradients)
  momenta = np.moveaxis(np.asarray(states.memory.residual), 1, 0)
  if shape[0] >= shape[1]:
    gradients, updates, momenta = gradients.mT, updates.mT, momenta.mT
  for t, (update, M) in enumerate(dion2(gradients, 2)):
    # Rows are sent with 8 bits, in both directions.
    np.testing.assert_allclose(updates[t, 0], update, atol=0.04)
    np.testing.assert_allclose(momenta[t], M, rtol=2e-3, atol=0.02)
  assert (updates == updates[:, :1]).all()

  last = jax.tree.map(lambda x: x[:, -1], states)
  row_bytes = 2 * 2 * max(shape)
  nbytes = 4 * 8 + row_bytes + row_bytes // W
  assert ledger.bytes_sent(last).tolist() == [40 * nbytes] * W


def test_one_worker_takes_the_published_steps():
  """Nothing is sent, and so nothing is rounded."""
  gradients = gradients_of(40, 8, 20, count=1)
  _, updates, states = run(largest_rows(0.25), gradients, runtime.emulate(1))
  expected = [update for update, _ in dion2(gradients, 2)]
  np.testing.assert_allclose(updates[:, 0], expected, atol=1e-3)
  assert not ledger.bytes_sent(states).any()


def test_rows_in_which_workers_cancel_decay_too():
  """Their mean has no norm, by which the published form would choose them."""
  gradients = gradients_of(2000, 8, 20)
  gradients[:, :, 3] = 10 * gradients_of(2000, 20, seed=1)
  gradients[:, :, 3] -= gradients[:, :, 3].mean(1, keepdims=True)
  _, _, states = run(largest_rows(0.25), gradients)
  # The distance of a random walk would triple.
  lengths = np.linalg.norm(states.memory.residual[:, :, 3], axis=(0, -1))
  assert lengths[-200:].max() < 1.5 * lengths[:200].max()


# Both

BOTH = {'factors': low_rank(2), 'rows': largest_rows(0.25)}
both = pytest.mark.parametrize('tx', BOTH.values(), ids=BOTH)


@both
@pytest.mark.parametrize('scale', [1e-30, 1e10])
def test_the_scale_of_gradients_does_not_matter(tx, scale):
  gradients = gradients_of(5, 8, 20)
  _, expected, _ = run(tx, gradients)
  _, updates, _ = run(tx, np.float32(scale) * gradients)
  np.testing.assert_allclose(updates, expected, atol=0.02)


@both
def test_workers_that_are_not_active_do_not_shrink_a_step(tx):
  """Nor do they forget their momentum."""
  gradients = jnp.asarray(gradients_of(1, 8, 20)[0])
  active = jnp.array([True, True, False, False])

  def update(gradient, active, state):
    control = transforms.Control(active=active)
    return tx.update(gradient, state, control=control)

  state = WORKERS.spmd(tx.init)(gradients)
  _, state = WORKERS.spmd(tx.update)(gradients, state)
  before = state.memory.residual
  updates, state = WORKERS.spmd(update)(gradients, active, state)
  sizes = np.linalg.norm(updates, ord=2, axis=(1, 2))
  assert (0.6 < sizes).all() and (sizes < 1.5).all()
  np.testing.assert_array_equal(state.memory.residual[2:], before[2:])
  assert (state.memory.residual[:2] != before[:2]).any()


@pytest.mark.slow
def test_what_a_program_sends():
  """Two all-reduces of factors; rows in words of 2 bytes. Whatever the number of leaves."""
  workers = runtime.on_mesh(runtime.make_mesh(workers=8), AXIS)
  gradients = {f'{i:02d}': jnp.ones((8, 16, 64)) for i in range(10)}

  def collectives(tx):
    state = jax.eval_shape(workers.spmd(tx.init), gradients)
    step = jax.jit(workers.spmd(tx.update))
    program = step.lower(workers.place(gradients), state).compile()
    return [
      (c.kind, c.nbytes, c.operands[0].partition('[')[0])
      for c in ledger.collectives(program.as_text())
    ]

  factor_bytes = 10 * 4 * 4  # of each row or column
  assert collectives(low_rank(4)) == [
    ('all-reduce', 16 * factor_bytes, 'f32'),
    ('all-reduce', 64 * factor_bytes, 'f32'),
  ]
  quarter = 10 * 2 * 16 * 64 // 4
  assert collectives(largest_rows(0.25)) == [
    ('all-reduce', 10 * 4 * 16, 'f32'),
    ('all-to-all', quarter, 'u16'),
    ('all-gather', quarter // 8, 'u16'),
  ]


@pytest.mark.parametrize(
  ('make', 'message'),
  [
    (lambda: low_rank(0), 'rank must be an integer >= 1, got 0'),
    (lambda: largest_rows(2), r'fraction must be a number in \(0, 1\], got 2'),
    (
      lambda: transforms.orthonormal_rows_mean(
        0.5, axis_name=AXIS, memory=memories.reference()
      ),
      r'memory must be none\(\) or a residual, got reference\(\)',
    ),
  ],
)
def test_refuses(make, message):
  with pytest.raises(ValueError, match=message):
    make()
