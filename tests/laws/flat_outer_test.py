"""`local_steps(outer='flat')` changes only the singular values of the outer step."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import compressors, ledger
from jax_dsgd.transforms._gradients import newton_schulz
from jax_dsgd.transforms._methods import flat_outer, recipe
from tests.laws.methods_test import METHODS, noisy, trained

LOCAL = METHODS['local_steps']
FLAT = functools.partial(LOCAL, outer='flat')
SHAPES = {'tall': (24, 6), 'wide': (5, 16), 'column': (7, 1), 'bias': (9,)}
SHAPES |= {'embedding': (20, 4), 'head': (4, 20)}


def drawn(seed, shapes=SHAPES):
  rng = np.random.default_rng(seed)
  return {k: np.float32(rng.normal(size=x)) for k, x in shapes.items()}


def reference(v, x):
  """The rule for one matrix, by a singular value decomposition."""
  if len(v) < v.shape[1]:
    return reference(v.T, x.T).T
  along = x * ((v * x).sum(1) / (x * x).sum(1))[:, None]
  u, s, vt = np.linalg.svd(v - along, full_matrices=False)
  norm, (a, b, c) = np.linalg.norm(s), newton_schulz.COEFFICIENTS
  flat = s / norm
  for _ in range(5):
    flat = a * flat + b * flat**3 + c * flat**5
  p = recipe.DEFAULT.flat_share
  new = p * s / norm + (1 - p) * flat / np.linalg.norm(flat)
  new *= recipe.DEFAULT.flat_gain * norm / np.linalg.norm(new)
  return along + u * new @ vt


def test_the_first_round_is_the_default_one_with_flattened_matrices():
  params = drawn(0)
  (usual, usual_state), (flat, state) = (
    trained(method(optax.adam(0.1)), noisy, params, 4, 8)
    for method in (LOCAL, FLAT)
  )
  for key, x in params.items():
    step = np.asarray(usual[key][0] - x)
    expected = reference(step, x) if key in ('tall', 'wide') else step
    np.testing.assert_allclose(flat[key], [x + expected] * 4, atol=1e-4)
  assert jax.tree.structure(state) == jax.tree.structure(usual_state)
  assert ledger.bytes_sent(state)[0] == ledger.bytes_sent(usual_state)[0]


@pytest.mark.parametrize('size', [1e-12, 1, 1e12])
def test_each_layer_of_a_stack_is_flattened_alone(size):
  v, x = (drawn(i, {'blocks': (3, 12, 4)}) for i in (0, 1))
  v['blocks'] *= np.float32([size, size / 100, 0])[:, None, None]
  found = flat_outer.flatten(v, x, recipe.DEFAULT)['blocks']
  for i in range(2):
    expected = reference(np.float64(v['blocks'][i]), x['blocks'][i])
    scale = abs(expected).max()
    np.testing.assert_allclose(found[i], expected, atol=1e-4 * scale)
  assert not found[2].any()


@pytest.mark.slow
def test_the_steps_of_sgd_stay_as_they_are():
  usual, flat = (
    trained(method(optax.sgd(0.1, 0.9)), noisy, drawn(0), 4, 16)[0]
    for method in (LOCAL, FLAT)
  )
  chex.assert_trees_all_equal(flat, usual)


@pytest.mark.slow
def test_one_worker_is_plain_optax():
  optimizer = optax.adamw(0.1)
  found, _ = trained(FLAT(optimizer), noisy, drawn(0), 1, 20)
  expected, _ = trained(optimizer, noisy, drawn(0), 1, 20)
  for key, x in expected.items():
    np.testing.assert_allclose(found[key], x, atol=1e-5)


@pytest.mark.slow
def test_weight_decay_keeps_its_strength_in_unused_rows_and_layers():
  def gradient(params, worker, step):
    grads = noisy(params, worker, step)
    is_used = jnp.arange(24)[:, None] < 12
    return grads | {'tall': is_used * grads['tall'], 'wide': 0 * grads['wide']}

  optimizer = optax.adamw(0.01, weight_decay=0.2)
  tx = FLAT(optimizer, compressor=compressors.identity())
  found, _ = trained(tx, gradient, drawn(0), 4, 400)
  expected, _ = trained(optimizer, gradient, drawn(0), 1, 400)
  for key, rows in (('tall', slice(12, None)), ('wide', slice(None))):
    np.testing.assert_allclose(
      found[key][0, rows], expected[key][0, rows], rtol=0.05, atol=1e-4
    )
