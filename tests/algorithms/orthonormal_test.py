"""Dion and Dion2 on a small model: what is trained by which optimizer, and each step by hand."""

import jax
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, ledger, runtime, transforms

W = 4
AXIS = 'workers'
WORKERS = runtime.emulate(W)
RATE = 0.1
SHAPES = {
  'embedding': (10, 8),
  'hidden': (8, 18),
  'layers': (3, 8, 8),
  'output': (18, 10),
  'bias': (10,),
}


def random_model(seed):
  rng = np.random.default_rng(seed)
  return {
    name: rng.normal(size=(W, *shape)).astype(np.float32)
    for name, shape in SHAPES.items()
  }


def train(tx, steps=3):
  """All updates on gradients that differ between workers and steps, and the last state."""
  params = jax.tree.map(lambda x: x[:1].repeat(W, 0), random_model(0))
  state = WORKERS.spmd(tx.init)(params)
  update = jax.jit(WORKERS.spmd(tx.update))
  history = []
  for t in range(steps):
    updates, state = update(random_model(t + 1), state, params)
    history.append(updates)
  return params, history, state


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('method', [algorithms.dion, algorithms.dion2])
def test_everything_but_hidden_matrices_takes_the_other_optimizer(method):
  rest = optax.adam(RATE)
  _, history, _ = train(method(0.5, axis_name=AXIS, hidden='[ho]*', rest=rest))
  _, by_default, _ = train(method(RATE, axis_name=AXIS, hidden='[ho]*'))
  _, expected, _ = train(optax.chain(transforms.mean_over(AXIS), rest))
  assert len(history) == len(by_default) == len(expected) == 3
  for updates, others, adam in zip(history, by_default, expected, strict=True):
    for name in ('embedding', 'layers', 'bias'):
      np.testing.assert_allclose(updates[name], adam[name], rtol=1e-5)
      np.testing.assert_allclose(others[name], adam[name], rtol=1e-5)
    for name in ('hidden', 'output'):
      assert np.abs(updates[name] - 5 * others[name]).max() < 1e-5
      assert np.abs(others[name] - adam[name]).max() > 0.01


def test_dion_by_hand():
  """Its steps are orthonormal, times the rate and a factor for the shape."""
  decay = 0.1
  params, history, state = train(
    algorithms.dion(RATE, axis_name=AXIS, weight_decay=decay, hidden='[hl]*')
  )
  for updates in history:
    for name, rank in (('hidden', 2), ('layers', 2)):
      inputs, outputs = SHAPES[name][-2:]
      direction = -updates[name][0] / RATE - decay * params[name][0]
      direction /= (outputs / inputs) ** 0.5
      # The squares of singular values have the sum r, as r columns have length 1.
      values = np.linalg.svd(direction, compute_uv=False)
      np.testing.assert_allclose((values**2).sum(-1), rank, rtol=1e-4)
      np.testing.assert_allclose(values[..., rank:], 0, atol=1e-4)
  factors = 2 * (8 + 18) + 3 * 2 * (8 + 8)
  whole = 10 * 8 + 18 * 10 + 10
  assert ledger.bytes_sent(state).tolist() == [3 * 4 * (factors + whole)] * W


def test_dion_orthonormalizes_the_longer_side():
  tx = algorithms.dion(1.0, axis_name=AXIS)
  wide = random_model(1)['hidden']  # [8, 18]
  state = WORKERS.spmd(tx.init)(wide)
  updates, _ = jax.jit(WORKERS.spmd(tx.update))(wide, state, wide)
  M = wide.mean(0).T
  P, _ = np.linalg.qr(M @ optax.tree.get(state, 'channel')[0])
  Q = M.T @ P / np.linalg.norm(M.T @ P, axis=0)
  np.testing.assert_allclose(updates[0], -1.5 * Q @ P.T, atol=1e-5)


def test_dion2_by_hand():
  params, history, state = train(
    algorithms.dion2(RATE, axis_name=AXIS, hidden='[hl]*')
  )
  for updates in history:
    for name, moved in (('hidden', 2), ('layers', 2)):
      inputs, outputs = SHAPES[name][-2:]
      direction = -updates[name][0] / RATE / (outputs / inputs) ** 0.5
      values = np.linalg.svd(direction, compute_uv=False)
      assert (0.85 < values[..., :moved]).all()
      assert (values[..., :moved] < 1.15).all()
      # Rows of the first, and columns of the square ones.
      axis = -1 if name == 'hidden' else -2
      assert ((direction != 0).any(axis).sum(-1) == moved).all()
  norms = 4 * (8 + 3 * 8)
  rows = 2 * (2 * 18 + 3 * 2 * 8)
  whole = 4 * (10 * 8 + 18 * 10 + 10)
  nbytes = norms + rows + rows // W + whole
  assert ledger.bytes_sent(state).tolist() == [3 * nbytes] * W


@pytest.mark.parametrize('method', [algorithms.dion, algorithms.dion2])
def test_refuses(method):
  with pytest.raises(
    ValueError, match=r'fraction must be a number in \(0, 1\]'
  ):
    method(RATE, 1.5, axis_name=AXIS)
  with pytest.raises(ValueError, match=r'decay must be a number in \[0, 1\)'):
    method(RATE, axis_name=AXIS, decay=1.0)
