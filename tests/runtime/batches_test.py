"""A step without an axis of examples is sent to the page that shows how to rewrite it."""

import jax
import numpy as np
import pytest

from jax_dsgd import runtime
from tests.runtime.wrapped_step_test import (
  BATCH,
  MEAN,
  PARAMS,
  mean_error,
  step_of,
)

PAGE = r'docs/frameworks\.md'


def trace(loss, examples, **options):
  workers = runtime.emulate(2)
  tx = workers.wrap_optimizer(MEAN)
  step = workers.wrap_step(step_of(tx, loss), **options)
  jax.eval_shape(step, PARAMS, jax.eval_shape(tx.init, PARAMS), examples)


@pytest.mark.parametrize(
  ('make_key', 'batch'),
  [
    (jax.random.key, 'noise'),
    (jax.random.key, ()),
    (jax.random.key, 'batch'),
    (jax.random.PRNGKey, 'batch'),  # Its two words look like two examples.
  ],
)
def test_a_step_that_draws_its_examples(make_key, batch):
  def loss(params, key):
    return mean_error(params, jax.random.normal(key, BATCH.shape))

  with pytest.raises(ValueError, match=f'draws its examples.*{PAGE}'):
    trace(loss, make_key(0), batch=batch)


def test_packed_graphs():
  def loss(params, graphs):
    nodes, senders, receivers = graphs
    received = jax.ops.segment_sum(nodes[senders], receivers, len(nodes))
    return mean_error(params, received)

  edges = np.random.default_rng(0).integers(15, size=(2, 20))
  with pytest.raises(ValueError, match=f'pack graphs as {PAGE} shows'):
    trace(loss, (BATCH, *edges))


def test_a_batch_that_the_workers_cannot_divide():
  text = "multiple of 2, the number of workers, got 15 in axis 0 of 'batch'"
  with pytest.raises(ValueError, match=text) as error:
    trace(mean_error, BATCH[:15])
  assert 'graph' not in str(error.value)
