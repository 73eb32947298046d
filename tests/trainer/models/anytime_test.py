"""The anytime network, and what orthogonalized gradients do to its exits."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import transforms
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets

DIGITS = datasets.digits()
X, Y = DIGITS.inputs, DIGITS.targets


def test_each_exit_is_a_perceptron_on_shared_blocks():
  exits = models.anytime(DIGITS, hidden=(5, 4))
  params = jax.tree.map(np.asarray, exits[0].init(jax.random.key(0)))
  x = X[:6].reshape(6, -1)
  expected = []
  for i in range(2):
    block, out = params[f'block_{i}'], params[f'exit_{i}']
    x = np.maximum(x @ block['kernel'] + block['bias'][None], 0)
    expected.append(x @ out['kernel'] + out['bias'][None])
    np.testing.assert_allclose(
      exits[i].apply(params, X[:6]), expected[i], rtol=1e-5, atol=1e-5
    )
  chosen = [
    np.take_along_axis(
      np.log(np.exp(z).sum(1, keepdims=True)) - z, Y[:6, None], 1
    ).mean()
    for z in expected
  ]
  values = models.exit_losses(exits, params, X[:6], Y[:6])
  np.testing.assert_allclose(values, chosen, rtol=1e-5)


@pytest.mark.slow
def test_an_exit_does_not_depend_on_later_blocks():
  exits = models.anytime(DIGITS, hidden=(5, 4))
  rows = jax.jacrev(lambda p: models.exit_losses(exits, p, X[:6], Y[:6]))(
    exits[0].init(jax.random.key(0))
  )
  assert rows['block_0']['kernel'].shape == (2, 64, 5)
  assert np.asarray(rows['block_0']['kernel']).any((1, 2)).all()
  for name, reached in (('block_1', 1), ('exit_0', 0), ('exit_1', 1)):
    assert np.asarray(rows[name]['kernel']).any((1, 2)).tolist() == [
      i == reached for i in range(2)
    ]


@pytest.mark.parametrize(
  ('hidden', 'message'),
  [
    ((), 'at least one block'),
    ((8, 0), r'hidden\[1\] must be an integer >= 1, got 0'),
  ],
)
def test_refusals(hidden, message):
  with pytest.raises(ValueError, match=message):
    models.anytime(DIGITS, hidden=hidden)


def _train(exits, combine, seed, steps=300):
  """Returns the accuracy of each exit, and <u, g_1> / |g_1|^2 of block 0 at each step."""
  tx = optax.chain(combine, optax.sgd(0.1, momentum=0.9))
  params = exits[0].init(jax.random.key(seed))
  batches = jax.random.randint(
    jax.random.key(seed + 100), (steps, 64), 0, len(X)
  )

  def step(carry, batch):
    params, state = carry
    x, y = jnp.asarray(X)[batch], jnp.asarray(Y)[batch]
    rows = jax.jacrev(lambda p: models.exit_losses(exits, p, x, y))(params)
    u, _ = combine.update(rows, combine.init(params))
    first, u = rows['block_0']['kernel'][0], u['block_0']['kernel']
    updates, state = tx.update(rows, state, params)
    along = jnp.vdot(u, first) / jnp.vdot(first, first)
    return (optax.apply_updates(params, updates), state), along

  (params, _), along = jax.lax.scan(step, (params, tx.init(params)), batches)
  right = [
    model.apply(params, DIGITS.test_inputs).argmax(-1) == DIGITS.test_targets
    for model in exits
  ]
  return jnp.stack([r.mean() for r in right]), along


@pytest.mark.slow
def test_the_digits_by_the_plain_sum_and_orthogonalized():
  """Three exits, 300 steps of 64 examples, three seeds.

  Measured accuracy: the first exit has 93.0 % with the plain sum and 94.2 %
  orthogonalized, the last one 91.5 % and 92.6 %. Seeds differ by 0.9 %. So the
  paper's more accurate early exit is only a tendency on the digits. At a third
  of the rate the plain sum, whose steps are longer, is ahead. Only the
  direction is certain: one step in a hundred of the plain sum increases the
  first loss.
  """
  exits = models.anytime(DIGITS, hidden=(16, 16, 16))
  plain = optax.stateless(
    lambda rows, params: jax.tree.map(lambda x: x.sum(0), rows)
  )

  def run(combine):
    return jax.jit(jax.vmap(lambda seed: _train(exits, combine, seed)))(
      jnp.arange(3)
    )

  accuracy, along = jax.tree.map(np.asarray, run(transforms.orthogonalize()))
  accuracy_plain, along_plain = jax.tree.map(np.asarray, run(plain))
  np.testing.assert_allclose(along, 1, rtol=1e-3)
  assert (along_plain < 0).mean() > 0.002
  assert accuracy.min() > 0.88 and accuracy_plain.min() > 0.88
  assert accuracy[:, 0].mean() > accuracy_plain[:, 0].mean() - 0.01
