"""The pmap guide's recipe for loss scaling, taken from the page, with each method."""

import pathlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd.trainer.config import base
from tests.project.pages_test import BLOCKS

PAGE = (pathlib.Path(__file__).parents[2] / 'docs' / 'pmap.md').read_text()
(RECIPE,) = (code for code, _ in BLOCKS.findall(PAGE) if 'DynamicScale' in code)
W, SIZE = 4, 8192


@pytest.mark.sampled
@pytest.mark.parametrize('name', [*base.CALLS, 'diloco'])
def test_all_devices_skip_the_step_in_which_one_overflows(name):
  if name == 'diloco':
    tx = dsgd.algorithms.diloco(optax.adamw(0.1), period=8, axis_name='batch')
  else:
    tx = getattr(dsgd, name)(optax.adamw(0.1), axis_name='batch')
  names = {'jax': jax, 'jnp': jnp, 'optax': optax, 'tx': tx}
  names['loss_fn'] = lambda x, target: jnp.mean((x - target) ** 2)
  exec(RECIPE, names)
  step = jax.pmap(
    names['scaled_step'], axis_name='batch', devices=jax.devices()[:W]
  )
  x = jnp.zeros(SIZE)
  start = jax.tree.map(
    lambda x: np.stack([x] * W), (x, tx.init(x), names['DynamicScale']())
  )
  targets = np.random.default_rng(0).normal(1, 1, (W, SIZE)).astype(np.float32)
  overflow = targets.copy()
  overflow[1, 0] = np.inf

  def train(batches):
    rows = start
    for batch in batches:
      rows = jax.block_until_ready(step(*rows, batch))
    return np.asarray(rows[0])

  # The overflow is in the step that ends a round.
  skipped = train([targets] * 7 + [overflow] + [targets] * 9)
  assert np.isfinite(skipped).all() and skipped.any()
  np.testing.assert_array_equal(skipped, train([targets] * 16))

  if name != 'diloco':  # No dense all-reduce hides in the step.
    program = step.lower(*start, targets).compile().as_text()
    assert 0 < sum(x.nbytes for x in dsgd.ledger.collectives(program)) < SIZE
